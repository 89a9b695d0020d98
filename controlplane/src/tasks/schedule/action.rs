//! The scheduled actions that the leader performs: webhooks, maintenance and boot tests.

use std::time::Duration;

use novacron_controlplane_core::command::{
    BootTestRequest, OperationCommand, RepositoryCommand, VmCommand,
};
use novacron_controlplane_core::resources::backup::schedule::Schedule;
use novacron_controlplane_core::resources::identity::access::added_host_powers;
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::resources::operation::{Operation, OperationStatus};
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::backup::repository::MaintenanceTask;
use novacron_protocol::backup::restore::BootTest;
use novacron_protocol::identity::access::Verb;
use novacron_protocol::schedule::{AttemptError, AttemptResult, RunKey, ScheduleAction};
use novacron_protocol::{Name, ObjectId, OperationId, UtcTime, VmId};
use serde_json::json;
use tokio::runtime::Handle;
use tokio::time::sleep;
use uuid::Uuid;

use crate::cluster::ClusterHandle;
use crate::outbound::Outbound;
use crate::secrets::{Keyring, SealPurpose};
use crate::telemetry::notify;
use crate::threads::run_blocking;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Performs the actions that do not run on an agent.
#[derive(Debug, Clone)]
pub struct ClusterActions {
    pub cluster: ClusterHandle,
    pub keyring: Keyring,
    pub clock: Clock,
}

impl ClusterActions {
    /// Makes one attempt. The caller enforces the timeout by dropping the future.
    pub(super) async fn perform(
        self,
        schedule: Schedule,
        repository: Option<ObjectId>,
        run: RunKey,
    ) -> AttemptResult {
        let task = match schedule.spec.settings.action.clone() {
            ScheduleAction::Webhook { url, secret } => {
                return self.post(&schedule, &url, secret.as_ref(), run).await;
            }
            ScheduleAction::BootTest { expect } => {
                return self
                    .test_backups(&schedule, BootTest { expect, ..BootTest::default() })
                    .await;
            }
            ScheduleAction::Prune { .. } => MaintenanceTask::Prune { immediate: false },
            ScheduleAction::Verify { .. } => MaintenanceTask::Verify,
            ScheduleAction::Sync { to, .. } => MaintenanceTask::Sync { to },
            ScheduleAction::ControlPlaneBackup { images, .. } => {
                MaintenanceTask::BackUpControlPlane { images }
            }
            other => return Err(AttemptError::Failed(format!("a member cannot run {other}"))),
        };
        let repository = repository.ok_or_else(|| AttemptError::failed("no repository"))?;
        let operation = OperationId::from_uuid(self.new_id());
        let start = RepositoryCommand::Start { repository, task: task.clone(), operation };
        self.run_operation(operation, Command::Repository(start)).await?;
        let state = self.cluster.state();
        let result =
            state.repository(repository).and_then(|it| it.status.results.get(&task.to_string()));
        Ok(result.map(|it| it.message.clone()).unwrap_or_default())
    }

    /// Proposes a command, and waits until this member has applied it.
    pub(super) async fn commit(&self, command: Command) -> Result<(), AttemptError> {
        let envelope = Envelope::system(self.clock.timestamp(), command);
        let written = self.cluster.propose(envelope).await.map_err(AttemptError::failed)?;
        self.cluster.state_after(written.index).await.map_err(AttemptError::failed)?;
        written.applied.map(drop).map_err(AttemptError::failed)
    }

    async fn post(
        &self,
        schedule: &Schedule,
        url: &str,
        secret: Option<&Name>,
        run: RunKey,
    ) -> AttemptResult {
        let (meta, mut key) = (&schedule.meta, None);
        if let Some(name) = secret {
            let state = self.cluster.state();
            let found = state.store::<SecretSpec>().by_name(meta.project.as_str(), name);
            let found = found.ok_or_else(|| AttemptError::Failed(format!("no secret {name}")))?;
            let text =
                self.keyring.open_text(SealPurpose::Project(&meta.project), &found.spec.value);
            key = Some(text.await.map_err(AttemptError::failed)?.trim().to_owned());
        }
        let (id, due_at) = (format!("{}-{}", meta.id, run.due.0), UtcTime(run.due));
        let body = json!({ "schedule": meta.name, "project": meta.project, "due_at": due_at });
        let http = run_blocking(|| Outbound::new(None)).await.map_err(AttemptError::failed)?;
        let (http, now) = (http.allow_http(), self.clock.timestamp());
        let sent = notify::post_webhook(&http, url, key.as_deref(), &id, &body, now).await;
        sent.map(|()| "the receiver accepted the request".to_owned()).map_err(AttemptError::failed)
    }

    /// Tests one VM at a time, because each test needs room for a copy of its VM.
    async fn test_backups(&self, schedule: &Schedule, test: BootTest) -> AttemptResult {
        let vms: Vec<(VmId, Name)> = (self.cluster.state().selected_by(schedule))
            .map(|vm| (vm.meta.id, vm.meta.name.clone()))
            .collect();
        if vms.is_empty() {
            return Err(AttemptError::Skipped("no VM matches the selector".to_owned()));
        }
        let mut failures = Vec::new();
        for (id, name) in &vms {
            let backup = match testable_backup(&self.cluster.state(), schedule, *id) {
                Ok(backup) => backup,
                Err(error) => {
                    failures.push(format!("{name}: {error}\n"));
                    continue;
                }
            };
            let operation = OperationId::from_uuid(self.new_id());
            let vm = VmId::from_uuid(self.new_id());
            let request = BootTestRequest { backup, vm, operation, test: test.clone() };
            let result = self.run_operation(operation, VmCommand::TestBackup(request).into()).await;
            failures.extend(result.err().map(|error| format!("{name}: {error}\n")));
        }
        let passed = vms.len() - failures.len();
        let output = format!("{}{passed} of {} backups booted", failures.concat(), vms.len());
        if failures.is_empty() { Ok(output) } else { Err(AttemptError::Failed(output)) }
    }

    /// Starts the operation `id` with `command`, and waits for its end.
    async fn run_operation(&self, id: OperationId, command: Command) -> Result<(), AttemptError> {
        let _cancel = CancelOnDrop { actions: self, operation: id };
        self.commit(command).await?;
        loop {
            let progress = self.cluster.state().operation(id).map(|it| it.status.clone());
            let progress = progress.ok_or_else(|| AttemptError::failed("the operation is gone"))?;
            match progress.state {
                OperationStatus::Running => sleep(POLL_INTERVAL).await,
                OperationStatus::Done => return Ok(()),
                OperationStatus::Failed { reason } | OperationStatus::Cancelled { reason } => {
                    return Err(AttemptError::Failed(reason));
                }
            }
        }
    }

    fn new_id(&self) -> Uuid {
        let now_ms = self.clock.timestamp().0;
        uuid::Builder::from_unix_timestamp_millis(now_ms, &rand::random()).into_uuid()
    }
}

/// Cancels the operation of an attempt that timed out or was replaced. After a leader change, the
/// operation continues.
struct CancelOnDrop<'a> {
    actions: &'a ClusterActions,
    operation: OperationId,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        let (actions, operation) = (self.actions.clone(), self.operation);
        let state = actions.cluster.state();
        let is_open = state.operation(operation).is_some_and(Operation::is_open);
        if is_open
            && actions.cluster.status().ready
            && let Ok(runtime) = Handle::try_current()
        {
            let command = OperationCommand::Cancel { operation }.into();
            runtime.spawn(async move { actions.commit(command).await });
        }
    }
}

/// Returns the latest backup of `vm`, if the schedule's author could start its test by hand.
fn testable_backup(state: &State, schedule: &Schedule, vm: VmId) -> Result<ObjectId, AttemptError> {
    let backup = state.latest_backup(vm).ok_or_else(|| AttemptError::failed("no backup"))?;
    let (mut spec, _) = state
        .restored_spec(backup, &backup.meta.project)
        .map_err(|it| AttemptError::Failed(it.message))?;
    (spec.networks, spec.dedicated) = Default::default();
    match added_host_powers(None, &spec).find(|it| !state.author_may(schedule, Verb::Write, *it)) {
        Some(kind) => {
            Err(AttemptError::Failed(format!("the author lacks the permission `write {kind}`")))
        }
        None => Ok(backup.meta.id),
    }
}
