//! `novacron image publish`: makes an image and a spec file from a VM.

use novacron_protocol::Name;
use novacron_protocol::storage::export::ExportFile;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::{DataDisk, VmSpec, VmStatus};
use serde_json::json;

use super::{ExportSource, SourceFile, SourceRole, StoredImage, WorkDir, find, hash, store};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{output, wait};

/// Spec fields that a template keeps. Policies, labels and cloud-init settings belong to one VM.
const HARDWARE_FIELDS: [&str; 22] = [
    "cpus",
    "cpus_max",
    "memory",
    "memory_max",
    "memory_hotplug_max",
    "cpu_model",
    "machine",
    "firmware",
    "display",
    "os",
    "secure_boot",
    "tpm",
    "hyperv",
    "clock",
    "topology",
    "video",
    "sound",
    "scsi_controller",
    "boot_order",
    "root",
    "disks",
    "networks",
];

#[derive(Debug, clap::Args)]
pub(crate) struct PublishArgs {
    /// Name or ID of the VM
    vm: String,
    /// Name the image [default: the VM's name]
    #[arg(long)]
    name: Option<Name>,
    #[command(flatten)]
    work_dir: WorkDir,
}

pub(super) fn run(invocation: &Invocation, args: &PublishArgs) -> CliResult {
    let client = invocation.client()?;
    let source = ExportSource::find(client, &args.vm)?;
    let name = args.name.as_ref().unwrap_or(&source.vm.meta.name);
    if find(client, name)?.is_some() {
        return Err(CliError::new(format!("image {name} already exists"))
            .hint("choose another name with --name"));
    }
    if source.vm.state != VmStatus::Stopped {
        output::note("the VM is not stopped, so the image lacks data that is only in its memory");
    }
    let (stored, boot) = args.work_dir.run(|workspace, progress| {
        let mut sources = Vec::new();
        for ((path, _), file) in
            source.download(client, workspace, progress)?.into_iter().zip(&source.files)
        {
            let role = match file {
                ExportFile::RootDisk => SourceRole::Disk,
                // A VM without an image boots from its first data disk.
                ExportFile::DataDisk(_) if source.vm.spec.image.is_none() && sources.is_empty() => {
                    SourceRole::Disk
                }
                ExportFile::DataDisk(_) => SourceRole::DataDisk,
                ExportFile::Kernel => SourceRole::Kernel,
                ExportFile::Initrd => SourceRole::Initrd,
            };
            sources.push(SourceFile { path, role });
        }
        let prepared = hash(invocation, sources, source.cmdline.clone(), progress)?;
        let stored = match find(client, &prepared.id)? {
            Some(image) => StoredImage::Existing(Box::new(image)),
            None => store(client, name, &prepared, progress)?,
        };
        Ok((stored, prepared.manifest.boot(prepared.id)))
    })?;
    let name = match stored {
        StoredImage::New(operation) => {
            wait::ensure_done(&wait::until_end(client, *operation)?.view)?;
            output::note(&format!(
                "published image {name}, {} ({})",
                boot.size(),
                invocation.took()
            ));
            name.clone()
        }
        StoredImage::Existing(image) => {
            let existing = image.view.meta.name;
            output::note(&format!(
                "image {existing} has the same content, so the template uses it"
            ));
            existing
        }
    };
    let spec = template(source.vm.spec.clone(), &name, &boot)?;
    let text =
        format!("# Create VMs from this file with `novacron vm create NAME -f FILE`.\n{spec}");
    invocation.output.print(&json!(spec), text)
}

/// Returns a spec file for new VMs with the hardware of `spec` and the disks of image `name`.
fn template(mut spec: VmSpec, name: &Name, boot: &ImageBoot) -> CliResult<toml::Table> {
    let mut disks = std::mem::take(&mut spec.disks).into_iter();
    if spec.image.is_none()
        && let Some(first) = disks.next()
    {
        (spec.root.bus, spec.root.slot, spec.root.pci_slot) =
            (first.bus, first.slot, first.pci_slot);
    }
    for (disk, (name, file)) in disks.zip(boot.data_disks()) {
        let name = name.parse().expect("image-N is a valid name");
        spec.disks.push(DataDisk { name, size: file.virtual_size, volume: None, ..disk });
    }
    for nic in &mut spec.networks {
        nic.mac = None;
    }
    let mut table = toml::Table::try_from(spec)
        .map_err(|error| CliError::new(format!("cannot write the spec file: {error}")))?;
    table.retain(|field, _| HARDWARE_FIELDS.contains(&field));
    table.insert("image".to_owned(), name.as_str().into());
    Ok(table)
}

#[cfg(test)]
mod tests {
    use novacron_protocol::storage::image::{FileRole, ImageFile};
    use novacron_protocol::{ByteCount, Digest, ImageId};

    use super::*;

    #[test]
    fn template_of_an_adopted_vm_keeps_hardware_but_no_identity() {
        let (digest, size) = (Digest([1; 32]), ByteCount::mib(2));
        let volume = "00000000-0000-4000-8000-000000000001";
        let spec = json!({
            "cpus": 2, "memory": 1 << 30, "firmware": "uefi", "delete_protection": true,
            "disks": [{ "name": "a", "size": size, "bus": "sata" }, { "name": "b", "size": size, "volume": volume }],
            "networks": [{ "bridge": "br0", "mac": "52:54:00:01:02:03" }],
            "cloud_init": { "user_data": "secret" },
        });
        let files = [FileRole::Qcow2Disk, FileRole::DataDisk].map(|role| ImageFile {
            role,
            digest,
            size,
            virtual_size: size,
        });
        let boot =
            ImageBoot { image: ImageId(digest), files: files.to_vec(), cmdline: String::new() };
        let parse = |value| serde_json::from_value::<VmSpec>(value).unwrap();
        let mut table = template(parse(spec), &"gold".parse().unwrap(), &boot).unwrap();
        assert_eq!(table.remove("image"), Some("gold".into()));
        let expected = json!({
            "cpus": 2, "memory": 1 << 30, "firmware": "uefi", "root": { "bus": "sata" },
            "disks": [{ "name": "image-1", "size": size }], "networks": [{ "bridge": "br0" }],
        });
        assert_eq!(parse(json!(table)), parse(expected));
    }
}
