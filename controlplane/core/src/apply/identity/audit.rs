//! Appends an audit record for each API command, and applies the audit log's own commands.

use novacron_protocol::identity::audit::{AuditResult, ChainLink, RequestOrigin};

use crate::audit::{AuditEntry, BLOCK_RECORDS};
use crate::command::{
    AuditCommand, BackupCommand, Command, Envelope, FederationCommand, HostCommand,
    OperationCommand, ScheduleCommand, TrashCommand, VmCommand,
};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::vm::cluster_move::MoveCommand;
use crate::resources::{AnyManifest, ResourceId};
use crate::state::State;
use crate::store::default_project;

/// Number of unarchived audit records at which API writes are refused. Reached only if a majority
/// of the members cannot write their archives.
const TAIL_RECORDS_MAX: usize = if cfg!(test) { 500 } else { 250_000 };
/// Additional audit records allowed for logging in and replacing members.
const REPAIR_RECORDS_MAX: usize = 10_000;

impl State {
    /// Runs `execute`, which applies `envelope`, and records the result in the audit log.
    pub(crate) fn audited(
        &mut self,
        envelope: &Envelope,
        origin: &RequestOrigin,
        execute: impl FnOnce(&mut Self) -> ApplyResult,
    ) -> ApplyResult {
        let command = &envelope.command;
        self.check_audit_space(if can_repair(command) { REPAIR_RECORDS_MAX } else { 0 })?;
        // A retry is recorded too, because it can return data again, as a backup request does.
        let is_retry = envelope.request.is_some_and(|key| self.cached_response(&key).is_some());
        let target = target_of(command);
        // Look the project up first, because the command may delete its target.
        let project = target.and_then(|id| self.project_of(id)).cloned();
        let applied = execute(self);

        let object = target.or_else(|| created_by(applied.as_ref().ok()?));
        let events = self.events.of_latest_entry(self.applied);
        let event =
            events.filter(|it| object.is_none() || it.object == object).min_by_key(|it| it.ordinal);
        let project = project
            .or_else(|| self.project_of(object?).cloned())
            .or_else(|| event?.project.clone())
            .or_else(|| {
                acts_in_project(command)
                    .then(|| envelope.project.clone().unwrap_or_else(default_project))
            });
        let (result, detail) = match &applied {
            Ok(_) if is_retry => (AuditResult::Success, "retry of an earlier request".to_owned()),
            Ok(_) => (AuditResult::Success, event.map(|it| it.message.clone()).unwrap_or_default()),
            Err(rejection) => (result_of(rejection.code), rejection.message.clone()),
        };
        let object = object.or_else(|| event?.object);
        let (at, actor, origin) =
            (self.clock.max(envelope.at), envelope.actor.clone(), origin.clone());
        self.audit.append(AuditEntry { at, actor, origin, project, object, result, detail });
        applied
    }

    pub(crate) fn execute_audit(&mut self, command: &AuditCommand) -> ApplyResult {
        match command {
            AuditCommand::Append(entries) => {
                self.check_audit_space(0)?;
                for entry in entries {
                    self.audit.append(entry.clone());
                }
            }
            AuditCommand::Archived { through } => self.audit.trim(*through),
            AuditCommand::Expire(anchor) => self.expire_audit_records(*anchor)?,
            AuditCommand::Forwarded { through } => {
                let through = self.audit.head().sequence.min(*through);
                self.audit.forwarded = self.audit.forwarded.max(through);
            }
        }
        Ok(Outcome::Done)
    }

    /// Records a restore from a backup, which holds only the audit records that are in the state.
    pub(crate) fn audit_restore(&mut self) {
        self.audit.anchor = self.audit.archived();
        let first = self.audit.anchor.sequence + 1;
        self.audit_system(
            "restore cluster",
            format!("the backup's audit log starts at record {first}"),
        );
    }

    /// Records an action that no API request caused.
    pub(crate) fn audit_system(&mut self, action: &str, detail: String) {
        self.audit.append(AuditEntry::system(self.clock, action, detail));
    }

    fn expire_audit_records(&mut self, anchor: ChainLink) -> Result<(), Rejection> {
        let (first, last) = (self.audit.anchor.sequence + 1, anchor.sequence);
        if !(first..=self.audit.archived().sequence).contains(&last)
            || !last.is_multiple_of(BLOCK_RECORDS)
        {
            return Err(conflict!("audit record {last} is not the end of an archived block"));
        }
        self.audit.anchor = anchor;
        self.audit_system("expire audit records", format!("deleted records {first} to {last}"));
        Ok(())
    }

    fn check_audit_space(&self, reserve: usize) -> Result<(), Rejection> {
        if self.audit.tail_len() < TAIL_RECORDS_MAX + reserve {
            return Ok(());
        }
        let message = "cannot audit the request: the members cannot write the audit log to disk";
        Err(Rejection::new(RejectionCode::WrongPhase, message))
    }
}

/// Whether an administrator may need `command` to replace members whose disks have failed.
fn can_repair(command: &Command) -> bool {
    matches!(
        command,
        Command::Cluster(_)
            | Command::Login(_)
            | Command::Create(AnyManifest::Token(_))
            | Command::Delete { id: ResourceId::Member(_), .. }
    )
}

/// Whether `command` belongs to the request's project even if it fails to create its object.
fn acts_in_project(command: &Command) -> bool {
    matches!(
        command,
        Command::Vm(_)
            | Command::Backup(_)
            | Command::Trash(
                TrashCommand::RestoreVm { .. }
                    | TrashCommand::RestoreInPlace { .. }
                    | TrashCommand::RestoreBackup { .. }
                    | TrashCommand::Purge { .. }
            )
            | Command::Federation(crate::command::FederationCommand::Reservation(_))
            | Command::Federation(crate::command::FederationCommand::Recovery(_))
            | Command::Image(_)
            | Command::Host(HostCommand::RecordVolume { .. })
            | Command::Create(AnyManifest::Secret(_))
    )
}

/// The existing object that an API command acts on. Other commands name theirs in their outcome or
/// their first event.
fn target_of(command: &Command) -> Option<ResourceId> {
    use {HostCommand as H, VmCommand as V};
    match command {
        Command::Delete { id, .. } => Some(*id),
        Command::Backup(
            BackupCommand::Delete { backup, .. } | BackupCommand::SetProtected { backup, .. },
        ) => Some(ResourceId::Backup(*backup)),
        Command::Schedule(ScheduleCommand::RunNow { schedule }) => {
            Some(ResourceId::Schedule(*schedule))
        }
        Command::Update { manifest, .. } => Some(manifest.id()),
        Command::Operation(OperationCommand::Cancel { operation }) => {
            Some(ResourceId::Operation(*operation))
        }
        Command::Vm(
            V::SetSpec { vm, .. }
            | V::SetTarget { vm, .. }
            | V::Migrate { vm, .. }
            | V::Rename { vm, .. }
            | V::Repin { vm, .. }
            | V::Recover { vm, .. }
            | V::MoveDisks { vm, .. }
            | V::RecordConsole { vm, .. }
            | V::RecordGuestAccess { vm, .. },
        )
        | Command::Federation(FederationCommand::Move(
            MoveCommand::Start { vm, .. } | MoveCommand::Resolve { vm, .. },
        )) => Some(ResourceId::Vm(*vm)),
        Command::Host(
            H::Cordon { host, .. }
            | H::Uncordon { host }
            | H::Drain { host, .. }
            | H::DrainAcrossSites { host, .. }
            | H::EndDrain { host }
            | H::Replace { host }
            | H::Rename { host, .. }
            | H::SetBmc { host, .. }
            | H::RequestPower { host, .. }
            | H::ConfirmDown { host, .. }
            | H::RemoveLost { host },
        ) => Some(ResourceId::Host(*host)),
        _ => None,
    }
}

fn created_by(outcome: &Outcome) -> Option<ResourceId> {
    match outcome {
        Outcome::Stored(id) => Some(*id),
        Outcome::Vm { vm, .. } => Some(ResourceId::Vm(*vm)),
        Outcome::Image { image, .. } => Some(ResourceId::Image(*image)),
        _ => None,
    }
}

fn result_of(code: RejectionCode) -> AuditResult {
    use RejectionCode::{TokenExpired, TokenUnknown, TokenUsedUp, TokenWrongRole};
    match code {
        TokenUnknown | TokenExpired | TokenUsedUp | TokenWrongRole => AuditResult::Denied,
        _ => AuditResult::Failed,
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::{Timestamp, VmId};

    use super::*;
    use crate::command::ClusterCommand;

    fn with_full_tail() -> State {
        let mut state = State::default();
        for _ in 0..TAIL_RECORDS_MAX {
            state.audit_system("test", String::new());
        }
        state
    }

    #[test]
    fn only_repairs_run_while_the_audit_log_cannot_be_archived() {
        let origin = AuditEntry::system(Timestamp(1), "test", String::new()).origin;
        let runs = |state: &mut State, command: Command| {
            let envelope = Envelope::system(Timestamp(1), command);
            state.audited(&envelope, &origin, |_| Ok(Outcome::Done)).is_ok()
        };
        let write = VmCommand::Repin { vm: VmId::from_uuid(uuid::Uuid::nil()), expected: None };
        let mut state = with_full_tail();
        assert!(!runs(&mut state, write.clone().into()));
        assert!(runs(&mut state, ClusterCommand::RecordBackup.into()));
        state.execute_audit(&AuditCommand::Archived { through: BLOCK_RECORDS }).unwrap();
        assert!(runs(&mut state, write.into()));
    }

    #[test]
    fn a_restored_audit_log_starts_at_the_oldest_record_in_the_snapshot() {
        let mut state = with_full_tail();
        state.audit.trim(BLOCK_RECORDS);
        let mut state = State::from_snapshot(&state.to_snapshot().unwrap()).unwrap();
        state.audit_restore();
        let mut records = (1..4).flat_map(|number| state.audit.block(number).unwrap());
        assert_eq!(records.try_fold(state.audit.anchor, ChainLink::follow).unwrap().sequence, 501);
    }
}
