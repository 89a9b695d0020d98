//! `novacron vm import`: creates a VM from the files of another hypervisor.

use novacron_api::ProblemCode;
use novacron_api::vm::{StartChoice, VmAccepted, VmView};
use novacron_client::{Client, JsonResponse};
use novacron_import::Workspace;
use novacron_import::appliance::{
    Appliance, ImportChoices, ImportNote, SourceHardware, SpecImages, SpecProblem,
};
use novacron_protocol::vm::{Nic, VmSpec};
use novacron_protocol::{ImageId, Name};
use serde_json::{Value, json};

use crate::commands::image::{self, PreparedImage, SourceFile, SourceRole, WorkDir};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::output::progress::Progress;
use crate::wait::{self, Detach};

#[derive(Debug, clap::Args)]
pub(crate) struct ImportVmArgs {
    /// Name of the VM, and of the image that holds its disks
    pub(super) name: Name,
    /// Path of an OVA, OVF or VMX file, a Proxmox VE configuration or a vzdump archive; or URL of an
    /// archive
    source: String,
    /// Verify the file against sha256:HEX, sha512:HEX or the URL of a checksum list
    #[arg(long)]
    checksum: Option<String>,
    /// Connect a source network to NETWORK, bridge:NAME[:VLAN], libvirt:NAME[:VLAN] or none
    /// (repeatable)
    #[arg(long = "map-network", value_name = "SOURCE=TARGET", value_parser = parse_mapping)]
    networks: Vec<NetworkMapping>,
    /// Set an OVF property of an appliance (repeatable)
    #[arg(long = "property", value_name = "KEY=VALUE", value_parser = parse_property)]
    properties: Vec<(String, String)>,
    /// Generate new MAC addresses and a new BIOS UUID instead of keeping those of the source VM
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

/// A source network, and a NIC on its replacement, or `None` to remove its NICs.
pub(crate) type NetworkMapping = (String, Option<Nic>);

pub(crate) fn parse_mapping(text: &str) -> Result<NetworkMapping, String> {
    let (source, target) = text.rsplit_once('=').ok_or("expected SOURCE=TARGET")?;
    let nic = parse_network(target)?.0.map(serde_json::from_value).transpose();
    Ok((source.to_owned(), nic.map_err(|error| error.to_string())?))
}

fn parse_property(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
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

/// Uploads the disks as one image and each CD as another, and requests the VM. Deletes the new images
/// if that fails.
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
    let mut created = Vec::new();
    let stored = args.work_dir.run(|workspace, progress| {
        let (spec, images) = args.prepare(invocation, workspace, progress)?;
        for (name, prepared) in &images {
            if image::find(client, &prepared.id)?.is_none()
                && let image::StoredImage::New(operation) =
                    image::store(client, name, prepared, progress)?
            {
                created.push((name.clone(), prepared.id));
                progress.set(format!("replicating image {name}"), "");
                wait::ensure_done(&wait::until_end(client, *operation)?.view)?;
            }
        }
        Ok(spec)
    });
    let start = if args.start { StartChoice::Start } else { StartChoice::LeaveStopped };
    let accepted = stored.and_then(|spec| {
        Ok(client.post("/vms", &json!({ "name": args.name, "spec": spec, "start": start }))?)
    });
    // If only the response was lost, the VM uses the images and the cluster refuses to delete them.
    for (name, id) in created.iter().filter(|_| accepted.is_err()) {
        if client.delete(&format!("/images/{id}")).is_err() {
            output::note(&format!("image {name} remains; repeating the command reuses it"));
        }
    }
    accepted
}

/// Fails if an existing VM has a MAC address that `spec` sets.
fn check_mac_addresses(client: &Client, spec: &VmSpec) -> CliResult {
    let wanted = Vec::from_iter(spec.networks.iter().filter_map(|nic| nic.mac));
    if wanted.is_empty() {
        return Ok(());
    }
    for vm in client.list::<VmView>("/vms")?.view {
        for (index, nic) in vm.spec.networks.iter().enumerate() {
            let mac = nic.mac_address(vm.meta.id, index);
            if wanted.contains(&mac) {
                let cause = format!("VM {} already has a NIC with address {mac}", vm.meta.name);
                return Err(CliError::new(cause).hint("pass --new-macs to import a copy"));
            }
        }
    }
    Ok(())
}

impl ImportVmArgs {
    /// Converts and hashes the VM's files. Returns its spec, and the images that this names.
    fn prepare(
        &self,
        invocation: &Invocation,
        workspace: &Workspace<'_>,
        progress: &Progress,
    ) -> CliResult<(VmSpec, Vec<(Name, PreparedImage)>)> {
        let client = invocation.client()?;
        let path = novacron_import::fetch(workspace, &self.source, self.checksum.as_deref())?;
        let mut appliance = Appliance::load(workspace, &path)?;
        self.set_properties(&mut appliance.hardware)?;
        appliance.add_environment(workspace)?;
        // Report invalid hardware before the slow conversion.
        let mut ids = SpecImages { disks: None, cds: vec![None::<ImageId>; appliance.cds.len()] };
        let (spec, notes) = self.spec(&appliance.hardware, &ids)?;
        check_mac_addresses(client, &spec)?;
        notes.iter().for_each(|note| output::note(&note.to_string()));

        let mut sources = Vec::new();
        for index in appliance.hardware.image_order() {
            let role = if sources.is_empty() { SourceRole::Disk } else { SourceRole::DataDisk };
            let path = appliance.convert(workspace, index, |disk| {
                image::upload_ahead(client, &self.name, disk, progress);
            })?;
            sources.extend(path.map(|path| SourceFile { path, role }));
        }
        let disks = image::hash(invocation, sources, String::new(), progress)?;
        ids.disks = Some(disks.manifest.boot(disks.id));
        let mut images = vec![(self.name.clone(), disks)];
        for (index, path) in appliance.cds.iter().enumerate() {
            let Some(path) = path.clone() else { continue };
            let name = format!("{}-cd{}", self.name, index + 1).parse();
            let name =
                name.map_err(|_| CliError::new("the VM's name is too long to name its CDs"))?;
            let file = SourceFile { path, role: SourceRole::RawDisk };
            let cd = image::hash(invocation, vec![file], String::new(), progress)?;
            ids.cds[index] = Some(cd.id);
            images.push((name, cd));
        }
        Ok((self.spec(&appliance.hardware, &ids)?.0, images))
    }

    fn set_properties(&self, hardware: &mut SourceHardware) -> CliResult {
        let mut none = Default::default();
        let known = hardware.environment.as_mut().map_or(&mut none, |it| &mut it.properties);
        let list =
            |keys: Vec<&str>| if keys.is_empty() { "none".to_owned() } else { keys.join(", ") };
        for (key, value) in &self.properties {
            let Some(stored) = known.get_mut(key) else {
                let hint =
                    format!("its properties are: {}", list(known.keys().map(|it| &**it).collect()));
                return Err(CliError::new(format!("the VM has no OVF property {key}")).hint(hint));
            };
            stored.clone_from(value);
        }
        let empty = Vec::from_iter(known.iter().filter(|it| it.1.is_empty()).map(|it| &**it.0));
        if !empty.is_empty() {
            output::note(&format!("empty, unless you pass --property: {}", list(empty)));
        }
        Ok(())
    }

    fn spec(
        &self,
        hardware: &SourceHardware,
        images: &SpecImages,
    ) -> CliResult<(VmSpec, Vec<ImportNote>)> {
        let networks = self.networks.iter().cloned().collect();
        let choices = ImportChoices { networks, is_copy: self.new_macs, virtio: self.virtio };
        hardware.to_spec(&choices, images).map_err(|problem| {
            let error = CliError::new(problem.to_string());
            if let SpecProblem::Unsupported(errors) = problem {
                return error
                    .fields(Vec::from_iter(errors.into_iter().map(|it| (it.field, it.message))));
            }
            let names = Vec::from_iter(hardware.nics.iter().map(|nic| nic.network.as_str()));
            error.hint(format!("pass --map-network for each of: {}", names.join(", ")))
        })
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

    fn spec(mappings: &[&str]) -> CliResult<VmSpec> {
        let text = "net0: model=vmxnet3,bridge=LAN,link_down=1\nnet1: model=vmxnet3,bridge=DMZ\nmachine: q35";
        let hardware = novacron_import::appliance::proxmox::parse(text).unwrap();
        let options = mappings.iter().flat_map(|mapping| ["--map-network", *mapping]);
        let command = TestCommand::parse_from(["import", "a", "a.ova"].into_iter().chain(options));
        Ok(command.args.spec(&hardware, &SpecImages::default())?.0)
    }

    #[test]
    fn each_of_several_networks_must_be_mapped() {
        let error = |mapping| spec(&[mapping]).unwrap_err().to_string();
        assert_eq!(error("LAN=default"), "network \"DMZ\" is not mapped");
        assert_eq!(error("WAN=default"), "the VM has no NIC on network \"WAN\"");
        assert_eq!(error("DMZ=default"), "a NIC on \"LAN\" was disconnected");
        let nic = serde_json::from_value(json!({ "bridge": "br0", "vlan": 7, "model": "vmxnet3" }));
        assert_eq!(spec(&["LAN=none", "DMZ=bridge:br0:7"]).unwrap().networks, [nic.unwrap()]);
    }
}
