//! The lease file, which records when the host's lease expires and which VMs depend on it.
//!
//! The agent writes the file. The fencer, a separate process, reads it and kills those VMs if the
//! lease runs out. The agent writes each change before acting on it, so the file is valid even if
//! the agent dies.
//!
//! A busy disk can stall a write for longer than a lease lasts. The renewals therefore go to a second
//! file in the service's runtime directory, which is in memory.
//!
//! Times are measured from host boot, and a reboot invalidates the lease.

use std::fs;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};
pub use novacron_agent_core::site::HeldLease;
use novacron_protocol::VmId;
use novacron_protocol::encoding::record::{self, RecordError};
use rustix::fs::{Mode, OFlags};

use crate::journal::ballast::{self, Ballast};
use crate::{files, journal};

/// The lease file in the agent's data directory.
#[derive(Debug, Clone)]
pub struct LeaseFile {
    path: PathBuf,
    /// The file to which this process writes renewals, if it is not `path`.
    renewals: Option<PathBuf>,
    boot: String,
    ballast: Ballast,
}

/// The lease of a host, and the VMs that may run only while it lasts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct FencedVms {
    pub held: HeldLease,
    pub protected: Vec<VmId>,
}

/// Content of the lease file.
#[derive(Debug, Encode, Decode)]
struct StoredLease {
    /// Kernel boot id that the times are relative to.
    boot: String,
    vms: FencedVms,
    /// The file whose lease replaces that of `vms`.
    renewals: Option<PathBuf>,
}

const FILE: &str = "lease.bin";
const FORMAT: u16 = 2;
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

impl LeaseFile {
    /// Returns a handle to the lease file in `data_dir`.
    ///
    /// # Errors
    /// If the kernel's boot id cannot be read.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let boot = fs::read_to_string(BOOT_ID)?.trim().to_owned();
        let ballast = Ballast::of(&data_dir.join(journal::DIR));
        Ok(Self { path: data_dir.join(FILE), renewals: None, boot, ballast })
    }

    /// Makes [`Self::renew`] write to the file `renewals`. Call [`Self::write`] first.
    #[must_use]
    pub fn with_renewals_in(self, renewals: Option<PathBuf>) -> Self {
        Self { renewals, ..self }
    }

    /// Reads the lease file. A lease obtained before the host's last reboot is treated as expired.
    /// Returns an empty record if the file is missing.
    ///
    /// # Errors
    /// If the file is unreadable or has a newer format.
    pub fn read(&self) -> io::Result<FencedVms> {
        let Some(StoredLease { boot, mut vms, renewals }) = read(&self.path)? else {
            return Ok(FencedVms::default());
        };
        if boot != self.boot {
            vms.held = HeldLease::default();
        } else if let Some(renewals) = renewals {
            vms.held = read(&renewals)?.unwrap_or_default();
        }
        Ok(vms)
    }

    /// Replaces the lease file. No fsync is needed: a power loss reboots the host, and a reboot
    /// invalidates the lease anyway.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, vms: &FencedVms) -> io::Result<()> {
        if self.renewals.is_some() {
            self.renew(vms)?;
        }
        let (boot, renewals) = (self.boot.clone(), self.renewals.clone());
        let write = || {
            write(
                &self.path,
                &StoredLease { boot: boot.clone(), vms: vms.clone(), renewals: renewals.clone() },
            )
        };
        self.ballast.retry_while_full(ballast::is_full, write)
    }

    /// Like [`Self::write`], if only the lease has changed.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn renew(&self, vms: &FencedVms) -> io::Result<()> {
        match &self.renewals {
            Some(renewals) => write(renewals, &vms.held),
            None => self.write(vms),
        }
    }
}

/// Returns `None` for a file that is missing, or that holds a lease of release 0.2.0. So it does for
/// a corrupt one: a power loss can truncate the file, but the reboot invalidates the lease anyway.
fn read<T: Decode<()>>(path: &Path) -> io::Result<Option<T>> {
    // Updating the access time would make the fencer wait for a stalled disk.
    let (flags, mut bytes) = (OFlags::NOATIME | OFlags::CLOEXEC, Vec::new());
    let opened = rustix::fs::open(path, flags, Mode::empty()).map_err(io::Error::from);
    let Some(file) = files::optional(opened)? else { return Ok(None) };
    fs::File::from(file).read_to_end(&mut bytes)?;
    match record::verify(FORMAT, &bytes) {
        Ok((FORMAT, _)) => Ok(record::decode(FORMAT, &bytes).ok()),
        Err(error @ RecordError::Version { .. }) => Err(io::Error::other(error)),
        _ => Ok(None),
    }
}

fn write(path: &Path, content: &impl Encode) -> io::Result<()> {
    let bytes = record::encode(FORMAT, content).map_err(io::Error::other)?;
    files::replace(path, &bytes, files::Fsync::No)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use novacron_protocol::Millis;
    use novacron_protocol::site::lease::HostLease;

    use super::*;
    use crate::testing::vm_id;

    fn held_from(seconds: u64) -> FencedVms {
        let lease = HostLease::starting_at(Duration::from_secs(seconds), Millis(5_000));
        FencedVms { held: HeldLease { lease, is_confirmed: true }, protected: vec![vm_id(1)] }
    }

    #[test]
    fn reboot_voids_the_lease_but_keeps_vms_protected() {
        let dir = tempfile::tempdir().unwrap();
        let file = LeaseFile::open(dir.path()).unwrap();
        assert_eq!(file.read().unwrap(), FencedVms::default());
        file.write(&held_from(100)).unwrap();
        assert_eq!(file.read().unwrap(), held_from(100));
        let next_boot = LeaseFile { boot: "another".to_owned(), ..file };
        let void = FencedVms { held: HeldLease::default(), ..held_from(100) };
        assert_eq!(next_boot.read().unwrap(), void);
    }

    #[test]
    fn a_renewal_reaches_the_fencer_without_a_write_to_the_data_directory() {
        let (data, memory) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (fencer, renewals) =
            (LeaseFile::open(data.path()).unwrap(), memory.path().join("lease"));
        let agent = fencer.clone().with_renewals_in(Some(renewals.clone()));
        agent.write(&held_from(100)).unwrap();
        let stored = fs::read(data.path().join(FILE)).unwrap();
        agent.renew(&held_from(101)).unwrap();
        assert_eq!(fencer.read().unwrap(), held_from(101));
        assert_eq!(fs::read(data.path().join(FILE)).unwrap(), stored);
        fs::remove_file(renewals).unwrap();
        assert_eq!(fencer.read().unwrap().held, HeldLease::default());
    }
}
