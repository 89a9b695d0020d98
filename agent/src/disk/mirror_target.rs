//! Prepares an overlay as the target of a shallow mirror job.
//!
//! libvirt opens such a target without its backing file, so an empty one reads as zeros. QEMU 11.1,
//! unlike 10.0, then skips the clusters that the guest has zeroed or discarded, and the finished copy
//! shows the backing file's data in their place.

use std::io;

use super::DiskLocation;
use super::nbd::{QemuNbd, RANGE_BYTES_MAX};

const PIECE_BYTES: u64 = 64 << 10;

/// Copies the first nonzero piece of the backing file into the empty `overlay` of `size_bytes`. Its
/// content stays the same, but it no longer reads as zeros on its own. If the backing file has only
/// zeros, skipping zero clusters does no harm.
pub(crate) fn prepare(overlay: &DiskLocation, size_bytes: u64) -> io::Result<()> {
    let server = QemuNbd::writable(overlay)?;
    let (client, mut buffer) = (server.connect()?, vec![0; PIECE_BYTES as usize]);
    for window in (0..size_bytes).step_by(RANGE_BYTES_MAX as usize) {
        for extent in client.extents(window..size_bytes.min(window + RANGE_BYTES_MAX))? {
            for offset in extent.clone().step_by(PIECE_BYTES as usize) {
                let piece = &mut buffer[..PIECE_BYTES.min(extent.end - offset) as usize];
                client.read_at(offset, piece)?;
                if piece.iter().any(|byte| *byte != 0) {
                    return client.write_at(offset, piece).and_then(|()| client.flush());
                }
            }
        }
    }
    Ok(())
}
