//! What a hypervisor does for guests that change their host.
//!
//! A guest arrives paused: the hypervisors never let it run by themselves. So whoever calls these
//! functions decides at which moment which copy may run.

use std::num::NonZeroU8;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

use novacron_agent_core::vm::journey::{Guest, Here};
use novacron_protocol::migration::{MigrationProgress, MigrationSocket};
use novacron_protocol::vm::MacAddress;
use novacron_protocol::{Bitrate, ByteCount, VmId};

use super::{CardLink, DomainDisk, HypervisorError};

/// How long a guest may stand still for the mirrors of its disks to begin, and what is said after that.
pub(crate) const BEGUN_WITHIN: Duration = Duration::from_secs(20);
pub(crate) const NOT_BEGUN: &str = "its QEMU takes too long to begin a copy of its disks, and would miss what the guest \
    writes meanwhile; stop the VM for it, or run it on QEMU 10.0.9, 10.1.5, 10.2.2 or later";

/// A hypervisor that can send guests to another one.
pub trait Migrations: Send + Sync {
    /// Sends a guest with its disks, and waits until that has ended. One that is off is started for it
    /// without executing. After a success the
    /// guest is off here and whole, paused, there, and has stood still for so long; after a failure
    /// [`Self::reclaim`] says what is.
    fn send(&self, vm: VmId, guest: Guest, route: &Route) -> Result<Duration, HypervisorError>;

    /// Where a guest is that is being sent. [`Self::send`] says later that it has left: first the hypervisors take
    /// leave of each other.
    fn whereabouts(&self, vm: VmId) -> Result<Whereabouts, HypervisorError>;

    /// A handle of the process that runs a guest: it can be read from once that has ended.
    fn process(&self, vm: VmId) -> Result<OwnedFd, HypervisorError>;

    /// Whether all of a guest that comes from another host is here, paused, and the hypervisors have nothing more to
    /// settle that could undo it.
    fn has_arrived(&self, vm: VmId) -> Result<bool, HypervisorError>;

    /// Has [`Self::send`] fail, if it is not too late.
    fn abort(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// How long the guest may stand still for its last memory to travel.
    fn allow_downtime(&self, vm: VmId, downtime: Duration) -> Result<(), HypervisorError>;

    /// Has a guest stand still whose disks are about to be mirrored, if what it writes meanwhile could be missed. Gives
    /// how many mirrors it waits for; 0 when it was left alone.
    fn hold_for_mirrors(&self, vm: VmId) -> Result<usize, HypervisorError>;

    /// Lets that guest run on if so many mirrors have begun, and says whether they have. Its memory must not have left.
    fn release_after_mirrors(&self, vm: VmId, mirrors: usize) -> Result<bool, HypervisorError>;

    /// All that the guest has written to its disks on this host.
    fn written(&self, vm: VmId) -> Result<ByteCount, HypervisorError>;

    /// From now on each write to the guest's disks waits until the other host has it too. Not every hypervisor can do that.
    fn write_through(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// `None` when the guest is not being sent.
    fn progress(&self, vm: VmId) -> Result<Option<MigrationProgress>, HypervisorError>;

    /// Begins to measure how fast a guest that is not being sent yet writes to its memory. It runs on meanwhile.
    fn measure_dirty_rate(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// What [`Self::measure_dirty_rate`] has found; `None` before, which takes a second.
    fn dirty_rate(&self, vm: VmId) -> Result<Option<Bitrate>, HypervisorError>;

    /// Ends whatever is left of an earlier [`Self::send`], and lets the guest run on if it is here. One
    /// that was started only for that is off again.
    fn reclaim(&self, vm: VmId, guest: Guest) -> Result<Here, HypervisorError>;

    /// What a card that comes from another host and wishes for `link` is plugged into here. That carries traffic then.
    fn plug(&self, link: &CardLink) -> Result<CardLink, HypervisorError>;

    /// Where this host's hypervisor takes in others.
    fn control_socket(&self) -> PathBuf;
}

/// Where a guest is on its way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    Here,
    /// Here, and it stands still for the last of it to be sent.
    Halted,
    /// Off here and whole, paused, there.
    Left,
}

/// How a guest gets to the other host.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    /// Sockets that lead to the other hypervisor are in here, under [`MigrationSocket::as_str`].
    /// The other host has a directory of the same name, for both hypervisors are told one path.
    pub dir: PathBuf,
    /// Paths here, and what the same is called there.
    pub places: Vec<(String, String)>,
    /// Cards that are plugged into something of that host's choosing there.
    pub cards: Vec<(MacAddress, CardLink)>,
    /// What the VM should have. What is sent is what the guest has, so one that has others is refused.
    pub disks: Vec<DomainDisk>,
    /// Connections that share its memory; `None` where it goes through the one that there always is.
    pub multifd: Option<NonZeroU8>,
}

impl Route {
    pub fn socket(&self, socket: MigrationSocket) -> PathBuf {
        self.dir.join(socket.as_str())
    }
}
