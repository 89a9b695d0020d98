//! Reads and controls the VMs on another hypervisor's server.
//!
//! A disk is copied in passes. Those that run beside the guest bring most of the data, and the final one
//! makes the copy equal to the disk of the stopped guest. Every pass resumes after an interruption.

mod describe;
mod ssh;
mod vsphere;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use novacron_protocol::import::source::{
    SourceAccess, SourceKind, SourcePage, SourceVm, SourceVmDisk,
};
use serde::{Deserialize, Serialize};

pub use self::ssh::{DomainReader, LibvirtDomain};

/// Why a request to a source has failed.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    Refused(String),
    #[error("the disk has changed on the source, so its copy starts again")]
    Outdated,
    #[error("the copy was interrupted")]
    Interrupted,
    #[error("cannot write the copy: {0}")]
    Local(#[from] io::Error),
}

/// Result of a request to a source.
pub type SourceResult<T = ()> = Result<T, SourceError>;

/// A server with VMs. All methods block, and take the source's id of a VM.
pub trait Source: Send {
    /// Describes one page of the VMs whose name or id is `wanted`, or of all.
    fn list(&self, wanted: &[String], offset: usize) -> SourceResult<SourcePage>;

    /// Asks the guest to shut down. Returns whether it has within `timeout`.
    fn shut_down(&self, vm: &str, timeout: Duration) -> SourceResult<bool>;

    fn power_off(&self, vm: &str) -> SourceResult;

    /// Starts the guest, unless it is running.
    fn start(&self, vm: &str) -> SourceResult;

    /// Keeps the guest from starting with its host.
    fn disable_autostart(&self, vm: &str) -> SourceResult;

    /// Makes the present content of a running guest's disks readable, if that needs a snapshot. The
    /// snapshot's name is `prefix` and `number`. Idempotent.
    fn checkpoint(&self, _vm: &str, _prefix: &str, _number: u32) -> SourceResult {
        Ok(())
    }

    /// Removes the snapshots whose names start with `prefix`, and keeps the current data.
    fn remove_checkpoints(&self, _vm: &str, _prefix: &str) -> SourceResult {
        Ok(())
    }

    /// Runs one pass over a disk.
    fn copy(&self, vm: &str, copy: &mut DiskCopy<'_>) -> SourceResult;

    /// Reads those parts of the firmware's state that can be kept.
    fn firmware(&self, _vm: &str) -> SourceResult<SourceFirmware> {
        Ok(SourceFirmware::default())
    }
}

/// The state of a guest's firmware. It has no `Debug`, because it holds the guest's keys.
#[derive(Default)]
#[allow(missing_debug_implementations, reason = "see above")]
pub struct SourceFirmware {
    /// The variable store of OVMF's 4 MiB build.
    pub nvram: Option<Vec<u8>>,
    /// swtpm's permanent state.
    pub tpm: Option<Vec<u8>>,
}

/// The copy of a disk, which starts as zeros. Offsets are in bytes.
pub trait TargetDisk {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    fn zero(&self, range: Range<u64>) -> io::Result<()>;
    /// Lists, in order, the parts of `range` that may hold other bytes than zeros.
    fn data_extents(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>>;
    /// Makes all writes durable, and then `progress`.
    fn commit(&self, progress: &CopyProgress) -> io::Result<()>;
    /// Fails if the directory for downloads is nearly full.
    fn check_work_space(&self) -> io::Result<()>;
    /// Receives the share of the pass that is done, from 0 to 1. Returns whether to go on.
    fn advance(&self, fraction: f64) -> bool;
}

/// One pass over a disk.
#[allow(missing_debug_implementations, reason = "the target has none")]
pub struct DiskCopy<'a> {
    pub disk: &'a SourceVmDisk,
    pub target: &'a dyn TargetDisk,
    pub progress: &'a mut CopyProgress,
    /// Whether the guest is off.
    pub is_final: bool,
    /// A private directory for this disk's downloads, which outlives an interruption.
    pub work_dir: &'a Path,
}

/// What the copy of a disk holds. The default describes one that has nothing yet.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The ids of the layers of a snapshot chain that have been begun, from the base.
    layers: Vec<String>,
    /// How many bytes of the last layer's range have been copied.
    offset: u64,
    /// The digest of each block. After a restart, they are computed from the copy again.
    #[serde(skip)]
    digests: Vec<u8>,
    /// The block at which an interrupted pass beside the guest resumes.
    #[serde(skip)]
    next_block: u64,
}

impl DiskCopy<'_> {
    /// Reports that `done` of `total` parts are copied. Fails if the pass must stop.
    fn advance(&self, done: u64, total: u64) -> SourceResult {
        let goes_on = self.target.advance(done as f64 / total.max(1) as f64);
        if goes_on { Ok(()) } else { Err(SourceError::Interrupted) }
    }
}

/// Prepares the use of a source, without connecting yet. Keys are written below `secrets_dir`.
///
/// # Errors
/// If the settings are invalid or lack the secret.
pub fn open(
    access: &SourceAccess,
    secrets_dir: &Path,
    read_domain: DomainReader,
) -> SourceResult<Box<dyn Source>> {
    let (SourceAccess { name, spec, .. }, secret) = (access, access.secret.as_ref());
    let missing =
        || SourceError::Unavailable(format!("the secret of source {name} has not arrived"));
    let secret = &secret.ok_or_else(missing)?.0;
    let invalid = || SourceError::Refused(format!("source {name} has an invalid address"));
    let address = spec.endpoint().ok_or_else(invalid)?;
    Ok(match spec.kind {
        SourceKind::Vsphere => Box::new(vsphere::VsphereSource::new(spec, &address, secret)?),
        SourceKind::Libvirt | SourceKind::Proxmox => {
            Box::new(ssh::SshSource::new(spec, address, secret, secrets_dir, read_domain)?)
        }
    })
}

/// Describes the VM with the id `vm`.
///
/// # Errors
/// If the source has no such VM, or cannot be asked.
pub fn find(source: &dyn Source, vm: &str) -> SourceResult<SourceVm> {
    let found = source.list(&[vm.to_owned()], 0)?.vms.into_iter().find(|it| it.id == vm);
    found.ok_or_else(|| SourceError::Refused(format!("the source no longer has the VM {vm}")))
}

fn is_zero(block: &[u8]) -> bool {
    // Comparing slices is a `memcmp`, also in a debug build.
    block.first().is_none_or(|first| *first == 0 && block[1..] == block[..block.len() - 1])
}
