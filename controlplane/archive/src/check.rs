//! Verifies that a backup archive is complete and that its blobs match their digests.

use std::io::{self, Read};

use novacron_protocol::Digest;
use novacron_protocol::encoding::record;

use crate::{Archive, ArchiveEntry, BackupError, BackupManifest};

/// Log2 of the largest zstd window allowed when decompressing image data. The control plane
/// enforces the same limit.
const WINDOW_LOG_MAX: u32 = 23;

/// Reads and verifies a whole archive, calling `on_entry` before each entry.
///
/// # Errors
/// If the archive is incomplete or in a pre-release format, or a blob does not match its digest.
pub fn check(
    input: impl Read,
    mut on_entry: impl FnMut(&BackupManifest, ArchiveEntry),
) -> Result<BackupManifest, BackupError> {
    let mut archive = Archive::open(input)?;
    while let Some(part) = archive.next_part()? {
        on_entry(archive.about(), part);
        if let ArchiveEntry::Blob(digest) = part {
            check_blob(&mut archive, digest)?;
        } else if matches!(part, ArchiveEntry::State | ArchiveEntry::Log) {
            // Reject backups written by pre-release versions of NovaCron. The first byte of the
            // Raft snapshot or the Raft log identifies that old format. Check both, because a young
            // cluster has no snapshot yet.
            let mut magic = Vec::new();
            archive.by_ref().take(1).read_to_end(&mut magic)?;
            if record::is_pre_release(&magic) {
                return Err(BackupError::PreRelease);
            }
        }
    }
    Ok(archive.about().clone())
}

/// Verifies that the decompressed blob matches `digest`.
fn check_blob(blob: &mut impl Read, digest: Digest) -> Result<(), BackupError> {
    let mut content = zstd::Decoder::new(blob)?;
    content.window_log_max(WINDOW_LOG_MAX)?;
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut content, &mut hasher)?;
    if *hasher.finalize().as_bytes() == digest.0 {
        return Ok(());
    }
    Err(BackupError::Malformed(format!("blob {digest} does not match its digest")))
}
