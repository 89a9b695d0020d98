//! Copies the layers of a VMDK chain from a datastore, the base first.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use ring::digest::{SHA256, digest};
use serde::Deserialize;

use super::client::VsphereClient;
use crate::qemu_img::ConfinedDisk;
use crate::source::{DiskCopy, SourceError, SourceResult, is_zero};
use crate::vmdk::{self, VmdkExtent};
use crate::workspace::decode;

const DESCRIPTOR_BYTES_MAX: u64 = 256 << 10;
const REQUEST_BYTES: u64 = 16 << 20;
/// How much of a base is copied between two records of the progress.
const COMMIT_BYTES: u64 = 128 << 20;
/// The unit in which zeros are left out.
const BLOCK_BYTES: usize = 64 << 10;
/// The progress of a layer that is complete.
const COMPLETE: u64 = u64::MAX;

/// One disk of a chain.
struct DiskLayer<'a> {
    client: &'a VsphereClient,
    datacenter: &'a str,
    /// The descriptor's name on its datastore.
    file: &'a str,
    descriptor: String,
}

/// An entry in the output of `qemu-img map`, in bytes.
#[derive(Deserialize)]
struct LayerRange {
    start: u64,
    length: u64,
    present: bool,
    zero: bool,
    offset: Option<u64>,
}

/// Makes the copy hold the content of the last of the descriptor files in `chain`.
pub(super) fn copy_chain(
    client: &VsphereClient,
    datacenter: &str,
    chain: &[String],
    copy: &mut DiskCopy<'_>,
) -> SourceResult {
    let layers = chain.iter().map(|file| DiskLayer::read(client, datacenter, file));
    let layers = layers.collect::<SourceResult<Vec<_>>>()?;
    let ids = Vec::from_iter(layers.iter().map(DiskLayer::id));
    if !ids.starts_with(&copy.progress.layers) {
        return Err(SourceError::Outdated);
    }
    let first = copy.progress.layers.len().saturating_sub(1);
    for (index, (layer, id)) in layers.iter().zip(ids).enumerate().skip(first) {
        if copy.progress.layers.len() == index {
            copy.progress.layers.push(id.clone());
            copy.progress.offset = 0;
            // After a crash, the copy must not hold data of a layer that its record lacks.
            copy.target.commit(copy.progress)?;
        }
        if copy.progress.offset == COMPLETE {
            continue;
        }
        layer.copy(index == 0, copy)?;
        if DiskLayer::read(client, datacenter, layer.file)?.id() != id {
            return Err(SourceError::Outdated);
        }
        copy.progress.offset = COMPLETE;
        copy.target.commit(copy.progress)?;
    }
    Ok(())
}

impl<'a> DiskLayer<'a> {
    fn read(client: &'a VsphereClient, datacenter: &'a str, file: &'a str) -> SourceResult<Self> {
        let (bytes, len) = client.read(datacenter, file, 0..DESCRIPTOR_BYTES_MAX)?;
        let layer = Self { client, datacenter, file, descriptor: decode(&bytes) };
        match vmdk::setting(&layer.descriptor, "CID") {
            Some(_) if len <= DESCRIPTOR_BYTES_MAX => Ok(layer),
            _ => Err(layer.invalid("is not the descriptor of a disk")),
        }
    }

    /// Identifies the layer's content. A disk gets a new content id whenever it is opened and written.
    fn id(&self) -> String {
        let ids = ["CID", "ddb.longContentID"].map(|key| vmdk::setting(&self.descriptor, key));
        let id = digest(&SHA256, format!("{} {ids:?}", self.file).as_bytes());
        id.as_ref().iter().take(16).map(|byte| format!("{byte:02x}")).collect()
    }

    fn invalid(&self, reason: impl std::fmt::Display) -> SourceError {
        SourceError::Refused(format!("{} {reason}", self.file))
    }

    fn fetch(&self, extent: &VmdkExtent<'_>, start: u64, end: u64) -> SourceResult<(Vec<u8>, u64)> {
        if extent.file.contains('/') {
            return Err(self.invalid("has its data outside its folder, such as on vSAN"));
        }
        let folder = self.file.rfind('/').or(self.file.find("] ").map(|at| at + 1)).unwrap_or(0);
        let file = format!("{}{}", &self.file[..=folder], extent.file);
        self.client.read(self.datacenter, &file, start..end.min(start + REQUEST_BYTES))
    }

    fn copy(&self, is_base: bool, copy: &mut DiskCopy<'_>) -> SourceResult {
        let extents = vmdk::extents(&self.descriptor).map_err(|error| self.invalid(error))?;
        if is_base == vmdk::setting(&self.descriptor, "parentFileNameHint").is_some() {
            return Err(self.invalid("has another parent than vSphere reports"));
        }
        // The layers below a disk that has grown are smaller.
        let size = extents.iter().fold(0, |sum: u64, extent| sum.saturating_add(extent.size));
        if size == 0 || size > copy.disk.size.0 {
            return Err(self.invalid(format!("has {size} bytes, unlike its disk")));
        }
        match &extents[..] {
            [extent] if extent.len_min == 0 => self.copy_sparse(extent, copy),
            _ if is_base && extents.iter().all(|it| it.len_min > 0) => {
                self.copy_flat(&extents, copy)
            }
            _ => Err(self.invalid("is split into several sparse files")),
        }
    }

    fn copy_flat(&self, extents: &[VmdkExtent<'_>], copy: &mut DiskCopy<'_>) -> SourceResult {
        let (mut start, mut committed) = (0, copy.progress.offset);
        for extent in extents {
            let (end, skipped) = (start + extent.size, extent.len_min - extent.size);
            while copy.progress.offset < end {
                let offset = copy.progress.offset;
                copy.advance(offset, copy.disk.size.0)?;
                let (data, len) = self.fetch(extent, skipped + offset - start, extent.len_min)?;
                if len < extent.len_min {
                    return Err(self.invalid("is truncated"));
                }
                let blocks = (offset..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
                for (at, block) in blocks.filter(|(_, block)| !is_zero(block)) {
                    copy.target.write_at(at, block)?;
                }
                copy.progress.offset += data.len() as u64;
                if copy.progress.offset - committed >= COMMIT_BYTES {
                    copy.target.commit(copy.progress)?;
                    committed = copy.progress.offset;
                }
            }
            start = end;
        }
        Ok(())
    }

    /// Downloads a delta disk, and applies the ranges that QEMU finds in it.
    fn copy_sparse(&self, extent: &VmdkExtent<'_>, copy: &mut DiskCopy<'_>) -> SourceResult {
        let path = copy.work_dir.join(format!("{}-data.vmdk", self.id()));
        let mut file =
            File::options().read(true).append(true).create(true).mode(0o600).open(&path)?;
        // After a power cut, only the recorded part of the file is certain to hold its data.
        if file.metadata()?.len() < copy.progress.offset {
            copy.progress.offset = 0;
        }
        file.set_len(copy.progress.offset)?;
        loop {
            // Asking for the last byte again makes a complete download no invalid range.
            let (offset, overlap) = (copy.progress.offset, copy.progress.offset.min(1));
            let (data, len) = self.fetch(extent, offset - overlap, u64::MAX)?;
            if len > extent.size.saturating_mul(2).saturating_add(1 << 30) {
                return Err(self.invalid("is much larger than its disk"));
            }
            copy.target.check_work_space()?;
            file.write_all(data.get(overlap as usize..).unwrap_or_default())?;
            file.sync_data()?;
            copy.progress.offset = file.metadata()?.len();
            copy.target.commit(copy.progress)?;
            copy.advance(copy.progress.offset, len)?;
            if copy.progress.offset >= len {
                break;
            }
        }
        let mut buffer = Vec::new();
        for range in self.map(extent, &path)?.iter().filter(|range| range.present) {
            let end = range.start.saturating_add(range.length).min(extent.size);
            let Some(offset) = range.offset else {
                range.zero.then_some(()).ok_or_else(|| self.invalid("is compressed"))?;
                copy.target.zero(range.start..end)?;
                continue;
            };
            for at in (range.start..end).step_by(REQUEST_BYTES as usize) {
                copy.advance(1, 1)?;
                buffer.resize(REQUEST_BYTES.min(end - at) as usize, 0);
                match file.read_exact_at(&mut buffer, offset.saturating_add(at - range.start)) {
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                        return Err(self.invalid("is truncated"));
                    }
                    read => read.and_then(|()| copy.target.write_at(at, &buffer))?,
                }
            }
        }
        Ok(fs::remove_file(path)?)
    }

    /// Lists the ranges of the downloaded `extent` at `path`, without those of its parents.
    fn map(&self, extent: &VmdkExtent<'_>, path: &Path) -> SourceResult<Vec<LayerRange>> {
        let create_type = match extent.kind {
            "VMFSSPARSE" => "vmfsSparse",
            "SESPARSE" => "seSparse",
            _ => "twoGbMaxExtentSparse",
        };
        let (sectors, kind, name) = (extent.size / 512, extent.kind, crate::error::file_name(path));
        let descriptor = path.with_file_name("layer.vmdk");
        let header = "# Disk DescriptorFile\nversion=1\nCID=fffffffe\nparentCID=ffffffff";
        let text =
            format!("{header}\ncreateType=\"{create_type}\"\nRW {sectors} {kind} \"{name}\"\n");
        fs::write(&descriptor, text)?;
        let mut disk = ConfinedDisk::new(&descriptor, "vmdk");
        disk.extents.push(path.to_owned());
        disk.inspect("map").map_err(|error| self.invalid(format!("is unusable: {error}")))
    }
}
