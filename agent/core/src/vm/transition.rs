//! The state machine of one VM's reconciler. Its states are called phases.
//!
//! [`VmPhase::after`] returns the phase that follows an event, such as a hypervisor poll, a
//! finished task or a timeout. [`VmPhase::towards`] chooses the next task that leads to a goal,
//! such as running the VM. It chooses no task while another one is running. Both functions are
//! pure, and a golden-file test prints them as tables.
//!
//! The phase is not saved to disk. After an agent restart it is [`VmPhase::Unknown`] until the
//! hypervisor is polled. A task may then run a second time, so these tasks must be idempotent.

use novacron_protocol::vm::{StopMode, TargetState, VmState};

/// The reconciler's state for one VM, in lifecycle order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::EnumIter)]
pub enum VmPhase {
    /// The domain's state is unknown until the next hypervisor poll, for example after agent
    /// startup or a failed task.
    Unknown,
    /// The domain does not exist, but the VM's files may.
    Absent,
    /// The agent is fetching the VM's image and creating its disks.
    Preparing,
    /// All of the VM's files exist.
    Prepared,
    /// The agent is defining the domain from the VM's current spec.
    Defining,
    /// The domain is off and has just been defined from the VM's current spec.
    Defined,
    /// The domain is off.
    Off,
    /// The agent is starting the domain.
    Starting,
    On,
    /// The agent is pausing the guest.
    Pausing,
    /// The guest was paused on request.
    Paused,
    /// The hypervisor paused the guest, for example because a disk is full or a libvirt job needs
    /// the pause.
    Blocked,
    /// The agent is running a one-shot action, such as a reset or snapshot.
    InAction,
    /// The agent is requesting a graceful shutdown of the guest.
    Signalling,
    /// The agent has requested a shutdown and is waiting for the guest to power off.
    Stopping,
    /// The shutdown grace period has expired.
    Overdue,
    /// The agent is forcing the domain off.
    Destroying,
    /// The agent is removing the VM's domain and files.
    Removing,
    /// The VM's domain and files have been removed from this host.
    Removed,
    /// The agent is migrating the VM to another host.
    Migrating,
    /// Another host owns the VM. The local files stay until their removal is requested.
    Migrated,
    /// The agent is resuming the paused guest.
    Resuming,
    /// The agent is telling the migration destination that the destination now owns the VM.
    Confirming,
}

/// An input of the VM transition table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmEvent {
    SeenAbsent,
    SeenOff,
    SeenOn,
    SeenPaused,
    SeenBlocked,
    /// The task in flight succeeded.
    Done,
    /// The task in flight failed, or its result is unknown.
    Failed,
    /// The shutdown grace period expired.
    GraceOver,
}

/// The state that the reconciler drives a VM towards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmGoal {
    Run,
    /// Stop the VM, then start it again.
    Restart(StopMode),
    Stop(StopMode),
    Remove(StopMode),
    /// Drive a live migration until it is known to have completed or aborted.
    Migrate,
    /// Migrate a stopped VM, after redefining its domain from the current spec.
    MigrateCold,
    /// Prepare disks for an inbound migration, without touching an existing domain.
    Receive,
    /// Run a guest that migrated to this host and arrived paused. Unlike `Run`, this goal never
    /// recreates a missing domain.
    Resume,
    /// Tell the migration destination that it now owns the VM.
    Confirm,
    /// Leave the VM alone, because the other host of its migration owns it.
    Idle,
    /// Pause the guest. A stopped VM stays stopped.
    Pause,
}

/// A kind of task that the VM's state machine can ask the agent to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmStep {
    /// Create the VM's missing files.
    Prepare,
    /// Define or redefine the domain.
    Define,
    Start,
    /// Request an ACPI shutdown.
    Shutdown,
    /// Force the domain off.
    Destroy,
    /// Undefine the domain and remove its files.
    Remove,
    /// Migrate the VM, or determine the outcome of an interrupted migration.
    Migrate,
    /// Resume a paused guest.
    Resume,
    /// Tell the migration destination that it now owns the VM.
    Confirm,
    Pause,
}

impl VmPhase {
    /// Returns the kind of VM task that runs during this phase, if any.
    pub(super) const fn step_in_flight(self) -> Option<VmStep> {
        match self {
            Self::Preparing => Some(VmStep::Prepare),
            Self::Defining => Some(VmStep::Define),
            Self::Starting => Some(VmStep::Start),
            Self::Signalling => Some(VmStep::Shutdown),
            Self::Destroying => Some(VmStep::Destroy),
            Self::Removing => Some(VmStep::Remove),
            Self::Migrating => Some(VmStep::Migrate),
            Self::Resuming => Some(VmStep::Resume),
            Self::Confirming => Some(VmStep::Confirm),
            Self::Pausing => Some(VmStep::Pause),
            _ => None,
        }
    }

    /// Whether a task is in flight.
    pub const fn is_busy(self) -> bool {
        self.step_in_flight().is_some() || matches!(self, Self::InAction)
    }

    /// Whether the guest is running or paused, with no task or shutdown in progress.
    pub const fn is_up(self) -> bool {
        matches!(self, Self::On | Self::Paused | Self::Blocked)
    }

    /// Whether the VM is known to be powered off on this host.
    pub const fn is_halted(self) -> bool {
        matches!(self, Self::Absent | Self::Prepared | Self::Defined | Self::Off | Self::Removed)
    }

    /// Returns the phase that follows `event`.
    #[must_use]
    pub const fn after(self, event: VmEvent) -> Self {
        match event {
            VmEvent::Done => self.after_done(),
            VmEvent::Failed => self.after_failed(),
            VmEvent::GraceOver if matches!(self, Self::Stopping) => Self::Overdue,
            VmEvent::GraceOver => self,
            _ if self.is_busy() => self,
            VmEvent::SeenAbsent => match self {
                Self::Prepared | Self::Removed | Self::Migrated => self,
                _ => Self::Absent,
            },
            VmEvent::SeenOff => match self {
                Self::Prepared | Self::Defined | Self::Migrated => self,
                _ => Self::Off,
            },
            VmEvent::SeenOn => match self {
                Self::Stopping | Self::Overdue => self,
                _ => Self::On,
            },
            // libvirt can still list a domain as paused just after it has migrated.
            VmEvent::SeenPaused => match self {
                Self::Stopping | Self::Overdue | Self::Migrated => self,
                _ => Self::Paused,
            },
            VmEvent::SeenBlocked => match self {
                Self::Stopping | Self::Overdue => self,
                _ => Self::Blocked,
            },
        }
    }

    const fn after_done(self) -> Self {
        match self {
            Self::Preparing => Self::Prepared,
            Self::Defining => Self::Defined,
            Self::Starting | Self::Resuming => Self::On,
            Self::Pausing => Self::Paused,
            Self::InAction => Self::Unknown,
            Self::Signalling => Self::Stopping,
            Self::Destroying => Self::Off,
            Self::Removing => Self::Removed,
            Self::Migrating | Self::Confirming => Self::Migrated,
            resting => resting,
        }
    }

    /// Returns the VM's phase after a failed task. This is normally `Unknown`, which forces a
    /// hypervisor poll. A failed shutdown request leads to `Stopping`, so that the guest is still
    /// forced off after the grace period.
    const fn after_failed(self) -> Self {
        match self {
            Self::Signalling => Self::Stopping,
            busy if busy.is_busy() => Self::Unknown,
            resting => resting,
        }
    }

    /// Returns the VM's next phase on the way to `goal`, and the task to start, if any.
    pub const fn towards(self, goal: VmGoal) -> (Self, Option<VmStep>) {
        match goal {
            VmGoal::Remove(mode) => return self.towards_removal(mode),
            VmGoal::Migrate => return self.towards_migration(),
            VmGoal::MigrateCold => return self.towards_cold_migration(),
            VmGoal::Receive => return self.towards_reception(),
            VmGoal::Confirm => return self.towards_confirmation(),
            VmGoal::Idle => return (self, None),
            _ => {}
        }
        match (self, goal) {
            // If a VM that migrated here has lost its domain, never recreate it: fresh disks would
            // lack its data.
            (Self::Absent, VmGoal::Resume) => (self, None),
            (Self::Paused, VmGoal::Run | VmGoal::Resume) | (Self::Blocked, VmGoal::Resume) => {
                (Self::Resuming, Some(VmStep::Resume))
            }
            (Self::Absent | Self::Removed, _) => (Self::Preparing, Some(VmStep::Prepare)),
            (Self::Prepared, _) => (Self::Defining, Some(VmStep::Define)),
            (Self::Off | Self::Migrated, VmGoal::Run | VmGoal::Resume | VmGoal::Restart(_)) => {
                (Self::Preparing, Some(VmStep::Prepare))
            }
            (Self::Defined, VmGoal::Run | VmGoal::Resume | VmGoal::Restart(_)) => {
                (Self::Starting, Some(VmStep::Start))
            }
            (Self::Defined | Self::Migrated, _) => (Self::Off, None),
            (Self::Overdue, VmGoal::Run | VmGoal::Resume | VmGoal::Pause) => (Self::On, None),
            (Self::On, VmGoal::Pause) => (Self::Pausing, Some(VmStep::Pause)),
            (_, VmGoal::Restart(mode) | VmGoal::Stop(mode)) => self.towards_halt(mode),
            _ => (self, None),
        }
    }

    const fn towards_removal(self, mode: StopMode) -> (Self, Option<VmStep>) {
        match self {
            Self::Absent | Self::Prepared | Self::Defined | Self::Off | Self::Migrated => {
                (Self::Removing, Some(VmStep::Remove))
            }
            _ => self.towards_halt(mode),
        }
    }

    /// Returns the VM's next phase on the way to migrating it away, and the task to start, if any.
    /// The migration task checks the domain's state itself, so it may start in almost any phase in
    /// which no other task is running.
    const fn towards_migration(self) -> (Self, Option<VmStep>) {
        match self {
            Self::Unknown | Self::Migrated | Self::Stopping => (self, None),
            Self::Overdue => (Self::On, None),
            busy if busy.is_busy() => (busy, None),
            _ => (Self::Migrating, Some(VmStep::Migrate)),
        }
    }

    const fn towards_cold_migration(self) -> (Self, Option<VmStep>) {
        match self {
            Self::Absent | Self::Removed | Self::Off => (Self::Preparing, Some(VmStep::Prepare)),
            Self::Prepared => (Self::Defining, Some(VmStep::Define)),
            _ => self.towards_migration(),
        }
    }

    const fn towards_confirmation(self) -> (Self, Option<VmStep>) {
        match self {
            Self::Unknown => (self, None),
            busy if busy.is_busy() => (busy, None),
            _ => (Self::Confirming, Some(VmStep::Confirm)),
        }
    }

    /// Prepares for an inbound migration, first removing any stale files of the VM.
    const fn towards_reception(self) -> (Self, Option<VmStep>) {
        match self {
            Self::Absent | Self::Migrated => (Self::Removing, Some(VmStep::Remove)),
            Self::Removed => (Self::Preparing, Some(VmStep::Prepare)),
            _ => (self, None),
        }
    }

    const fn towards_halt(self, mode: StopMode) -> (Self, Option<VmStep>) {
        match (self, mode) {
            (Self::On | Self::Paused | Self::Blocked, StopMode::Graceful | StopMode::Within(_)) => {
                (Self::Signalling, Some(VmStep::Shutdown))
            }
            (Self::On | Self::Paused | Self::Blocked | Self::Stopping, StopMode::Force)
            | (Self::Overdue, _) => (Self::Destroying, Some(VmStep::Destroy)),
            _ => (self, None),
        }
    }
}

/// Maps a reconciler phase to the VM state reported to the control plane. `None` leaves the
/// reported state unchanged.
pub(super) const fn reported_as(state: VmPhase, target: TargetState) -> Option<VmState> {
    Some(match state {
        VmPhase::Unknown | VmPhase::Migrating | VmPhase::InAction => return None,
        // The guest has moved to the destination, but the move must not be reported until the
        // migration outcome is journaled.
        VmPhase::Migrated | VmPhase::Confirming => return None,
        VmPhase::Removed if matches!(target, TargetState::Absent) => VmState::Absent,
        // The domain is gone, but the VM's files may remain. Do not report `Absent` yet, or the
        // control plane would drop the VM before its files are deleted.
        VmPhase::Absent if matches!(target, TargetState::Absent) => VmState::Stopped,
        VmPhase::Absent | VmPhase::Removed => VmState::Preparing,
        VmPhase::Preparing | VmPhase::Prepared | VmPhase::Defining => VmState::Preparing,
        // A stop was requested while the VM was starting. The VM will finish starting and then
        // stop.
        VmPhase::Starting if matches!(target, TargetState::Stopped) => VmState::Stopping,
        VmPhase::Defined | VmPhase::Off | VmPhase::Starting | VmPhase::Removing => VmState::Stopped,
        VmPhase::On | VmPhase::Pausing => VmState::Running,
        VmPhase::Paused | VmPhase::Resuming | VmPhase::Blocked => VmState::Paused,
        VmPhase::Signalling | VmPhase::Stopping | VmPhase::Overdue | VmPhase::Destroying => {
            VmState::Stopping
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Write as _;
    use strum::IntoEnumIterator as _;

    const EVENTS: [VmEvent; 8] = [
        VmEvent::SeenAbsent,
        VmEvent::SeenOff,
        VmEvent::SeenOn,
        VmEvent::SeenPaused,
        VmEvent::SeenBlocked,
        VmEvent::Done,
        VmEvent::Failed,
        VmEvent::GraceOver,
    ];

    const GOALS: [VmGoal; 14] = [
        VmGoal::Run,
        VmGoal::Restart(StopMode::Graceful),
        VmGoal::Restart(StopMode::Force),
        VmGoal::Stop(StopMode::Graceful),
        VmGoal::Stop(StopMode::Force),
        VmGoal::Remove(StopMode::Graceful),
        VmGoal::Remove(StopMode::Force),
        VmGoal::Migrate,
        VmGoal::MigrateCold,
        VmGoal::Receive,
        VmGoal::Resume,
        VmGoal::Confirm,
        VmGoal::Idle,
        VmGoal::Pause,
    ];

    #[test]
    fn the_whole_table_is_as_reviewed() {
        insta::assert_snapshot!("transitions", format!("{}\n{}", events_table(), goals_table()));
    }

    fn events_table() -> String {
        let mut text = String::from("Next phase for each event (`.`: unchanged)\n\n");
        row(&mut text, "state", EVENTS.iter().map(|event| format!("{event:?}")));
        for state in VmPhase::iter() {
            let cells = EVENTS.iter().map(|event| match state.after(*event) {
                same if same == state => ".".to_owned(),
                next => format!("{next:?}"),
            });
            row(&mut text, &format!("{state:?}"), cells);
        }
        text
    }

    fn goals_table() -> String {
        let mut text = String::from("Next step for each goal (`.`: none)\n\n");
        row(&mut text, "state", GOALS.iter().map(|goal| format!("{goal:?}")));
        for state in VmPhase::iter() {
            let cells = GOALS.iter().map(|goal| match state.towards(*goal) {
                (same, None) if same == state => ".".to_owned(),
                (next, None) => format!("-> {next:?}"),
                (next, Some(step)) => format!("{step:?} -> {next:?}"),
            });
            row(&mut text, &format!("{state:?}"), cells);
        }
        text
    }

    fn row(text: &mut String, head: &str, cells: impl Iterator<Item = String>) {
        write!(text, "{head:<11}").unwrap();
        for cell in cells {
            write!(text, "| {cell:<23}").unwrap();
        }
        text.truncate(text.trim_end().len());
        text.push('\n');
    }

    #[test]
    fn a_step_is_taken_only_at_rest_and_leads_to_a_busy_state() {
        for state in VmPhase::iter() {
            for goal in GOALS {
                let (next, step) = state.towards(goal);
                assert_eq!(
                    step.is_some(),
                    next.is_busy() && !state.is_busy(),
                    "{state:?} {goal:?}"
                );
                assert!(!(state.is_busy() && next != state), "{state:?} {goal:?}");
            }
        }
    }

    #[test]
    fn a_vm_that_should_run_is_never_halted_or_removed() {
        for state in VmPhase::iter() {
            for goal in
                [VmGoal::Run, VmGoal::Migrate, VmGoal::Resume, VmGoal::Confirm, VmGoal::Idle]
            {
                let step = state.towards(goal).1;
                let harmful = [VmStep::Shutdown, VmStep::Destroy, VmStep::Remove];
                assert!(!step.is_some_and(|step| harmful.contains(&step)), "{state:?} {goal:?}");
            }
        }
    }

    #[test]
    fn every_goal_is_reached_from_every_state() {
        for goal in GOALS {
            for start in VmPhase::iter() {
                assert!(reaches(start, goal), "{start:?} never gets to {goal:?}");
            }
        }
    }

    /// Returns whether `state` implies that the VM's disks or domain exist on the migration
    /// destination.
    fn has_inbound_data(state: VmPhase) -> bool {
        let empty = [VmPhase::Unknown, VmPhase::Absent, VmPhase::Removed, VmPhase::Migrated];
        !state.is_busy() && !empty.contains(&state)
    }

    /// Returns whether `goal` is reached when all tasks succeed and the guest ignores ACPI
    /// shutdowns.
    fn reaches(start: VmPhase, goal: VmGoal) -> bool {
        let mut state = start;
        let mut halted = false;
        for _ in 0..16 {
            halted |= state.is_halted();
            let goal =
                if halted && matches!(goal, VmGoal::Restart(_)) { VmGoal::Run } else { goal };
            match (state, goal) {
                (VmPhase::On | VmPhase::Blocked, VmGoal::Run) | (VmPhase::On, VmGoal::Resume) => {
                    return true;
                }
                (VmPhase::Migrated, VmGoal::Migrate | VmGoal::MigrateCold | VmGoal::Confirm)
                | (_, VmGoal::Idle) => {
                    return true;
                }
                // The VM migrated to this host and its domain then disappeared. The reconciler must
                // not recreate the domain, so `Absent` is the correct final state.
                (VmPhase::Absent, VmGoal::Resume) => return true,
                (_, VmGoal::Receive) if has_inbound_data(state) => return true,
                (VmPhase::Off | VmPhase::Defined, VmGoal::Stop(_)) => return true,
                (VmPhase::Removed, VmGoal::Remove(_)) => return true,
                (VmPhase::Paused | VmPhase::Blocked | VmPhase::Off, VmGoal::Pause) => return true,
                _ => {}
            }
            state = match state.towards(goal).0 {
                VmPhase::Unknown => VmPhase::Off,
                VmPhase::Stopping => VmPhase::Stopping.after(VmEvent::GraceOver),
                busy if busy.is_busy() => busy.after(VmEvent::Done),
                other => other,
            };
        }
        false
    }
}
