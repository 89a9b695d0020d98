//! `novacron vm import`: creates a VM from an OVA, OVF or VMX file.

use novacron_api::ProblemCode;
use novacron_api::vm::{StartChoice, VmAccepted, VmView};
use novacron_client::{Client, JsonResponse};
use novacron_import::appliance::{Appliance, SourceHardware, SourceNic};
use novacron_import::disk::{self, TargetFormat};
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ByteCount, Name};
use serde_json::{Value, json};

use crate::commands::image::{self, SourceFile, SourceRole, WorkDir};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::wait::{self, Detach};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportVmArgs {
    /// Name of the VM, and of the image that holds its disks
    pub(super) name: Name,
    /// Path of an OVA, OVF or VMX file, or URL of an OVA
    source: String,
    /// Verify the file against sha256:HEX, sha512:HEX or the URL of a checksum list
    #[arg(long)]
    checksum: Option<String>,
    /// Connect a source network to NETWORK, bridge:NAME[:VLAN], libvirt:NAME[:VLAN] or none
    /// (repeatable)
    #[arg(long = "map-network", value_name = "SOURCE=TARGET", value_parser = parse_mapping)]
    networks: Vec<NetworkMapping>,
    /// Generate new MAC addresses instead of keeping those of the source VM
    #[arg(long)]
    new_macs: bool,
    /// Use virtio disks and NICs, which are faster but need drivers in the guest
    #[arg(long)]
    virtio: bool,
    /// Start the VM after the import
    #[arg(long)]
    start: bool,
    #[command(flatten)]
    work_dir: WorkDir,
    #[command(flatten)]
    pub(super) detach: Detach,
}

#[derive(Debug, Clone)]
struct NetworkMapping {
    source: String,
    /// Spec fields of the NICs on this network, or `None` to remove them.
    nic: Option<Value>,
}

fn parse_mapping(text: &str) -> Result<NetworkMapping, &'static str> {
    let (source, target) = text.rsplit_once('=').ok_or("expected SOURCE=TARGET")?;
    Ok(NetworkMapping { source: source.to_owned(), nic: parse_network(target)?.0 })
}

/// The spec fields that connect a NIC to a network, or `None` for no NIC.
#[derive(Debug, Clone)]
pub(crate) struct NetworkTarget(pub(super) Option<Value>);

pub(super) fn parse_network(target: &str) -> Result<NetworkTarget, &'static str> {
    if let Some((network, addresses)) = target.split_once('=') {
        let addresses: Vec<&str> = addresses.split(',').collect();
        return Ok(NetworkTarget(Some(json!({ "network": network, "addresses": addresses }))));
    }
    let field = |kind: &str| if kind == "bridge" { "bridge" } else { "libvirt_network" };
    let parts: Vec<&str> = target.split(':').collect();
    let nic = match parts[..] {
        ["none"] => None,
        ["default"] => Some(json!({})),
        [name] => Some(json!({ "network": name })),
        [kind @ ("bridge" | "libvirt"), name] => Some(json!({ field(kind): name })),
        [kind @ ("bridge" | "libvirt"), name, vlan] => {
            let vlan: u16 = vlan.parse().map_err(|_| "the VLAN must be a number")?;
            Some(json!({ field(kind): name, "vlan": vlan }))
        }
        _ => return Err("expected NETWORK[=IP], bridge:NAME[:VLAN], libvirt:NAME[:VLAN] or none"),
    };
    Ok(NetworkTarget(nic))
}

/// Uploads the disks as one image and requests the VM. Deletes a new image if the VM is refused.
pub(super) fn import(
    invocation: &Invocation,
    args: &ImportVmArgs,
) -> CliResult<JsonResponse<VmAccepted>> {
    let client = invocation.client()?;
    match client.get::<VmView>(&format!("/vms/{}", args.name)) {
        Ok(_) => return Err(CliError::new(format!("VM {} already exists", args.name))),
        Err(error) if error.is(ProblemCode::NotFound) => {}
        Err(error) => return Err(error.into()),
    }
    let (spec, image_path, uploaded) = args.work_dir.run(|workspace, progress| {
        let path = novacron_import::fetch(workspace, &args.source, args.checksum.as_deref())?;
        let Appliance { hardware, files } = Appliance::load(workspace, &path)?;
        // Report invalid hardware before the slow conversion.
        check_mac_addresses(client, &args.spec(&hardware, None)?)?;
        if !hardware.dropped.is_empty() {
            output::note(&format!("not imported: {}", hardware.dropped.join(", ")));
        }
        if hardware.tpm {
            output::note("the VM gets a new TPM; an encrypted guest will ask for its recovery key");
        }
        let mut sources = Vec::new();
        for file in files.iter().flatten() {
            let role = if sources.is_empty() { SourceRole::Disk } else { SourceRole::DataDisk };
            let path = disk::load(workspace, file, TargetFormat::Qcow2, |disk| {
                image::upload_ahead(client, &args.name, disk, progress);
            })?;
            sources.push(SourceFile { path, role });
        }
        let prepared = image::hash(invocation, sources, String::new(), progress)?;
        let spec = args.spec(&hardware, Some(&prepared.manifest.boot(prepared.id)))?;
        let image_path = format!("/images/{}", prepared.id);
        let uploaded = match image::find(client, &prepared.id)? {
            Some(_) => None,
            None => Some(image::store(client, &args.name, &prepared, progress)?),
        };
        Ok((spec, image_path, uploaded))
    })?;
    let is_new = matches!(uploaded, Some(image::StoredImage::New(_)));
    if let Some(image::StoredImage::New(operation)) = uploaded {
        wait::ensure_done(&wait::until_end(client, *operation)?.view)?;
    }
    let start = if args.start { StartChoice::Start } else { StartChoice::LeaveStopped };
    let accepted = client.post("/vms", &json!({ "name": args.name, "spec": spec, "start": start }));
    // If only the response was lost, the VM uses the image and the cluster refuses to delete it.
    if accepted.is_err() && is_new && client.delete(&image_path).is_err() {
        output::note(&format!("image {} remains; repeating the command reuses it", args.name));
    }
    Ok(accepted?)
}

/// Fails if an existing VM has a MAC address that `spec` sets.
fn check_mac_addresses(client: &Client, spec: &Value) -> CliResult {
    let nics = spec["networks"].as_array().into_iter().flatten();
    let wanted: Vec<&str> = nics.filter_map(|nic| nic["mac"].as_str()).collect();
    if wanted.is_empty() {
        return Ok(());
    }
    for vm in client.list::<VmView>("/vms")?.view {
        for (index, nic) in vm.spec.networks.iter().enumerate() {
            let mac = nic.mac_address(vm.meta.id, index).to_string();
            if wanted.contains(&mac.as_str()) {
                let cause = format!("VM {} already has a NIC with address {mac}", vm.meta.name);
                return Err(CliError::new(cause).hint("pass --new-macs to import a copy"));
            }
        }
    }
    Ok(())
}

impl ImportVmArgs {
    /// Builds and validates the spec. Without `image`, disks that have a file get a minimal size.
    fn spec(&self, hardware: &SourceHardware, image: Option<&ImageBoot>) -> CliResult<Value> {
        // Guests from other hypervisors rarely have virtio drivers, but all recent ones have AHCI.
        let bus = if self.virtio { "virtio" } else { "sata" };
        let mut files = image.into_iter().flat_map(ImageBoot::data_disks);
        let mut disks = Vec::new();
        for (index, disk) in hardware.disks.iter().enumerate().skip(1) {
            let (name, size) = match disk.file.as_ref().and_then(|_| files.next()) {
                Some((name, file)) => (name, file.virtual_size),
                None => (format!("empty-{index}"), disk.size),
            };
            let size = size.max(ByteCount::mib(1));
            disks.push(json!({ "name": name, "size": size, "bus": bus, "cache": "auto" }));
        }
        let mut spec = json!({
            "cpus": hardware.cpus, "memory": hardware.memory,
            "image": image.map(|image| image.image),
            "root": { "bus": bus, "cache": "auto" }, "disks": disks,
            "networks": self.nics(&hardware.nics)?,
            "secure_boot": hardware.uefi && hardware.secure_boot, "tpm": hardware.tpm,
        });
        spec["os"] = json!(if hardware.windows { "windows" } else { "generic" });
        spec["firmware"] = json!(if hardware.uefi { "uefi" } else { "bios" });
        // VMware writes 0 for a topology that it chooses at power-on.
        if let Some(cores @ 1..) = hardware.cores_per_socket {
            spec["topology"] = json!({ "cores": cores, "threads": 1 });
        }
        let unsupported = "the VM's hardware is not supported";
        let parsed: VmSpec = serde_json::from_value(spec.clone())
            .map_err(|error| CliError::new(format!("{unsupported}: {error}")))?;
        let errors: Vec<_> = parsed.errors().into_iter().map(|it| (it.field, it.message)).collect();
        if errors.is_empty() { Ok(spec) } else { Err(CliError::new(unsupported).fields(errors)) }
    }

    fn nics(&self, nics: &[SourceNic]) -> CliResult<Vec<Value>> {
        let names: Vec<&str> = nics.iter().map(|nic| nic.network.as_str()).collect();
        let refuse = |cause: String| {
            CliError::new(cause)
                .hint(format!("pass --map-network for each of: {}", names.join(", ")))
        };
        if let Some(unused) = self.networks.iter().find(|it| !names.contains(&it.source.as_str())) {
            return Err(refuse(format!("the VM has no NIC on network {:?}", unused.source)));
        }
        let mut mapped = Vec::new();
        for source in nics {
            let nic = match self.networks.iter().find(|it| it.source == source.network) {
                Some(mapping) => mapping.nic.clone(),
                None if !source.connected => {
                    return Err(refuse(format!("a NIC on {:?} was disconnected", source.network)));
                }
                // With several networks, a default would join networks that were separate.
                None if names.iter().all(|name| *name == source.network) => Some(json!({})),
                None => return Err(refuse(format!("network {:?} is not mapped", source.network))),
            };
            let Some(mut nic) = nic else { continue };
            nic["mac"] = json!(source.mac.filter(|_| !self.new_macs));
            nic["model"] = json!(if self.virtio { "virtio" } else { nic_model(&source.model) });
            mapped.push(nic);
        }
        Ok(mapped)
    }
}

/// Returns the closest NIC model to a VMware or VirtualBox adapter type.
fn nic_model(adapter: &str) -> &str {
    match adapter {
        "e1000e" | "vmxnet3" => adapter,
        _ if adapter.starts_with("virtio") => "virtio",
        _ => "e1000",
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCommand {
        #[command(flatten)]
        args: ImportVmArgs,
    }

    fn spec(mappings: &[&str]) -> CliResult<Value> {
        let nic = |network: &str| SourceNic {
            network: network.into(),
            mac: None,
            model: "vmxnet3".into(),
            connected: network != "LAN",
        };
        let hardware = SourceHardware {
            cpus: 4,
            cores_per_socket: Some(2),
            memory: ByteCount::gib(4),
            windows: true,
            uefi: true,
            secure_boot: true,
            tpm: true,
            nics: vec![nic("LAN"), nic("DMZ")],
            ..SourceHardware::default()
        };
        let options = mappings.iter().flat_map(|mapping| ["--map-network", *mapping]);
        TestCommand::parse_from(["import", "a", "a.ova"].into_iter().chain(options))
            .args
            .spec(&hardware, None)
    }

    #[test]
    fn each_of_several_networks_must_be_mapped() {
        let error = |mapping| spec(&[mapping]).unwrap_err().to_string();
        assert_eq!(error("LAN=default"), "network \"DMZ\" is not mapped");
        assert_eq!(error("WAN=default"), "the VM has no NIC on network \"WAN\"");
        assert_eq!(error("DMZ=default"), "a NIC on \"LAN\" was disconnected");
        let nics = json!([{ "bridge": "br0", "vlan": 7, "mac": null, "model": "vmxnet3" }]);
        assert_eq!(spec(&["LAN=none", "DMZ=bridge:br0:7"]).unwrap()["networks"], nics);
    }
}
