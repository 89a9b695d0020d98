//! Finds the CPUs, machine types and firmware that this host offers; see libvirt's "Driver
//! capabilities XML format" and "Domain capabilities XML format".

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use novacron_protocol::LocalName;
use novacron_protocol::host::{HostPlatform, SecureBootKeys};
use novacron_protocol::limits::{MACHINE_ALIASES_MAX, PLATFORM_NAMES_MAX};
use novacron_protocol::vm::{CPU_MODES, CpuFeatures, HardwareVersion};
use roxmltree::{Document, Node};
use serde_json::Value;

use super::domain_xml::ARCH;
use super::xml::{element, escape};

/// Directories of QEMU's firmware descriptors. A later file replaces an earlier one of the same
/// name.
const DESCRIPTOR_DIRS: [&str; 2] = ["/usr/share/qemu/firmware", "/etc/qemu/firmware"];

/// Builds the host's platform from libvirt's capabilities. `expand_cpu` adds all features of its
/// model to a CPU's XML.
pub(super) fn read<E: From<roxmltree::Error>>(
    capabilities: &str,
    domain_capabilities: &str,
    expand_cpu: impl Fn(&str) -> Result<String, E>,
) -> Result<HostPlatform, E> {
    let features_of = |model: &str| -> Result<Vec<String>, E> {
        let model = escape(model);
        let xml = expand_cpu(&format!("<cpu><arch>{ARCH}</arch><model>{model}</model></cpu>"))?;
        let cpu = Document::parse(&xml)?;
        Ok(features(cpu.root(), "require"))
    };
    let document = Document::parse(domain_capabilities)?;
    let domain = document.root_element();
    let loaders = tagged(domain, "loader").flat_map(|loader| tagged(loader, "value"));
    let loaders: Vec<&str> = loaders.filter_map(|value| value.text()).collect();
    let mut platform = HostPlatform {
        kvm: child_text(domain, "domain") == Some("kvm"),
        uefi: offers(domain, "os", "efi"),
        secure_boot: secure_boot_keys(&DESCRIPTOR_DIRS, &loaders),
        tpm: offers(domain, "tpm", "emulator"),
        hardware_version: HardwareVersion::V2,
        ..HostPlatform::default()
    };
    read_machines(Document::parse(capabilities)?.root(), &mut platform);
    read_cpus(domain, features_of, &mut platform)?;
    Ok(platform)
}

fn read_cpus<E>(
    domain: Node<'_, '_>,
    features_of: impl Fn(&str) -> Result<Vec<String>, E>,
    platform: &mut HostPlatform,
) -> Result<(), E> {
    let mode = |name: &str| {
        tagged(domain, "mode").find(|it| {
            it.attribute("name") == Some(name) && it.attribute("supported") == Some("yes")
        })
    };
    let modes = CPU_MODES.into_iter().filter(|name| mode(name).is_some());
    let models = mode("custom").into_iter().flat_map(|custom| tagged(custom, "model"));
    let models =
        models.filter(|it| it.attribute("usable") != Some("no")).filter_map(|it| it.text());
    let host = mode("host-model").filter(|_| cfg!(target_arch = "x86_64"));
    let Some(host) = host else {
        // libvirt describes no CPU features on ARM, where guests get the host's CPU by default.
        platform.cpu_models = local_names(modes);
        platform.cpu_models.extend(local_names(models));
        return Ok(());
    };
    // A model that libvirt cannot expand ranks last. A lost connection fails the next call.
    let rank = |model: &str| Reverse(features_of(model).map_or(0, |all| all.len()));
    let mut ranked: Vec<_> = models.map(|model| (rank(model), model)).collect();
    ranked.sort_unstable();
    platform.cpu_models = local_names(ranked.into_iter().map(|(_, model)| model));
    platform.cpu_models.extend(local_names(modes));
    platform.cpu_vendor = child_text(host, "vendor").and_then(|name| name.parse().ok());
    // libvirt describes the host's CPU by its differences from the closest model.
    let mut enabled = child_text(host, "model").map(features_of).transpose()?.unwrap_or_default();
    enabled.extend(features(host, "require"));
    platform.cpu_features =
        CpuFeatures::from_iter(enabled).without(CpuFeatures::from_iter(features(host, "disable")));
    Ok(())
}

fn read_machines(capabilities: Node<'_, '_>, platform: &mut HostPlatform) {
    let native = tagged(capabilities, "arch").filter(|it| it.attribute("name") == Some(ARCH));
    for machine in native.flat_map(|arch| tagged(arch, "machine")) {
        let Some(Ok(name)) = machine.text().map(str::parse::<LocalName>) else { continue };
        if machine.attribute("deprecated") == Some("yes") {
            platform.deprecated_machines.push(name.clone());
        }
        match machine.attribute("canonical").map(str::parse::<LocalName>) {
            None => platform.machines.push(name),
            Some(Ok(version)) if platform.machine_aliases.len() < MACHINE_ALIASES_MAX => {
                platform.machine_aliases.insert(name, version);
            }
            Some(_) => {}
        }
    }
    platform.machines.sort_by_cached_key(|name| {
        let version = name.as_str().rsplit('-').next().unwrap_or_default();
        let numbers = version.split(|c: char| !c.is_ascii_digit()).filter_map(|it| it.parse().ok());
        Reverse((numbers.collect::<Vec<u32>>(), name.clone()))
    });
    platform.machines.dedup();
    platform.machines.truncate(PLATFORM_NAMES_MAX);
    platform.deprecated_machines.truncate(PLATFORM_NAMES_MAX);
}

/// Inspects the variable template that libvirt would choose for a Secure Boot VM: that of the first
/// descriptor with enrolled keys among the usable `loaders`. See QEMU's
/// `docs/interop/firmware.json`.
fn secure_boot_keys(dirs: &[impl AsRef<Path>], loaders: &[&str]) -> Option<SecureBootKeys> {
    let files = dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
    let files: BTreeMap<_, _> = files.map(|file| (file.file_name(), file.path())).collect();
    let mut descriptors =
        files.values().filter_map(|path| serde_json::from_slice(&fs::read(path).ok()?).ok());
    let descriptor = descriptors.find(|it: &Value| {
        it["features"].as_array().is_some_and(|all| all.iter().any(|it| it == "enrolled-keys"))
            && loaders.iter().any(|loader| it["mapping"]["executable"]["filename"] == *loader)
    })?;
    let template = descriptor["mapping"]["nvram-template"]["filename"].as_str();
    let variables = template.and_then(|path| fs::read(path).ok()).unwrap_or_default();
    // Certificates are stored as uncompressed DER, in which the subject is plain text.
    let has = |subject: &[u8]| variables.windows(subject.len()).any(|it| it == subject);
    Some(if has(b"Windows UEFI CA 2023") && has(b"Microsoft UEFI CA 2023") {
        SecureBootKeys::Microsoft2023
    } else if has(b"Microsoft Corporation UEFI CA 2011") {
        // For example, ovmf 2022.11 of Debian 12.
        SecureBootKeys::Microsoft2011
    } else {
        SecureBootKeys::Unknown
    })
}

/// Iterates over the elements named `tag` at any depth below `node`.
fn tagged<'a, 'input>(
    node: Node<'a, 'input>,
    tag: &'static str,
) -> impl Iterator<Item = Node<'a, 'input>> {
    node.descendants().filter(move |it| it.has_tag_name(tag))
}

fn child_text<'a>(node: Node<'a, '_>, tag: &str) -> Option<&'a str> {
    element(node, tag)?.text()
}

/// Whether an enumeration in the element `tag` lists `value`.
fn offers(domain: Node<'_, '_>, tag: &'static str, value: &str) -> bool {
    tagged(domain, tag).flat_map(|it| tagged(it, "value")).any(|it| it.text() == Some(value))
}

fn features(cpu: Node<'_, '_>, policy: &str) -> Vec<String> {
    let matching = tagged(cpu, "feature").filter(|it| it.attribute("policy") == Some(policy));
    matching.filter_map(|it| it.attribute("name")).map(str::to_owned).collect()
}

/// Parses CPU model names, leaving room for the CPU modes within the inventory's limit.
fn local_names<'a>(names: impl Iterator<Item = &'a str>) -> Vec<LocalName> {
    names.filter_map(|name| name.parse().ok()).take(PLATFORM_NAMES_MAX - CPU_MODES.len()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secure_boot_keys_come_from_the_descriptor_that_libvirt_prefers() {
        let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let describe = |dir: usize, name: &str, feature: &str, subjects: &str| {
            let template = dirs[dir].path().join(format!("{name}.fd"));
            fs::write(&template, subjects).unwrap();
            let descriptor = json!({ "features": [feature], "mapping": {
                "executable": { "filename": "/code" },
                "nvram-template": { "filename": template },
            }});
            fs::write(template.with_extension("json"), descriptor.to_string()).unwrap();
            secure_boot_keys(&dirs, &["/code"])
        };
        let old = "Microsoft Corporation UEFI CA 2011";
        let new = format!("{old} Windows UEFI CA 2023 Microsoft UEFI CA 2023");
        assert_eq!(describe(0, "10", "secure-boot", &new), None);
        assert_eq!(describe(0, "40", "enrolled-keys", old), Some(SecureBootKeys::Microsoft2011));
        assert_eq!(describe(1, "40", "enrolled-keys", &new), Some(SecureBootKeys::Microsoft2023));
        assert_eq!(describe(0, "30", "enrolled-keys", "Acme"), Some(SecureBootKeys::Unknown));
        assert_eq!(secure_boot_keys(&dirs, &["/other-architecture"]), None);
    }
}
