//! The spec of a VM, its states, and the actions on it.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::{Display, IntoStaticStr, VariantArray};

use crate::storage::trash::TrashUse;
use crate::{Generation, Millis, Name, ObjectId, Timestamp, VmId};

mod address;
mod cloud_init;
mod console;
mod device;
mod guest;
pub mod guest_access;
mod health;
mod pin;
mod platform;
mod policy;
pub mod rebuild;
mod spec;
pub mod unmanaged;

pub use cloud_init::CloudInit;
pub use console::ConsoleKind;
pub use device::{
    CdDrive, DataDisk, DiskBus, DiskOptions, DisplayKind, Firmware, IoLimits, Nic, NicModel,
    serial_of,
};
pub use guest::GuestIdentity;
pub use health::{GuestHealth, HealthCheck};
pub use pin::{CPU_MODES, CpuFeatures, HardwareVersion, PlatformPin};
pub use platform::{
    BiosUuid, BootDevice, Chipset, ClockOffset, CpuTopology, OsProfile, Platform, ScsiController,
    VideoModel,
};
pub use policy::{
    HaPolicy, OnDisconnect, OnDisconnectError, OnDrift, OnHostShutdown, RecoveryPointObjective,
    StopTimeout,
};
pub use spec::{ChangeEffect, MEMORY_BLOCK, VmSpec};

/// How to stop a running VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum StopMode {
    /// Requests an ACPI shutdown, and forces the VM off after [`VmSpec::stop_timeout`].
    Graceful,
    /// Forces the VM off immediately.
    Force,
    /// Requests an ACPI shutdown, and forces the VM off after the given grace period.
    Within(Millis),
}

impl StopMode {
    /// How long the guest has to power off by itself, given its VM's `timeout`.
    pub const fn grace(self, timeout: StopTimeout) -> Millis {
        match self {
            Self::Graceful => timeout.0,
            Self::Force => Millis::ZERO,
            Self::Within(grace) => grace,
        }
    }
}

/// The desired power state of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, Display, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum TargetState {
    Running,
    Stopped,
    /// The VM is to be deleted, together with its libvirt domain and disks.
    Absent,
    /// The guest is suspended in memory. A VM that is stopped remains stopped.
    Paused,
}

/// The state of a VM as observed by its agent, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode, Serialize)]
#[serde(rename_all = "kebab-case")]
#[derive(Deserialize, utoipa::ToSchema, Display, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum VmState {
    /// The host has no domain or files of the VM.
    Absent,
    /// The agent is fetching the image or creating the disks and domain.
    Preparing,
    Stopped,
    Running,
    Paused,
    /// A shutdown was requested, and the guest is still running.
    Stopping,
    /// The last step towards the target state failed. The agent retries with backoff.
    Failed,
}

impl VmState {
    pub const ALL: [Self; Self::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("same length");

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

impl TargetState {
    pub const ALL: [Self; 4] = [Self::Running, Self::Stopped, Self::Absent, Self::Paused];

    pub fn as_str(self) -> &'static str {
        self.into()
    }

    /// Returns whether a VM in the observed `state` has reached this target state.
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

/// An action, such as a reset or snapshot, that runs at most once on a VM.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct OneShotAction {
    /// Sequence number of the action. The agent journals it before running the action, so a crash
    /// never causes a repeat.
    pub number: u32,
    pub kind: OneShotKind,
}

/// The operation that a [`OneShotAction`] performs.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum OneShotKind {
    /// Resumes a paused guest, regardless of how it was paused.
    Resume,
    /// Resets the guest without a shutdown.
    Reset,
    TakeSnapshot(Name),
    /// Reverts the disks, and the memory if it was saved, to a snapshot.
    Revert(Name),
    DeleteSnapshot(Name),
    /// Applies to the running guest the spec changes that need no restart.
    LiveUpdate {
        /// `false` if the spec also has changes that take effect only when the VM restarts.
        complete: bool,
    },
}

/// Source of the initial content of a VM's disks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum DiskOrigin {
    /// The root disk starts with the content of the VM's boot image. Data disks start empty.
    #[default]
    Image,
    /// The disks are cloned from another VM on the same host.
    Vm(VmId),
    /// The disks are created from the VM's disk replica on this host, after a failover. If the
    /// replica is missing, the agent does not fall back to the boot image, which lacks the VM's
    /// data.
    Replica,
    /// The disks come from [`DesiredVm::restore`], and replace any that exist.
    Backup,
    /// Like `Image`, but a user has given up the data of the VM's missing disks, so they are
    /// created again.
    Recreated,
    /// The disks, firmware state and snapshots come from this trash entry.
    Trash(ObjectId, TrashUse),
    /// The disks come from a VM on another hypervisor.
    Import,
}

/// Selects the disks that a host keeps when a VM is removed from it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum DiskRetention {
    /// The host deletes all disks that are attached to the VM. It keeps disks that were detached
    /// earlier. Used when another host has an up-to-date copy of the disks, such as after a
    /// migration.
    #[default]
    DetachedOnly,
    /// When the VM is removed, the host keeps the disks that were attached from existing volumes,
    /// and the disks that were detached earlier. It deletes the VM's other disks.
    Volumes,
    /// The host keeps all disks and the firmware state. The disks of a VM that a user has deleted
    /// become volumes. Otherwise, as after a failover, all of it stays together in the trash.
    All,
}

/// A snapshot of a VM's disks and, if the VM was running, its memory.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct VmSnapshot {
    /// Snapshot name in libvirt. It is a valid [`Name`] if NovaCron created the snapshot.
    pub name: String,
    pub taken_at: Timestamp,
    /// The libvirt domain state at the time of the snapshot.
    pub state: String,
}

/// A target state set by an operator on the host, for use while the control plane is unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct LocalOverride {
    pub target: TargetState,
    pub stop_mode: StopMode,
    /// The VM's [`DesiredVm::revision`] when the operator set this override. The override ends when
    /// the control plane sends a newer revision.
    pub revision: Generation,
}

/// One-word summary of a VM's status, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum VmStatus {
    /// Waiting for a suitable host.
    Pending,
    /// Assigned to a host that has not started preparing the VM.
    Placed,
    Preparing,
    Stopped,
    Running,
    Paused,
    Stopping,
    /// The agent's last action on the VM failed; `observed.reason` has the error.
    Failed,
    Deleting,
    /// The VM's host is unreachable.
    Unknown,
}

impl VmStatus {
    pub const ALL: [Self; 10] = [
        Self::Pending,
        Self::Placed,
        Self::Preparing,
        Self::Stopped,
        Self::Running,
        Self::Paused,
        Self::Stopping,
        Self::Failed,
        Self::Deleting,
        Self::Unknown,
    ];
}
