//! Whether an archive is whole, and its images are what they are called.

use std::io::{self, Read};

use novacron_protocol::Digest;

use crate::{About, Archive, BackupError, Part};

/// Largest zstd window of a blob, as a power of two: what members take when they store one.
const WINDOW_LOG_MAX: u32 = 23;

/// Reads all of an archive. `advance` hears of each part before it is read.
pub fn check(
    input: impl Read,
    mut advance: impl FnMut(&About, Part),
) -> Result<About, BackupError> {
    let mut archive = Archive::open(input)?;
    while let Some(part) = archive.next_part()? {
        advance(archive.about(), part);
        if let Part::Blob(digest) = part {
            check_blob(&mut archive, digest)?;
        }
    }
    Ok(archive.about().clone())
}

/// Reads a blob whose content must have this digest.
fn check_blob(blob: &mut impl Read, digest: Digest) -> Result<(), BackupError> {
    let mut content = zstd::Decoder::new(blob)?;
    content.window_log_max(WINDOW_LOG_MAX)?;
    let mut hasher = blake3::Hasher::new();
    io::copy(&mut content, &mut hasher)?;
    if *hasher.finalize().as_bytes() == digest.0 {
        return Ok(());
    }
    Err(BackupError::Malformed(format!("blob {digest} has another content than its name says")))
}
