//! The table of which requests a busy VM allows.

use strum::{Display, EnumIter};

/// Work that restricts the requests for a VM. A VM can have several activities at once. The most
/// specific come first. `Display` gives the name in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumIter, strum::EnumMessage)]
#[strum(serialize_all = "kebab-case")]
pub enum VmActivity {
    /// The VM's site is in recovery mode, so the report of a host may yet replace the VM's record.
    SiteRecovering,
    /// A peer cluster is asked to prepare for the VM.
    OfferedToPeer,
    /// The VM is being sent to a peer cluster, and has not been reported as handed over.
    MigratingToPeer,
    /// The VM was handed over to a peer cluster, or is arriving from one.
    ChangingCluster,
    /// The VM is being sent to another host.
    Migrating,
    /// Disks are moving to another pool.
    MovingDisks,
    /// A migration is past its switchover, or a migration or disk move is being aborted.
    EndingMigration,
    /// An unreachable host has yet to remove its copy after a migration.
    AwaitingCleanup,
    /// The root disk is being replaced by one from an image, and the guest must pass its check.
    Rebuilding,
    /// The disks are coming from another hypervisor, where the guest runs until the cutover.
    Importing,
    /// A restore replaces the disks, or a boot test runs.
    Restoring,
    /// A restore in place may replace the disks at any moment.
    ReplacingDisks,
    /// A restore lets the guest run meanwhile, or has no earlier disks to fall back to.
    RestoringLive,
    /// The disks are being made from another VM or a replica, or in place of missing ones.
    ReceivingDisks,
    /// A clone is copying the disks.
    BeingCloned,
    /// A clone that was copying the disks is being deleted.
    CancellingClone,
    /// A backup that a user requested may not have read the disks yet.
    BeingBackedUp,
    /// A snapshot is being taken, reverted to or deleted.
    ChangingSnapshots,
    /// The host is applying an edit, such as a new disk.
    ChangingHardware,
    /// Requests wait for earlier operations.
    HasQueue,
    /// A disk has failed, and only the synchronous replica has its last writes.
    UsingReplica,
    /// The guest is stopping to make room for another VM.
    BeingPreempted,
    /// The VM has given up its CPUs and memory.
    Preempted,
    /// An operation is open. A request that starts another one supersedes it.
    Busy,
}

/// A request for an existing VM. `Display` gives the name in the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumIter)]
#[strum(serialize_all = "kebab-case")]
pub enum VmRequest {
    Start,
    Stop,
    ForceStop,
    Restart,
    Pause,
    Resume,
    Reset,
    TakeSnapshot,
    Revert,
    DeleteSnapshot,
    Delete,
    Edit,
    Rename,
    Repin,
    Clone,
    Migrate,
    MigrateToPeer,
    MoveDisks,
    BackUp,
    Restore,
    Rebuild,
    /// A start, stop or pause of a VM that is in that state.
    KeepPowerState,
    /// A start that takes back the resources of a preempted VM.
    EndPreemption,
    /// An edit that changes the hardware of a placed VM.
    ChangeHardware,
    /// An edit that removes a disk.
    DetachDisk,
    /// A restore of only some disks.
    RestoreSomeDisks,
    /// The replacement of missing disks.
    Recover,
    PlaceReplica,
    Preempt,
    Rebalance,
    FailOver,
}

impl VmRequest {
    /// Whether this is an action of users, and neither a special case of one nor a controller's.
    pub const fn is_action(self) -> bool {
        (self as u8) < Self::KeepPowerState as u8
    }
}

/// How an activity answers a request. Of several answers, the greatest applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[strum(serialize_all = "kebab-case")]
pub enum Admission {
    Allow,
    /// The request aborts the activity.
    Cancel,
    /// The request succeeds at once, and the activity goes on.
    NoOp,
    /// The request waits for the end of the activity's operations.
    Queue,
    Refuse,
}

/// The admission table.
#[allow(clippy::enum_glob_use, reason = "the table is read as a whole")]
pub const fn admit(activity: VmActivity, request: VmRequest) -> Admission {
    use Admission::*;
    use VmActivity::*;
    use VmRequest::*;
    // No wildcard allows, so a new request is refused until it is named here.
    match activity {
        // A site fails over by itself, so its plans stay armed.
        SiteRecovering if matches!(request, FailOver) => Allow,
        SiteRecovering => Refuse,
        OfferedToPeer | MigratingToPeer => match (activity, request) {
            (_, KeepPowerState) => NoOp,
            (_, ForceStop) => Cancel,
            // The guest cannot be in the other cluster yet.
            (OfferedToPeer, FailOver) => Allow,
            _ => Refuse,
        },
        // Either cluster may turn out to be the owner.
        ChangingCluster => Refuse,
        Migrating | MovingDisks => match request {
            KeepPowerState => NoOp,
            Start | Stop | ForceStop | Restart | Pause | Resume | Reset | Delete => Cancel,
            BackUp => Allow,
            _ => Refuse,
        },
        EndingMigration | AwaitingCleanup => match request {
            Start | Stop | ForceStop | Restart | Pause | Resume | Reset | KeepPowerState => Allow,
            TakeSnapshot | Revert | DeleteSnapshot | Delete | BackUp => Allow,
            // The other host cannot run the VM any more, and may never return.
            FailOver if matches!(activity, AwaitingCleanup) => Allow,
            _ => Refuse,
        },
        // Until the host reports the end, nobody else knows which root disk the VM has.
        Rebuilding => match request {
            KeepPowerState => NoOp,
            ForceStop => Cancel,
            Rename | PlaceReplica => Allow,
            _ => Refuse,
        },
        Importing => match request {
            Delete => Cancel,
            _ => Refuse,
        },
        Restoring => match request {
            Delete | Rename | Repin | PlaceReplica | FailOver => Allow,
            _ => Refuse,
        },
        ReplacingDisks if matches!(request, Delete) => Queue,
        ReplacingDisks => admit(Restoring, request),
        RestoringLive => match request {
            Start | Stop | ForceStop | Restart | Pause | Resume | Reset | KeepPowerState => Allow,
            DeleteSnapshot | Delete | Edit | Rename | Repin => Allow,
            PlaceReplica | Preempt | EndPreemption | FailOver => Allow,
            // Another backup is the remedy for a restore that cannot complete.
            Restore => Allow,
            _ => Refuse,
        },
        // The others would keep, copy or replace disks that are stale.
        UsingReplica => match request {
            Start | Stop | ForceStop | Restart | Pause | Resume | Reset | KeepPowerState => Allow,
            Edit | ChangeHardware | Rename | Repin | DeleteSnapshot | BackUp | Migrate => Allow,
            Recover | PlaceReplica | Preempt | EndPreemption | FailOver => Allow,
            _ => Refuse,
        },
        BeingPreempted | Preempted => match (activity, request) {
            (_, Stop | ForceStop | KeepPowerState | Delete | Clone | BackUp | MoveDisks) => Allow,
            (_, Edit | ChangeHardware | DetachDisk | Rename | Repin) => Allow,
            (_, PlaceReplica | FailOver) => Allow,
            (Preempted, Start | EndPreemption | TakeSnapshot | DeleteSnapshot | Migrate) => Allow,
            _ => Refuse,
        },
        ChangingSnapshots | HasQueue => match (activity, request) {
            (_, ForceStop | FailOver) => Cancel,
            (ChangingSnapshots, KeepPowerState) => NoOp,
            (_, Start | Stop | Restart | Pause | Resume | Reset | KeepPowerState) => Queue,
            (_, TakeSnapshot | Revert | DeleteSnapshot | Delete) => Queue,
            (_, Restore | RestoreSomeDisks) => Queue,
            (_, Rename | Repin | PlaceReplica) => Allow,
            _ => Refuse,
        },
        BeingBackedUp if matches!(request, Revert | Restore | RestoreSomeDisks | Delete) => Queue,
        ChangingHardware
            if matches!(
                request,
                TakeSnapshot | Revert | DeleteSnapshot | Restore | RestoreSomeDisks
            ) =>
        {
            Queue
        }
        ChangingHardware if matches!(request, Clone | Rebuild) => Refuse,
        ChangingHardware => admit(Busy, request),
        // These leave the guest alone, and only need its disks to stay as and where they are.
        ReceivingDisks | BeingCloned | CancellingClone | BeingBackedUp | Busy => {
            let conflicts = match request {
                MigrateToPeer => true,
                Rebuild => !matches!(activity, Busy),
                // A backup cannot succeed without the disks.
                Recover => !matches!(activity, BeingBackedUp | Busy),
                MoveDisks => !matches!(activity, BeingBackedUp),
                Migrate | Rebalance => matches!(activity, BeingCloned | CancellingClone | Busy),
                DetachDisk => matches!(activity, BeingCloned | BeingBackedUp),
                Revert | Restore | RestoreSomeDisks | Delete | TakeSnapshot | ChangeHardware => {
                    matches!(activity, BeingCloned)
                }
                BackUp => matches!(activity, ReceivingDisks),
                Preempt => matches!(activity, Busy),
                Start | Stop | ForceStop | Restart | Pause | Resume | Reset => false,
                KeepPowerState | EndPreemption | DeleteSnapshot | Clone => false,
                Edit | Rename | Repin | PlaceReplica | FailOver => false,
            };
            if conflicts { Refuse } else { Allow }
        }
    }
}

/// The table of release 0.2.0, for the log entries that it wrote.
pub(crate) const fn admit_0_2(activity: VmActivity, request: VmRequest) -> Admission {
    use {VmActivity as A, VmRequest as R};
    match (activity, request) {
        (_, R::KeepPowerState)
        | (A::Restoring, R::Edit)
        | (A::ChangingSnapshots | A::ChangingHardware | A::ReplacingDisks, _)
        | (A::BeingBackedUp, R::Delete | R::DetachDisk)
        | (A::BeingCloned, R::Revert | R::TakeSnapshot | R::ChangeHardware) => Admission::Allow,
        (A::BeingBackedUp, R::Revert | R::Restore | R::RestoreSomeDisks) => Admission::Allow,
        (A::Migrating | A::MovingDisks, R::TakeSnapshot | R::Revert | R::DeleteSnapshot) => {
            Admission::Cancel
        }
        (A::OfferedToPeer | A::MigratingToPeer, R::ForceStop) => Admission::Refuse,
        _ => admit(activity, request),
    }
}
