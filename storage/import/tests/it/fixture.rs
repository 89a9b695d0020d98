//! A folder with a sample disk.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use novacron_import::Workspace;
use tempfile::TempDir;

pub(crate) struct Folder(TempDir);

impl Folder {
    /// Creates `disk.raw`, which has a boot signature and data in its first and last sectors.
    pub(crate) fn new() -> Self {
        let folder = Self(tempfile::tempdir().unwrap());
        let mut disk = vec![0; 1 << 20];
        disk[510..512].copy_from_slice(&[0x55, 0xaa]);
        disk[(1 << 20) - 4..].copy_from_slice(b"tail");
        fs::write(folder.path("disk.raw"), disk).unwrap();
        folder
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub(crate) fn sh(&self, script: &str) {
        let output =
            Command::new("sh").args(["-ec", script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    pub(crate) fn workspace(&self) -> Workspace<'static> {
        Workspace::new(self.path("cache"), &|_, _| {})
    }

    pub(crate) fn assert_no_leftovers(&self) {
        assert_eq!(fs::read_dir(self.path("cache")).map_or(0, Iterator::count), 0);
    }
}
