//! A file that is closed in a thread of its own. Whoever closes one that has no name any more waits until its blocks are
//! free, and the thread that carries all sessions has no time for that.

use std::fs::File;
use std::ops::Deref;
use std::thread;

/// See the module.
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
        self.0.as_ref().expect("it is open until it is dropped")
    }
}

impl Drop for LargeFile {
    fn drop(&mut self) {
        let file = self.0.take();
        // Without a thread it is closed here.
        let _ = thread::Builder::new().name("keepsake".to_owned()).spawn(move || drop(file));
    }
}
