//! What a VM should be and what it was last seen to be.

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::image::ImageBoot;
use crate::migration::{Motion, Verdict};
use crate::replica::DesiredReplica;
use crate::{Digest, Generation, HostId, Millis, Name, Timestamp, VmId};

mod cloud_init;
mod device;
mod encoding;
mod guest;
mod policy;
mod port;
mod spec;

pub use cloud_init::CloudInit;
pub use device::{
    CardModel, DataDisk, DiskBus, DiskCache, DiskPlace, Display, Firmware, LocalName,
    LocalNameError, MacAddress, MacAddressError, NetworkCard, serial_of,
};
pub use guest::GuestIdentity;
pub use policy::{HaPolicy, OnDisconnect, OnDisconnectError, OnDrift};
pub use port::Port;
pub use spec::{Effect, SpecError, VmSpec};

/// How a running VM is brought to a halt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum StopMode {
    /// ACPI power button first; force when the guest has not gone after [`STOP_GRACE`].
    Graceful,
    /// At once, as if the cord were pulled.
    Force,
    /// As `Graceful`, with a patience of its own.
    Within(Millis),
}

/// How long a guest may take to answer the power button before it is forced off. Arbitrary: most
/// Linux guests need 2 to 5 s.
pub const STOP_GRACE: Millis = Millis(10_000);

impl StopMode {
    /// How long the guest has to power off by itself.
    pub const fn grace(self) -> Millis {
        match self {
            Self::Graceful => STOP_GRACE,
            Self::Force => Millis::ZERO,
            Self::Within(grace) => grace,
        }
    }
}

/// What a VM should be doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum Target {
    Running,
    Stopped,
    /// Gone, with its domain and disks.
    Absent,
    /// In memory, and not executing. One that is off stays off.
    Paused,
}

/// What an agent saw a VM do, in lifecycle order.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum VmState {
    /// Nothing of it is on the host.
    Absent,
    /// Its image is being fetched or its disk and domain made.
    Preparing,
    Stopped,
    Running,
    Paused,
    /// Asked to stop and not gone yet.
    Stopping,
    /// The last step towards its target was refused; the reason says why. Tried again slowly.
    Failed,
}

impl VmState {
    pub const ALL: [Self; 7] = [
        Self::Absent,
        Self::Preparing,
        Self::Stopped,
        Self::Running,
        Self::Paused,
        Self::Stopping,
        Self::Failed,
    ];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Absent => "absent",
            Self::Preparing => "preparing",
            Self::Stopped => "stopped",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopping => "stopping",
            Self::Failed => "failed",
        }
    }
}

impl fmt::Display for VmState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Target {
    pub const ALL: [Self; 4] = [Self::Running, Self::Stopped, Self::Absent, Self::Paused];

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Stopped => "stopped",
            Self::Absent => "absent",
            Self::Paused => "paused",
        }
    }

    /// Whether a VM seen in `state` is what it should be.
    pub fn is_met_by(self, state: VmState) -> bool {
        matches!(
            (self, state),
            (Self::Running, VmState::Running)
                | (Self::Stopped, VmState::Stopped)
                | (Self::Absent, VmState::Absent)
                | (Self::Paused, VmState::Paused)
        )
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Something that is done to a VM once, and not what it should be from then on.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Errand {
    /// Grows by one with each. The agent does the one whose number is above what it has begun, and
    /// keeps that number first: an errand is never done twice, whatever dies in between.
    pub number: u32,
    pub task: ErrandTask,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ErrandTask {
    /// Let a paused guest go on, whoever paused it.
    Resume,
    /// Press the reset button.
    Reset,
    TakeSnapshot(Name),
    /// Make disks, and memory where it was kept, what they were.
    Revert(Name),
    DeleteSnapshot(Name),
    /// Give the guest that runs what its spec has by now. `whole` when that is all in which they differ.
    Adjust {
        whole: bool,
    },
}

/// One VM of a host's desired set.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct DesiredVm {
    pub id: VmId,
    pub name: Name,
    /// Generation of the host's set at which this entry last changed. What the agent reports of
    /// the VM names the revision it acted on, so that an old failure is not taken for a new one.
    pub revision: Generation,
    pub target: Target,
    pub stop_mode: StopMode,
    /// Grows by one with each restart asked for; the agent restarts when it is above what it did.
    pub restarts: u32,
    pub spec: VmSpec,
    pub boot: ImageBoot,
    /// What is in its CD drive.
    pub iso: Option<ImageBoot>,
    pub motion: Motion,
    /// What was last asked for once.
    pub errand: Option<Errand>,
    /// What its disks begin as, until they are there.
    pub origin: DiskOrigin,
    /// What stays when it is removed here.
    pub keeps: Keeps,
}

/// What the disks of a VM begin as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum DiskOrigin {
    /// As its image has them, or empty.
    #[default]
    Image,
    /// Copies of those of this VM, which is on the same host.
    Vm(VmId),
    /// The replica of the VM that this host keeps. Nothing else ever takes its place.
    Replica,
}

/// Which disks of a VM stay on its host as volumes when the VM is removed there.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Keeps {
    /// None that its spec names: those are old copies. Others were detached.
    #[default]
    Nothing,
    /// Those that were volumes before, and those that were detached.
    Volumes,
    All,
}

/// Everything one host should have. Always the whole set; an id that is missing is not ours to
/// touch, removal is asked for with [`Target::Absent`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredSet {
    pub generation: Generation,
    /// No VM needs a lease at the moment: there is work on the network, and none is moved meanwhile.
    pub disarmed: bool,
    /// Sorted by id.
    pub vms: Vec<DesiredVm>,
    /// Copies of disks that go from here to other hosts, and that are kept here for others; sorted by VM. One that
    /// is not named, and that no VM begins from, is to be removed.
    pub replicas: Vec<DesiredReplica>,
}

impl DesiredSet {
    /// What is signed, so that a set is good for one host, and also without a session: the host's id
    /// and a digest of the whole.
    pub fn sealed_text(&self, host: HostId) -> Result<Vec<u8>, CodecError> {
        let digest = Digest::of(&codec::encode(self)?);
        Ok(format!("NovaCron desired set of host {host}: {digest}").into_bytes())
    }
}

/// One VM as its agent saw it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ObservedVm {
    pub id: VmId,
    /// The [`DesiredVm::revision`] that `state` is the answer to.
    pub revision: Generation,
    pub state: VmState,
    /// [`DesiredVm::restarts`] as far as they were done, or superseded by a pause.
    pub restarts: u32,
    /// Why it is `Failed` or still `Preparing`, or what somebody else has changed of it; may be empty. At most `TEXT_LEN_MAX` bytes.
    pub reason: String,
    /// What became of the migration that [`DesiredVm::motion`] tells this host of, once that is
    /// certain.
    pub verdict: Option<Verdict>,
    /// [`Errand::number`] as far as errands have ended.
    pub errands: u32,
    /// Why the last errand was not done; empty when it was. At most `TEXT_LEN_MAX` bytes.
    pub errand_failure: String,
    /// The revision that its domain was last made from: later changes of the spec have not reached
    /// the guest.
    pub defined: Generation,
    /// States of it are kept in its disks: no hypervisor sends such a VM to another host.
    pub has_snapshots: bool,
}

impl ObservedVm {
    /// A VM in `state`, of which nothing else is to be said.
    pub fn new(id: VmId, revision: Generation, state: VmState) -> Self {
        Self {
            id,
            revision,
            state,
            restarts: 0,
            reason: String::new(),
            errands: 0,
            errand_failure: String::new(),
            defined: revision,
            verdict: None,
            has_snapshots: false,
        }
    }
}

/// A state of a VM's disks that was kept, and of its memory if it ran.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Snapshot {
    /// As the hypervisor knows it; one of ours is a [`Name`].
    pub name: String,
    pub taken_at: Timestamp,
    /// What the VM did, in the hypervisor's word.
    pub state: String,
}

/// What somebody on the host asked of a VM, when no member could be asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct LocalOrder {
    pub target: Target,
    pub stop_mode: StopMode,
    /// Of the VM's entry that it overrules. A newer one overrules it.
    pub revision: Generation,
}
