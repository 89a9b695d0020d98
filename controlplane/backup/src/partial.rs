//! Removes temporary files left behind by interrupted backups.

use std::fs;
use std::path::Path;

/// Length of the random part of an `AtomicFile`'s temporary name.
const RANDOM_CHARS: usize = 6;

/// Deletes the temporary files `<target>.<random>.partial` in `directory` for which
/// `is_target(target)` is true.
///
/// Errors are ignored, because a leftover file must not prevent a backup. If another backup is
/// still writing a deleted file, that backup fails at its final rename.
pub fn remove_partial_files(directory: &Path, is_target: impl Fn(&str) -> bool) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.strip_suffix(".partial")?.rsplit_once('.'));
        if parts.is_some_and(|(target, random)| random.len() == RANDOM_CHARS && is_target(target)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
