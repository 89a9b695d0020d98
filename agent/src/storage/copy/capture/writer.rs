//! Writes a captured disk to another disk.

use std::io;
use std::ops::Range;

use novacron_repository::DiskSource as _;

use super::reader::CapturedDisk;
use super::session::check_reserve;
use crate::disk::DiskLocation;
use crate::disk::nbd::{QemuNbd, RANGE_BYTES_MAX};
use crate::disk::progress::CopyObserver;

const BUFFER_BYTES: u64 = 1 << 20;

impl CapturedDisk {
    /// Writes the changed clusters, or all if those are unknown, to the empty disk `to`. If that is an
    /// overlay or a patch, in which an unallocated cluster means no change, `is_layer` must be set.
    pub(crate) fn write_to(
        &self,
        to: &DiskLocation,
        is_layer: bool,
        observer: &dyn CopyObserver,
    ) -> io::Result<()> {
        let server = QemuNbd::writable(to)?;
        let (target, mut buffer) = (server.connect()?, vec![0; BUFFER_BYTES as usize]);
        let zeros = buffer.clone();
        for window in split(0..self.size(), RANGE_BYTES_MAX) {
            for changed in self.changed(window.clone())?.unwrap_or_else(|| Vec::from([window])) {
                if is_layer {
                    target.zero(changed.clone())?;
                }
                let extents = self.allocated(changed)?.into_iter();
                for part in extents.flat_map(|extent| split(extent, BUFFER_BYTES)) {
                    if observer.should_abort() {
                        return Err(io::Error::other("the copy was cancelled"));
                    }
                    to.file().map_or(Ok(()), check_reserve)?;
                    let data = &mut buffer[..(part.end - part.start) as usize];
                    self.read_at(part.start, data)?;
                    // A block device claims to have data everywhere. Its zeros would fill the copy.
                    if *data != zeros[..data.len()] {
                        target.write_at(part.start, data)?;
                    }
                    observer.report(part.end as f64 / self.size() as f64);
                }
            }
        }
        target.flush()
    }
}

fn split(range: Range<u64>, part_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(part_bytes as usize).map(move |start| start..end.min(start + part_bytes))
}
