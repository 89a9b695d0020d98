//! Closes large files off the event loop. Closing an unlinked file blocks until its blocks are
//! freed.

use std::fs::File;
use std::ops::Deref;
use std::thread;

/// A file that is closed on a background thread when dropped.
#[derive(Debug)]
pub(super) struct LargeFile(Option<File>);

impl From<File> for LargeFile {
    fn from(file: File) -> Self {
        Self(Some(file))
    }
}

impl Deref for LargeFile {
    type Target = File;

    fn deref(&self) -> &File {
        self.0.as_ref().expect("the file is open until drop")
    }
}

impl Drop for LargeFile {
    fn drop(&mut self) {
        let file = self.0.take();
        // If spawning the background thread fails, the file is closed on the current thread.
        let _ = thread::Builder::new().name("migration-cache".to_owned()).spawn(move || drop(file));
    }
}
