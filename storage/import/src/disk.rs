//! Finds the disk in a source file, validates it and converts it.

use std::path::{Path, PathBuf};

use novacron_protocol::ByteCount;
use novacron_protocol::limits::DISK_MAX;
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::archive;
use crate::checksum::Checksum;
use crate::error::{ImportError, ImportResult, file_name, invalid};
use crate::format::{FileFormat, FileProbe};
use crate::growing::GrowingFile;
use crate::qemu_img::ConfinedDisk;
use crate::vmdk::{self, VmdkError};
use crate::workspace::{Workspace, has_extension, open, read_text, resolve_reference};

/// The formats that the caller of [`load`] can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TargetFormat {
    RawOrQcow2,
    Qcow2,
}

/// Returns a file in the `target` format with the content of the only disk in `path`.
///
/// A qcow2 file is returned as it is, and the caller must validate it. If the disk needs a
/// conversion, `follow` runs concurrently with it.
///
/// # Errors
/// If there is not exactly one disk, or it is damaged, too large or depends on another disk.
pub fn load(
    workspace: &Workspace<'_>,
    path: &Path,
    target: TargetFormat,
    follow: impl FnOnce(&GrowingFile),
) -> ImportResult<PathBuf> {
    let files = archive::unpack(workspace, path)?;
    for manifest in files.iter().filter(|file| has_extension(file, "mf")) {
        verify_manifest(workspace, manifest)?;
    }
    // A disk inside an archive may itself be compressed.
    let files = archive::unpack(workspace, &only_disk(path, files)?)?;
    convert(workspace, &only_disk(path, files)?, target, follow)
}

/// Verifies every file that an OVF manifest lists (DMTF DSP0243, section 5.1).
pub(crate) fn verify_manifest(workspace: &Workspace<'_>, manifest: &Path) -> ImportResult {
    for line in read_text(manifest)?.lines().filter(|line| !line.trim().is_empty()) {
        let (name, checksum) = Checksum::parse_line(line)
            .ok_or_else(|| invalid(manifest, "has a line that is not a checksum"))?;
        checksum.verify(workspace, &resolve_reference(manifest, name)?)?;
    }
    Ok(())
}

fn only_disk(source: &Path, files: Vec<PathBuf>) -> ImportResult<PathBuf> {
    let (mut disks, mut extents) = (Vec::new(), Vec::new());
    for file in files.into_iter().filter(|file| !has_extension(file, "nvram")) {
        match FileProbe::read(&file)?.format() {
            FileFormat::Unknown => continue,
            FileFormat::VmdkDescriptor => extents.extend(vmdk_extents(&file)?),
            _ => {}
        }
        disks.push(file);
    }
    disks.retain(|disk| !disk.canonicalize().is_ok_and(|disk| extents.contains(&disk)));
    if disks.len() > 1 {
        let names: Vec<String> = disks.iter().map(|disk| file_name(disk)).collect();
        let advice = "unpack it, or use `novacron vm import`";
        return Err(invalid(source, format!("has several disks ({}); {advice}", names.join(", "))));
    }
    disks.pop().ok_or_else(|| ImportError::UnknownFormat(file_name(source)))
}

/// Output of `qemu-img info`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct DiskInfo {
    virtual_size: u64,
    backing_filename: Option<String>,
}

/// An entry in the output of `qemu-img map`, in bytes.
#[derive(Deserialize)]
struct MappedRange {
    length: u64,
    offset: Option<u64>,
}

fn convert(
    workspace: &Workspace<'_>,
    path: &Path,
    target: TargetFormat,
    follow: impl FnOnce(&GrowingFile),
) -> ImportResult<PathBuf> {
    let probe = FileProbe::read(path)?;
    let format = probe.format();
    if format == FileFormat::Raw {
        require_len(path, probe.len, probe.declared_raw_len().unwrap_or(0))?;
    }
    let (driver, extents) = match format {
        FileFormat::Qcow2 => return Ok(path.to_owned()),
        FileFormat::Raw if target == TargetFormat::RawOrQcow2 => return Ok(path.to_owned()),
        FileFormat::Raw => ("raw", Vec::new()),
        FileFormat::Vmdk => ("vmdk", Vec::new()),
        FileFormat::VmdkDescriptor => ("vmdk", vmdk_extents(path)?),
        FileFormat::Vhd => ("vpc", Vec::new()),
        FileFormat::Vhdx => ("vhdx", Vec::new()),
        FileFormat::Vdi => ("vdi", Vec::new()),
        _ => return Err(ImportError::UnknownFormat(file_name(path))),
    };
    let disk = ConfinedDisk { path, driver, extents };
    let info: DiskInfo = disk.inspect("info")?;
    if info.backing_filename.is_some() || probe.is_differencing_vhd() {
        return Err(invalid(path, VmdkError::HasParent));
    }
    let size = ByteCount(info.virtual_size);
    if size == ByteCount::ZERO || size > DISK_MAX {
        return Err(invalid(path, format!("has a size of {size}; the limit is 1 B to {DISK_MAX}")));
    }
    workspace.report("converting", path, size);
    // QEMU 10.0 converts a truncated VMDK or VDI without an error, filling in zeros.
    if driver == "vmdk" {
        disk.inspect::<IgnoredAny>("check")?;
    }
    if matches!(format, FileFormat::Vmdk | FileFormat::Vhd | FileFormat::Vdi) {
        let ranges: Vec<MappedRange> = disk.inspect("map")?;
        let ends = ranges.iter().filter_map(|it| Some(it.offset?.saturating_add(it.length)));
        require_len(path, probe.len, ends.max().unwrap_or(0))?;
    }
    let converted = workspace.new_dir()?.join(file_name(path)).with_extension("qcow2");
    disk.convert(&converted, workspace.space_bytes(), follow)?;
    workspace.discard(path);
    Ok(converted)
}

fn require_len(path: &Path, len: u64, required: u64) -> ImportResult {
    match required.saturating_sub(len) {
        0 => Ok(()),
        missing => Err(invalid(path, format!("is truncated: {} are missing", ByteCount(missing)))),
    }
}

/// Validates and returns the data files of a VMDK descriptor.
fn vmdk_extents(descriptor: &Path) -> ImportResult<Vec<PathBuf>> {
    let mut extents = Vec::new();
    let text = read_text(descriptor)?;
    for extent in vmdk::extents(&text).map_err(|error| invalid(descriptor, error))? {
        let path = resolve_reference(descriptor, extent.file)?;
        // Keeps a descriptor from including unrelated files that share its folder.
        if !has_extension(&path, "vmdk") {
            return Err(invalid(descriptor, VmdkError::Extent(extent.file.to_owned())));
        }
        require_len(&path, open(&path)?.1, extent.len_min)?;
        extents.push(path);
    }
    Ok(extents)
}
