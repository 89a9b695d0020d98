//! Reads a VM that another hypervisor describes in an OVF or VMX file.

mod hardware;
pub mod ovf;
pub mod vmx;

use std::path::{Path, PathBuf};

use novacron_protocol::limits::DISKS_MAX;

use crate::error::{ImportResult, invalid};
use crate::workspace::{Workspace, has_extension, read_text, resolve_reference};
use crate::{archive, disk};
pub use hardware::{DescriptorError, SourceDisk, SourceHardware, SourceNic};

/// The hardware and disk files of a VM.
#[derive(Debug)]
pub struct Appliance {
    pub hardware: SourceHardware,
    /// The unconverted file of each of `hardware.disks`, or `None` for an empty disk. The first
    /// disk always has a file.
    pub files: Vec<Option<PathBuf>>,
}

impl Appliance {
    /// Reads an OVF or VMX file, or an archive such as an OVA that contains one.
    ///
    /// # Errors
    /// If the descriptor is invalid or names a file outside its folder, or a file does not match
    /// the OVF manifest.
    pub fn load(workspace: &Workspace<'_>, path: &Path) -> ImportResult<Self> {
        let unpacked = archive::unpack(workspace, path)?;
        let is_descriptor =
            |file: &&PathBuf| has_extension(file, "ovf") || has_extension(file, "vmx");
        let descriptors: Vec<_> = unpacked.iter().filter(is_descriptor).collect();
        let [descriptor] = descriptors[..] else {
            return Err(invalid(
                path,
                "must be an .ovf or .vmx file, or an archive with exactly one",
            ));
        };
        let beside = Some(descriptor.with_extension("mf")).filter(|file| file.exists());
        let packed = unpacked.iter().find(|file| has_extension(file, "mf"));
        if let Some(manifest) = beside.as_ref().or(packed) {
            disk::verify_manifest(workspace, manifest)?;
        }
        let text = read_text(descriptor)?;
        let parse = if has_extension(descriptor, "ovf") { ovf::parse } else { vmx::parse };
        let hardware = parse(&text).map_err(|error| invalid(descriptor, error))?;
        if hardware.disks.first().is_none_or(|disk| disk.file.is_none()) {
            return Err(invalid(descriptor, "has no boot disk"));
        }
        if hardware.disks.len() > DISKS_MAX + 1 {
            return Err(invalid(descriptor, format!("has more than {DISKS_MAX} data disks")));
        }
        let resolve = |name: &String| resolve_reference(descriptor, name);
        let files = hardware.disks.iter().map(|disk| disk.file.as_ref().map(resolve).transpose());
        Ok(Self { files: files.collect::<ImportResult<_>>()?, hardware })
    }
}
