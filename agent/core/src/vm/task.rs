//! Tasks that a VM reconciler issues, and their outcomes.

use std::sync::Arc;

use novacron_protocol::vm::OneShotKind;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, Name};

/// Work for the agent to perform on one VM. Every variant except [`Self::Action`] is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum VmTask {
    /// Fetch the image files and create the VM's directory and disks. Replaces an existing disk
    /// only for a restore or rebuild.
    Prepare(Arc<DesiredVm>),
    /// Define or redefine the libvirt domain.
    Define(Arc<DesiredVm>),
    Start,
    /// Request an ACPI shutdown, without waiting for the guest.
    Shutdown,
    /// Force the domain off and wait until it has stopped.
    Destroy,
    /// Undefine the domain and delete the VM's files, except for retained disks.
    Remove(Arc<DesiredVm>),
    /// Migrate the VM to its destination. The task's outcome is `Done` if the migration completed,
    /// and `Rejected` if it is known to have aborted.
    Migrate(Arc<DesiredVm>),
    /// Confirm to the migration destination that it owns the VM.
    Confirm(Arc<DesiredVm>),
    /// Carry out the current phase of the VM's disk move. The outcomes `Done` and `Rejected` are
    /// final; any other is retried.
    MoveDisk(Arc<DesiredVm>),
    /// Move the root disk that a rebuild has replaced to the trash.
    CommitRebuild(Arc<DesiredVm>),
    /// Resume the paused guest.
    Resume,
    /// Suspend the guest's vCPUs.
    Pause,
    /// Write the guest's memory to disk and stop it. It continues from there if the VM still has this
    /// revision at its next start.
    Save(Generation),
    /// Run a one-time action, such as a reset or snapshot.
    Action(OneShotKind, Arc<DesiredVm>),
}

impl VmTask {
    pub fn as_str(&self) -> &'static str {
        self.into()
    }
}

/// The result of a [`VmTask`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TaskOutcome {
    Done,
    /// The domain was not redefined, because a saved guest continues with the hardware that it had.
    Skipped,
    /// The domain was reverted to a snapshot. The value is the VM's spec revision at the time of
    /// the snapshot.
    Reverted(Generation),
    /// The task failed with an error that a retry is unlikely to fix.
    Rejected(String),
    /// Like `Rejected`, because the VM once had these disks and they no longer exist.
    DisksMissing {
        disks: Vec<Name>,
        reason: String,
    },
    /// A dependency of the task is temporarily unavailable.
    Unavailable(String),
    /// The domain no longer exists.
    NotFound,
    /// The hypervisor did not respond, so the task's result is unknown.
    Unreachable,
    /// The task was cancelled by [`HostAction::Abandon`](crate::HostAction::Abandon).
    Abandoned,
}
