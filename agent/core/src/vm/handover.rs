//! Tracks which host owns a VM during a migration. Only the owner may run the VM.
//!
//! | role of this host | work of this host | owner of the VM |
//! |---|---|---|
//! | `Source` | runs and sends the VM | this host, until its journal records the migration as complete |
//! | `Cancelling` | finds out whether the migration completed | same as for `Source` |
//! | `Destination` | prepares disks and receives the paused guest | the source, until it transfers ownership |
//! | `Received` | resumes the paused guest | this host |
//! | `HandedOver` | tells the destination to take over; keeps the old disks | the destination |
//!
//! The source writes the migration's outcome to its journal before it tells the control plane or
//! the destination. A power loss therefore cannot reverse an announced outcome.

use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::vm::StopMode;

use super::transition::{VmGoal, VmPhase};

/// Tracks whether the source or the destination owns a migrating VM, and may therefore run it.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// Journaled outcome of the last migration from this host.
    outcome: Option<MigrationOutcome>,
    journal_write: JournalWrite,
    /// Whether the destination has acknowledged the handover.
    confirmed: bool,
    inbound: InboundState,
    /// Whether the source of the incoming migration has asked to send the VM.
    has_source_asked: bool,
    /// Whether an earlier agent process may have accepted the handover of an incoming migration.
    /// If not, a guest that runs here before the handover is a stray copy.
    pub(super) may_have_arrived: bool,
}

/// State of the journal write that records whether a migration completed or aborted.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
enum JournalWrite {
    #[default]
    No,
    Wanted(MigrationOutcome),
    InFlight,
}

/// Progress of an inbound migration.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum InboundState {
    /// The source has not been allowed to send the VM yet. This is also the state after an agent
    /// restart or a discarded migration attempt.
    #[default]
    Fresh,
    /// The source has been allowed to send the VM.
    Opened,
    /// The domain and files left by an earlier migration attempt are being removed.
    Discarding,
    /// The source has handed the VM over to this host.
    Owned,
}

/// The destination's response to a source that wants to send a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DestinationReadiness {
    Ready,
    /// The destination is still creating the disks.
    Preparing,
    /// The destination failed with this error while preparing to receive the VM. It will try again.
    Failed(String),
    /// The control plane has not told the destination to expect this migration.
    Unexpected,
}

impl Handover {
    /// Creates the VM's ownership state from the journaled outcome of its last migration.
    pub(super) fn new(outcome: Option<MigrationOutcome>) -> Self {
        Self { outcome, ..Self::default() }
    }

    /// Returns the reconciler's goal for the VM, given this host's migration `role`. `goal` is the
    /// goal that would apply if the VM were not migrating.
    pub(super) fn goal(&self, role: &MigrationRole, goal: VmGoal) -> VmGoal {
        let resumed = if goal == VmGoal::Run { VmGoal::Resume } else { goal };
        match role {
            MigrationRole::Resident => goal,
            MigrationRole::Source(_) | MigrationRole::Cancelling(_) => match self.outcome(role) {
                None if matches!((role, goal), (MigrationRole::Source(_), VmGoal::Stop(_))) => {
                    VmGoal::MigrateCold
                }
                None => VmGoal::Migrate,
                Some(MigrationOutcome::Aborted { .. }) => goal,
                Some(MigrationOutcome::Completed { .. }) if self.confirmed => VmGoal::Idle,
                Some(MigrationOutcome::Completed { .. }) => VmGoal::Confirm,
            },
            MigrationRole::Received => resumed,
            MigrationRole::HandedOver(_) if self.confirmed => VmGoal::Idle,
            MigrationRole::HandedOver(_) => VmGoal::Confirm,
            MigrationRole::Destination { .. } => match self.inbound {
                InboundState::Fresh => VmGoal::Receive,
                // Do not touch the VM's files. The incoming QEMU process may start and open the
                // disks at any moment.
                InboundState::Opened => VmGoal::Idle,
                InboundState::Discarding => VmGoal::Remove(StopMode::Force),
                // Only the owner's record says whether a deletion keeps the disks.
                InboundState::Owned => match resumed {
                    VmGoal::Remove(mode) => VmGoal::Stop(mode),
                    other => other,
                },
            },
        }
    }

    /// Returns whether this host has accepted an incoming migration but does not own the VM yet.
    /// The VM must not run here during that time.
    pub(super) fn is_awaiting(&self, role: &MigrationRole) -> bool {
        matches!(role, MigrationRole::Destination { .. }) && self.inbound == InboundState::Opened
    }

    /// Returns whether the source of the incoming migration has asked this process to receive the VM.
    pub(super) fn has_source_asked(&self) -> bool {
        self.has_source_asked
    }

    /// Returns whether a guest that runs here cannot be the one that is migrating to this host.
    pub(super) fn is_guest_stray(&self, role: &MigrationRole) -> bool {
        matches!(role, MigrationRole::Destination { .. })
            && self.inbound != InboundState::Owned
            && !self.may_have_arrived
    }

    /// Returns whether this host has just become the VM's owner through an incoming migration. The
    /// migration source may still have its copy of the disks.
    pub(super) fn was_received(&self, role: &MigrationRole) -> bool {
        *role == MigrationRole::Received || self.inbound == InboundState::Owned
    }

    /// Returns whether a migration outcome must be journaled before the VM's next task starts.
    pub(super) fn is_waiting(&self) -> bool {
        self.journal_write != JournalWrite::No
    }

    /// Returns the journaled outcome of the current outgoing migration, if any. `role` identifies
    /// the current attempt.
    pub(super) fn outcome(&self, role: &MigrationRole) -> Option<&MigrationOutcome> {
        let (MigrationRole::Source(to) | MigrationRole::Cancelling(to)) = role else { return None };
        self.outcome.as_ref().filter(|outcome| outcome.attempt() == to.attempt)
    }

    /// Records the end of an outbound migration: completed, or aborted with `abort_reason`.
    pub(super) fn handle_end(&mut self, role: &MigrationRole, abort_reason: Option<String>) {
        let (MigrationRole::Source(to) | MigrationRole::Cancelling(to)) = role else { return };
        let attempt = to.attempt;
        self.confirmed = false;
        self.journal_write = JournalWrite::Wanted(match abort_reason {
            Some(reason) => MigrationOutcome::Aborted { attempt, reason },
            None => MigrationOutcome::Completed { attempt },
        });
    }

    /// Returns a migration outcome to write to the journal. Call [`Self::handle_journalled`] after
    /// the write.
    pub(super) fn poll_outcome(&mut self, role: &MigrationRole) -> Option<MigrationOutcome> {
        // A reinstalled source has lost the outcome, and a restored control plane asks for it again.
        if let MigrationRole::HandedOver(to) = role
            && self.outcome.is_none()
            && !self.is_waiting()
        {
            let attempt = to.attempt;
            self.journal_write = JournalWrite::Wanted(MigrationOutcome::Completed { attempt });
        }
        match std::mem::replace(&mut self.journal_write, JournalWrite::InFlight) {
            JournalWrite::Wanted(outcome) => Some(outcome),
            other => {
                self.journal_write = other;
                None
            }
        }
    }

    pub(super) fn handle_journalled(&mut self, outcome: MigrationOutcome) {
        self.outcome = Some(outcome);
        self.journal_write = JournalWrite::No;
    }

    pub(super) fn handle_confirmed(&mut self) {
        self.confirmed = true;
    }

    /// Handles the migration source's request to start sending the VM, and discards data from any
    /// earlier attempt. Resets `state` to `Unknown` if the hypervisor must be polled again.
    pub(super) fn handle_prepare(&mut self, state: &mut VmPhase) -> DestinationReadiness {
        self.has_source_asked = true;
        let is_unknown = state.is_busy() || *state == VmPhase::Unknown;
        match (self.inbound, *state) {
            (InboundState::Owned, _) => DestinationReadiness::Unexpected,
            (_, VmPhase::On) if self.may_have_arrived => DestinationReadiness::Unexpected,
            (InboundState::Discarding, VmPhase::On) => DestinationReadiness::Preparing,
            _ if is_unknown => DestinationReadiness::Preparing,
            (
                InboundState::Fresh | InboundState::Discarding,
                VmPhase::Absent | VmPhase::Removed,
            ) => DestinationReadiness::Preparing,
            (InboundState::Fresh, VmPhase::Prepared) => {
                self.inbound = InboundState::Opened;
                DestinationReadiness::Ready
            }
            _ => {
                self.inbound = InboundState::Discarding;
                *state = VmPhase::Unknown;
                DestinationReadiness::Preparing
            }
        }
    }

    pub(super) fn handle_received(&mut self) {
        self.inbound = InboundState::Owned;
    }

    /// Records that the VM's domain and files were removed from this host.
    pub(super) fn handle_removed(&mut self) {
        if self.inbound == InboundState::Discarding {
            self.inbound = InboundState::Fresh;
        }
    }

    /// Forgets the progress of an incoming migration when this host becomes or stops being the
    /// destination.
    pub(super) fn handle_role_changed(&mut self) {
        (self.inbound, self.may_have_arrived) = (InboundState::Fresh, false);
        self.has_source_asked = false;
    }
}
