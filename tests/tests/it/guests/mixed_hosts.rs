//! Pins and migrates VMs between hosts whose libvirt reports different CPUs, machines and firmware.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::host::{HostPlatform, SecureBootKeys};
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const TIMEOUT: Duration = Duration::from_secs(120);
const BASE: &str = "image = 'sector'\nmemory = '64MiB'\n";

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn assert_refused(result: Result<String>, reason: &str) {
    let error = format!("{:#}", result.expect_err(reason));
    assert!(error.contains(reason), "{error}");
}

fn platform(lab: &Lab, host: &str) -> Result<HostPlatform> {
    lab.fleet().host(host)?.platform.context("the host reports no platform")
}

/// Takes the machine type `newest`, the CPU `model`, RDRAND and all UEFI firmware away from the
/// second host, by giving its libvirtd an edited copy of the QEMU capability cache.
fn age_second_host(lab: &mut Lab, [newest, older]: [&str; 2], model: &str) -> Result<()> {
    let host = &mut lab.hosts[1];
    host.power_off()?;
    host.space.shell(&format!(
        r#"cp -a /var/cache/libvirt /run/cache
        sed -i -e "/<machine .*name='{newest}'/d" -e "s/name='{older}'/& alias='q35'/" \
            -e "/<cpu .* name='{model}'/s/usable='yes'/usable='no'/" \
            -e "/<property name='rdrand'/s/true/false/" /run/cache/qemu/capabilities/*.xml
        mount --bind /run/cache /var/cache/libvirt
        mount -t tmpfs tmpfs /usr/share/qemu/firmware"#
    ))?;
    host.power_on()?;
    let name = host.name();
    wait::for_true("the new inventory", TIMEOUT, || Ok(!platform(lab, &name)?.uefi))?;
    lab.fleet().wait_complete(1, 2, TIMEOUT)
}

#[test]
fn vm_moves_to_an_older_host_only_with_hardware_that_both_hosts_have() -> Result<()> {
    let plan = Plan { name: "mixed".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let (first, second) = (lab.hosts[0].name(), lab.hosts[1].name());
        lab.fleet().import_disk("sector", &lab.guest)?;
        run(lab, &format!("host cordon {second}"))?;
        lab.create_vm(&format!("{BASE}name = 'early'"))?;
        let offer = platform(lab, &first)?;
        let pin = lab.fleet().vm("early")?.pin.context("the VM has no pin")?;
        assert_eq!(Some(&pin.machine), offer.machine_aliases.get(&"q35".parse()?));
        assert!(pin.cpu_features.names().any(|name| name == "rdrand"));
        assert!(offer.uefi && offer.tpm);
        assert!(offer.secure_boot.is_some_and(|keys| keys != SecureBootKeys::Unknown));

        let older = offer.machines.iter().filter(|it| it.as_str().starts_with("pc-q35-")).nth(1);
        let older = older.context("QEMU has only one q35 version")?.as_str();
        age_second_host(lab, [pin.machine.as_str(), older], pin.cpu_model.as_str())?;
        lab.create_vm(&format!("{BASE}name = 'late'"))?;
        run(lab, &format!("host uncordon {second}"))?;
        run(lab, "vm migrate late")?;

        assert_refused(run(lab, "vm migrate early"), "pinned machine type");
        run(lab, "vm repin early")?;
        assert_refused(run(lab, "vm migrate early"), "restart the VM first");
        run(lab, "vm stop early --force")?;
        run(lab, "vm migrate early")?;
        run(lab, "vm start early")?;
        for name in ["early", "late"] {
            let xml = virsh(&lab.hosts[1].space, &["dumpxml", name, "--inactive"])?;
            assert!(xml.contains(&format!("machine='{older}'")), "{xml}");
            assert!(xml.contains(&format!(">{}</model>", offer.cpu_models[1])), "{xml}");
            assert!(xml.contains("name='aes'") && !xml.contains("name='rdrand'"), "{xml}");
        }

        let file = lab.dir().join("secure.toml");
        fs::write(&file, format!("{BASE}secure_boot = true\ncpu_model = '{}'", pin.cpu_model))?;
        let path = file.to_string_lossy();
        let plan =
            lab.cli().run(&["vm", "create", "secure", "-f", &path, "--dry-run", "-o", "json"])?;
        assert!(plan.contains("cannot run CPU model") && plan.contains("no UEFI"), "{plan}");
        let is_outdated = offer.secure_boot == Some(SecureBootKeys::Microsoft2011);
        assert_eq!(plan.contains(SecureBootKeys::OUTDATED_HINT), is_outdated, "{plan}");
        Ok(())
    })
}
