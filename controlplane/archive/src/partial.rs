//! Removes temporary files left behind by interrupted backups.

use std::fs;
use std::path::Path;

/// Length of the random part of an `AtomicFile`'s temporary name.
const RANDOM_CHARS: usize = 6;

/// Deletes temporary files that interrupted backups left in `directory`. These files are named
/// `<target>.<random>.partial`. A file is deleted only if `is_target` accepts its `<target>` part.
///
/// Errors are ignored, so that a failed cleanup does not prevent a new backup. If a concurrent
/// backup is still writing one of the files, that backup will fail.
pub fn remove_partial_files(directory: &Path, is_target: impl Fn(&str) -> bool) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let parts = name.to_str().and_then(|name| name.strip_suffix(".partial")?.rsplit_once('.'));
        if parts.is_some_and(|(target, random)| random.len() == RANDOM_CHARS && is_target(target)) {
            let _ = fs::remove_file(entry.path());
        }
    }
}
