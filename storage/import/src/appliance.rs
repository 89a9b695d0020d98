//! Reads a VM that another hypervisor describes in an OVF, VMX or Proxmox VE file.

mod environment;
mod hardware;
pub mod ovf;
pub mod proxmox;
mod spec;
mod vma;
mod vmware;
pub mod vmx;

use std::fs;
use std::path::{Path, PathBuf};

pub use novacron_protocol::import::source::{ImportNote, NoteKind};

pub use self::environment::OvfEnvironment;
pub use self::hardware::{
    DescriptorError, EMPTY_UEFI_VARIABLES, NEW_TPM, SourceDisk, SourceHardware, SourceNic,
};
pub use self::spec::{ImportChoices, SpecImages, SpecProblem};
use crate::disk::TargetFormat;
use crate::error::{ImportResult, invalid, writing};
use crate::format::{FileFormat, FileProbe};
use crate::workspace::{Workspace, has_extension, read_text, resolve_reference};
use crate::{GrowingFile, archive, disk};

/// The hardware and files of a VM.
#[derive(Debug)]
pub struct Appliance {
    pub hardware: SourceHardware,
    /// The unconverted file of each of `hardware.disks`, or `None` for an empty disk. The boot disk
    /// always has a file.
    pub disks: Vec<Option<PathBuf>>,
    /// The ISO file in each of `hardware.cds`, or `None` for an empty drive.
    pub cds: Vec<Option<PathBuf>>,
}

impl Appliance {
    /// Reads an OVF, VMX or Proxmox VE `.conf` file, an archive such as an OVA that contains one, or a
    /// `vzdump` archive.
    ///
    /// # Errors
    /// If the descriptor is invalid or names a file outside its folder, a file does not match the OVF
    /// manifest, or a setting blocks the import.
    pub fn load(workspace: &Workspace<'_>, path: &Path) -> ImportResult<Self> {
        let unpacked = archive::unpack(workspace, path)?;
        let (descriptor, mut hardware) = match &unpacked[..] {
            [file] if FileProbe::read(file)?.format() == FileFormat::Vma => {
                vma::extract(workspace, file)?
            }
            files => read_descriptor(workspace, path, files)?,
        };
        hardware.check_disks();
        if let Some(blocker) = hardware.notes.iter().find(|note| note.kind == NoteKind::Blocked) {
            return Err(invalid(path, format!("cannot be imported: {}", blocker.text)));
        }
        let resolve = |name: &String| resolve_reference(&descriptor, name);
        let disks = hardware.disks.iter().map(|disk| disk.file.as_ref().map(resolve).transpose());
        let disks = disks.collect::<ImportResult<_>>()?;
        // Most CDs are installers on a shared datastore, which the guest no longer needs.
        let cds = Vec::from_iter(hardware.cds.iter().map(|cd| resolve(cd.as_ref()?).ok()));
        for (name, _) in hardware.cds.clone().iter().zip(&cds).filter(|it| it.1.is_none()) {
            if let Some(name) = name {
                hardware.drop(format!("the CD {name}, which is not in the VM's folder"));
            }
        }
        Ok(Self { hardware, disks, cds })
    }

    /// Converts disk number `index` to qcow2, as [`disk::load`] does. `None` for an empty disk.
    ///
    /// # Errors
    /// If the disk is damaged or truncated.
    pub fn convert(
        &self,
        workspace: &Workspace<'_>,
        index: usize,
        follow: impl FnOnce(&GrowingFile),
    ) -> ImportResult<Option<PathBuf>> {
        let Some(file) = &self.disks[index] else { return Ok(None) };
        match &self.hardware.disks[index] {
            SourceDisk { is_raw: true, size, .. } => disk::load_raw(workspace, file, *size, follow),
            _ => disk::load(workspace, file, TargetFormat::Qcow2, follow),
        }
        .map(Some)
    }

    /// Adds a CD with the OVF environment, if the VM has properties.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn add_environment(&mut self, workspace: &Workspace<'_>) -> ImportResult {
        let Some(environment) = &self.hardware.environment else { return Ok(()) };
        let path = workspace.new_dir()?.join("ovf-env.iso");
        fs::write(&path, environment.to_iso()).map_err(writing(&path))?;
        // The package provides an empty drive for it, unless it expects VMware Tools.
        match self.cds.iter_mut().find(|drive| drive.is_none()) {
            Some(drive) => *drive = Some(path),
            None => self.cds.push(Some(path)),
        }
        Ok(())
    }
}

fn read_descriptor(
    workspace: &Workspace<'_>,
    source: &Path,
    files: &[PathBuf],
) -> ImportResult<(PathBuf, SourceHardware)> {
    type Parser = fn(&str) -> Result<SourceHardware, DescriptorError>;
    const PARSERS: [(&str, Parser); 3] =
        [("ovf", ovf::parse), ("vmx", vmx::parse), ("conf", proxmox::parse)];
    let found = PARSERS.iter().find_map(|(extension, parse)| {
        let matching = Vec::from_iter(files.iter().filter(|file| has_extension(file, extension)));
        (!matching.is_empty()).then_some((matching, parse))
    });
    let Some((descriptor, parse)) = found.filter(|it| it.0.len() == 1).map(|it| (it.0[0], it.1))
    else {
        let kinds = "an .ovf, .vmx or .conf file, an archive with exactly one, or a vzdump archive";
        return Err(invalid(source, format!("must be {kinds}")));
    };
    let beside = Some(descriptor.with_extension("mf")).filter(|file| file.exists());
    if let Some(manifest) = beside.as_ref().or(files.iter().find(|it| has_extension(it, "mf"))) {
        disk::verify_manifest(workspace, manifest)?;
    }
    let hardware = parse(&read_text(descriptor)?).map_err(|error| invalid(descriptor, error))?;
    Ok((descriptor.clone(), hardware))
}
