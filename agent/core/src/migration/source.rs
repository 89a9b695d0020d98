//! The source side of one migration attempt, including recovery from failures.
//!
//! The caller performs [`SourceMigration::step`] and reports the result. No state is persisted:
//! after an agent restart, the attempt starts again from `Recover`.
//!
//! | step | next |
//! |---|---|
//! | `Recover` | completed if the guest was sent; aborted after a failure; otherwise `Prepare` |
//! | `Prepare` | `Send`, or aborted on failure |
//! | `Send` | completed, or `Recover` on failure |
//!
//! The source owns the VM until it has journaled the migration's completion.
//!
//! A full copy of the guest on the destination does not prove completion. If the destination's
//! confirmation is lost, libvirt resumes the guest on the source, and the copy becomes stale. The
//! migration therefore counts as completed only if the source hypervisor reports the domain as
//! migrated. If the domain stopped for another reason, it restarts on the source, whose disks are
//! always up to date.

use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;

/// The guest's power state during a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationMode {
    /// The guest keeps running.
    Live,
    /// The guest is paused, and stays paused whether or not the migration succeeds.
    Paused,
    /// The VM is off. Its domain is started paused, so that libvirt can migrate the disks. The
    /// destination then powers the domain off again.
    Cold,
}

/// State of the guest according to the source hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceStatus {
    Alive,
    /// The domain stopped because it was migrated successfully.
    Sent,
    /// The domain is off, but not because of a successful migration.
    Off,
}

/// The source's state machine for one migration attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceMigration {
    mode: MigrationMode,
    step: MigrationStep,
    cancelled: bool,
    /// The error with which the transfer of the guest's disks and memory failed, if any.
    failure: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationStep {
    /// Abort any leftover migration job, and resume the guest if it is still on the source.
    Recover,
    /// Ask the destination to prepare, and wait until it is ready.
    Prepare,
    /// Transfer the guest's disks and memory.
    Send,
    End(MigrationEnd),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationEnd {
    Completed,
    Aborted { reason: String },
}

const CANCELLED: &str = "the migration was cancelled";
const GUEST_STOPPED: &str = "the guest stopped during the migration";
const GUEST_STARTED: &str = "the guest was started during a cold migration";

impl MigrationMode {
    pub fn of(desired: &DesiredVm) -> Self {
        match desired.target {
            TargetState::Stopped => Self::Cold,
            TargetState::Paused => Self::Paused,
            TargetState::Running | TargetState::Absent => Self::Live,
        }
    }
}

impl SourceMigration {
    pub fn new(mode: MigrationMode) -> Self {
        Self { mode, step: MigrationStep::Recover, cancelled: false, failure: None }
    }

    pub fn step(&self) -> &MigrationStep {
        &self.step
    }

    /// Cancels the migration if that is still possible.
    pub fn handle_cancelled(&mut self) {
        self.cancelled = true;
        if self.step == MigrationStep::Prepare {
            self.abort(CANCELLED.to_owned());
        }
    }

    pub fn handle_recovered(&mut self, status: SourceStatus) {
        match (status, self.mode, self.failure.take()) {
            (SourceStatus::Sent, ..) => self.step = MigrationStep::End(MigrationEnd::Completed),
            (SourceStatus::Alive, ..) | (SourceStatus::Off, MigrationMode::Cold, _)
                if self.cancelled =>
            {
                self.abort(CANCELLED.to_owned());
            }
            (SourceStatus::Alive, MigrationMode::Live | MigrationMode::Paused, None)
            | (SourceStatus::Off, MigrationMode::Cold, None) => {
                self.step = MigrationStep::Prepare;
            }
            (.., Some(failure)) => self.abort(failure),
            (_, MigrationMode::Cold, None) => self.abort(GUEST_STARTED.to_owned()),
            (.., None) => self.abort(GUEST_STOPPED.to_owned()),
        }
    }

    /// Handles the result of the `Prepare` step. An error is final and aborts the migration.
    pub fn handle_prepared(&mut self, result: Result<(), String>) {
        match result {
            Ok(()) => self.step = MigrationStep::Send,
            Err(reason) => self.abort(reason),
        }
    }

    pub fn handle_sent(&mut self, sent: Result<(), String>) {
        self.failure = sent.err();
        self.step = match &self.failure {
            None => MigrationStep::End(MigrationEnd::Completed),
            Some(_) => MigrationStep::Recover,
        };
    }

    fn abort(&mut self, reason: String) {
        self.step = MigrationStep::End(MigrationEnd::Aborted { reason });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn abort_reason(migration: &SourceMigration) -> &str {
        match migration.step() {
            MigrationStep::End(MigrationEnd::Aborted { reason }) => reason,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn successful_transfer_completes_and_failed_transfer_aborts() {
        let mut migration = SourceMigration::new(MigrationMode::Live);
        migration.handle_recovered(SourceStatus::Alive);
        migration.handle_prepared(Ok(()));
        let mut broken = migration.clone();
        migration.handle_sent(Ok(()));
        assert_eq!(migration.step(), &MigrationStep::End(MigrationEnd::Completed));
        broken.handle_sent(Err("the link broke".to_owned()));
        assert_eq!(broken.step(), &MigrationStep::Recover);
        broken.handle_recovered(SourceStatus::Alive);
        assert_eq!(abort_reason(&broken), "the link broke");
    }

    #[test]
    fn restarted_agent_recovers_the_outcome_from_the_hypervisor() {
        let mut migration = SourceMigration::new(MigrationMode::Live);
        migration.handle_recovered(SourceStatus::Sent);
        assert_eq!(migration.step(), &MigrationStep::End(MigrationEnd::Completed));
        let mut migration = SourceMigration::new(MigrationMode::Live);
        migration.handle_recovered(SourceStatus::Off);
        assert_eq!(abort_reason(&migration), GUEST_STOPPED);
    }

    #[test]
    fn migration_can_be_cancelled_until_the_transfer_completes() {
        let mut migration = SourceMigration::new(MigrationMode::Live);
        migration.handle_cancelled();
        migration.handle_recovered(SourceStatus::Alive);
        assert_eq!(abort_reason(&migration), CANCELLED);

        let mut migration = SourceMigration::new(MigrationMode::Live);
        migration.handle_recovered(SourceStatus::Alive);
        migration.handle_prepared(Ok(()));
        migration.handle_cancelled();
        assert_eq!(
            migration.step(),
            &MigrationStep::Send,
            "the transfer's result decides the outcome"
        );
        migration.handle_sent(Ok(()));
        assert_eq!(migration.step(), &MigrationStep::End(MigrationEnd::Completed));
    }

    #[test]
    fn cold_migration_aborts_if_the_guest_is_started() {
        let mut migration = SourceMigration::new(MigrationMode::Cold);
        migration.handle_recovered(SourceStatus::Off);
        assert_eq!(migration.step(), &MigrationStep::Prepare);
        migration.handle_prepared(Ok(()));
        let mut broken = migration.clone();
        migration.handle_sent(Ok(()));
        assert_eq!(migration.step(), &MigrationStep::End(MigrationEnd::Completed));
        broken.handle_sent(Err("the link broke".to_owned()));
        broken.handle_recovered(SourceStatus::Off);
        assert_eq!(abort_reason(&broken), "the link broke");

        let mut started = SourceMigration::new(MigrationMode::Cold);
        started.handle_recovered(SourceStatus::Alive);
        assert_eq!(abort_reason(&started), GUEST_STARTED);
        let mut cancelled = SourceMigration::new(MigrationMode::Cold);
        cancelled.handle_cancelled();
        cancelled.handle_recovered(SourceStatus::Off);
        assert_eq!(abort_reason(&cancelled), CANCELLED);
    }
}
