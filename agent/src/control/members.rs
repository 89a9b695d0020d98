//! The addresses of the control-plane members, saved so that a rebooted host can find its cluster.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use novacron_protocol::encoding::record;
use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::wire::agent::ReconnectWindow;
use novacron_protocol::wire::join::MemberAddress;

use crate::files;

/// The file that stores the addresses of the control-plane members.
#[derive(Debug)]
pub struct MembersFile {
    path: PathBuf,
    members: Vec<MemberAddress>,
    /// Saved so that a restarted host of a large fleet opens low-priority sessions from the start.
    window: ReconnectWindow,
}

/// Failure to read or write the member list.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    #[error("cannot decode member list {} ({detail}); join again with a new token", path.display())]
    Damaged { path: PathBuf, detail: String },
    #[error("cannot use {}: {source}", path.display())]
    Io { path: PathBuf, source: io::Error },
}

const FILE: &str = "members.bin";
const FORMAT: u16 = 1;

impl MembersFile {
    /// Returns whether a pre-release build wrote `data_dir`. Checks the format of the member list
    /// file, because every joined host has that file.
    pub fn is_pre_release(data_dir: &Path) -> bool {
        fs::read(data_dir.join(FILE)).is_ok_and(|bytes| record::is_pre_release(&bytes))
    }

    /// Reads the member list in `data_dir`.
    ///
    /// # Errors
    /// If the file is missing or corrupt.
    pub fn open(data_dir: &Path) -> Result<Self, MembersError> {
        let path = data_dir.join(FILE);
        let bytes =
            fs::read(&path).map_err(|source| MembersError::Io { path: path.clone(), source })?;
        let (members, window) = record::decode(FORMAT, &bytes).map_err(|error| {
            MembersError::Damaged { path: path.clone(), detail: error.to_string() }
        })?;
        Ok(Self { path, members, window })
    }

    /// Writes the initial member list to `data_dir`.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn create(data_dir: &Path, members: &[MemberAddress]) -> Result<(), MembersError> {
        let (path, window) = (data_dir.join(FILE), ReconnectWindow::default());
        Self { path, members: Vec::new(), window }.replace(members).map(drop)
    }

    pub fn list(&self) -> &[MemberAddress] {
        &self.members
    }

    /// Saves a new list of control-plane members and returns whether it changed. An empty or
    /// oversized list is ignored, because it could permanently disconnect the agent from the
    /// cluster.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn replace(&mut self, members: &[MemberAddress]) -> Result<bool, MembersError> {
        let plausible = (1..=MEMBERS_MAX).contains(&members.len());
        if !plausible || members == self.members {
            return Ok(false);
        }
        self.save(members.to_vec(), self.window).map(|()| true)
    }

    pub fn window(&self) -> ReconnectWindow {
        self.window
    }

    /// Saves the fleet's reconnection window if it changed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_window(&mut self, window: ReconnectWindow) -> Result<(), MembersError> {
        if window == self.window { Ok(()) } else { self.save(self.members.clone(), window) }
    }

    fn save(
        &mut self,
        members: Vec<MemberAddress>,
        window: ReconnectWindow,
    ) -> Result<(), MembersError> {
        let content = (members, window);
        let bytes = record::encode(FORMAT, &content).map_err(|error| MembersError::Damaged {
            path: self.path.clone(),
            detail: error.to_string(),
        })?;
        files::replace(&self.path, &bytes, files::Fsync::Yes)
            .map_err(|source| MembersError::Io { path: self.path.clone(), source })?;
        (self.members, self.window) = content;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::MemberId;

    fn member(id: u64) -> MemberAddress {
        MemberAddress { id: MemberId(id), cluster: "127.0.0.1:7410".parse().unwrap() }
    }

    #[test]
    fn list_is_persisted_and_empty_list_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(MembersFile::open(dir.path()).is_err());
        MembersFile::create(dir.path(), &[member(1)]).unwrap();
        let mut file = MembersFile::open(dir.path()).unwrap();
        assert!(!file.replace(&[]).unwrap());
        assert!(!file.replace(&[member(1)]).unwrap());
        assert!(file.replace(&[member(1), member(2)]).unwrap());
        file.set_window(ReconnectWindow::for_fleet(500)).unwrap();
        let again = MembersFile::open(dir.path()).unwrap();
        assert_eq!(again.window(), ReconnectWindow::for_fleet(500));
        assert_eq!(again.list(), [member(1), member(2)]);
    }

    #[test]
    fn corrupt_list_error_has_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), b"junk").unwrap();
        let error = MembersFile::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("join again"), "{error}");
    }
}
