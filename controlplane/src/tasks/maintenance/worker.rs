//! Runs maintenance steps where a repository is reachable, and records their results.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use novacron_archive::key::KeyError;
use novacron_controlplane_core::command::{CatalogChange, RepositoryCommand};
use novacron_controlplane_core::resources::backup::repository::Repository;
use novacron_controlplane_core::{Command, Envelope, Rejection, State};
use novacron_protocol::backup::keys::KeyScope;
use novacron_protocol::backup::maintenance::{
    MaintenanceStep, StepOutput, StepRequest, StepStatus,
};
use novacron_protocol::backup::repository::RepositoryAccess;
use novacron_protocol::encoding::tagged;
use novacron_protocol::limits::{COMMAND_BYTES_MAX, TEXT_LEN_MAX};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, Name, ObjectId};
use novacron_repository::access::{OpenError, StoreClient, run_step};
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use crate::backup::{BackupSource, CreateBackupError};
use crate::cluster::ClusterError;
use crate::peers::PeerSessions;
use crate::secrets::KeyringError;

/// Time without a response after which a step on another machine fails.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(300);
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Dependencies of repository maintenance.
#[derive(Debug, Clone)]
pub struct MaintenanceContext {
    pub source: BackupSource,
    pub peers: PeerSessions,
    /// Holds a control-plane backup until it is in its repository.
    pub scratch_dir: PathBuf,
}

/// Why a maintenance task failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum MaintenanceError {
    #[error("{0} does not exist")]
    Missing(String),
    #[error("the repository's host is unreachable")]
    Unreachable,
    /// A step failed on another machine.
    #[error("{0}")]
    Remote(String),
    #[error("{count} backup(s) are damaged, such as {backup}: {cause}")]
    Damaged { count: usize, backup: String, cause: String },
    #[error("in scope {0}: {1}")]
    InScope(KeyScope, Box<MaintenanceError>),
    #[error("cannot write the backup to the member's data directory: {0}")]
    Scratch(#[from] io::Error),
    #[error(transparent)]
    Repository(#[from] OpenError),
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error(transparent)]
    Backup(#[from] CreateBackupError),
    #[error(transparent)]
    BackupKey(#[from] KeyError),
}

pub(super) type Result<T> = std::result::Result<T, MaintenanceError>;

impl MaintenanceContext {
    pub(super) fn state(&self) -> Arc<State> {
        self.source.cluster.state()
    }

    /// Proposes a command and waits until this member has applied it.
    pub(super) async fn propose(&self, command: impl Into<Command>) -> Result<()> {
        let envelope = Envelope::system(self.source.clock.timestamp(), command.into());
        let written = self.source.cluster.propose(envelope).await?;
        written.applied?;
        self.source.cluster.state_after(written.index).await?;
        Ok(())
    }

    pub(super) async fn worker(&self, name: &Name) -> Result<RepositoryWorker<'_>> {
        let missing = || MaintenanceError::Missing(format!("repository {name}"));
        let repository = self.state().repository_by_name(name).cloned().ok_or_else(missing)?;
        let access = self.source.keyring.repository_access(&repository).await?;
        Ok(RepositoryWorker { context: self, repository, access })
    }

    /// Runs a step on another machine. Starts it again if that machine restarts.
    pub(super) async fn run_on(
        &self,
        peer: Peer,
        access: &RepositoryAccess,
        step: &MaintenanceStep,
    ) -> Result<StepOutput> {
        let id = ObjectId::from_uuid(Uuid::new_v4());
        let (mut is_started, mut responded_at) = (false, Instant::now());
        while responded_at.elapsed() < UNREACHABLE_AFTER {
            let start = (!is_started).then(|| (access.clone(), step.clone()));
            let request = CallRequest::Maintenance(Box::new(StepRequest { id, start }));
            let call = Box::pin(self.peers.call(peer, TrafficClass::Event, &request));
            let response = timeout(UNREACHABLE_AFTER, call).await;
            let Ok(Ok((CallResponse::Maintenance(status), _))) = response else {
                sleep(RETRY_PAUSE).await;
                continue;
            };
            match status {
                StepStatus::Done(output) => return Ok(*output),
                StepStatus::Failed(cause) => return Err(MaintenanceError::Remote(cause)),
                StepStatus::Running => (is_started, responded_at) = (true, Instant::now()),
                StepStatus::Unknown => is_started = false,
            }
        }
        Err(MaintenanceError::Unreachable)
    }
}

/// Access to one repository for the duration of a task.
pub(super) struct RepositoryWorker<'a> {
    pub(super) context: &'a MaintenanceContext,
    pub(super) repository: Repository,
    pub(super) access: RepositoryAccess,
}

impl RepositoryWorker<'_> {
    /// Returns the host that runs the repository's steps, or `None` if this member does.
    pub(super) fn runner(&self) -> Result<Option<HostId>> {
        let settings = &self.repository.spec.settings;
        let wanted = match (&settings.site, &settings.host) {
            (None, None) => return Ok(None),
            (None, Some(name)) => format!("host {name}"),
            (Some(site), _) => format!("a host in site {site}"),
        };
        let host = self.context.state().maintenance_host(&self.repository).map(|it| it.meta.id);
        host.map(Some).ok_or(MaintenanceError::Missing(wanted))
    }

    /// Returns what `runner` needs to open `scope`, or only to list the repository.
    pub(super) async fn access_for(
        &self,
        runner: Option<HostId>,
        scope: Option<KeyScope>,
    ) -> Result<RepositoryAccess> {
        let Some(host) = runner else { return Ok(self.access.in_scope(scope.unwrap_or_default())) };
        Ok(Box::pin(self.context.source.keyring.access_for_host(&self.repository, host, scope))
            .await?)
    }

    /// Runs a step that needs no scope's key.
    pub(super) async fn run(&self, step: MaintenanceStep) -> Result<StepOutput> {
        self.run_as(self.runner()?, None, step).await
    }

    pub(super) async fn run_in(
        &self,
        scope: KeyScope,
        step: MaintenanceStep,
    ) -> Result<StepOutput> {
        self.run_as(self.runner()?, Some(scope), step).await
    }

    pub(super) async fn run_as(
        &self,
        runner: Option<HostId>,
        scope: Option<KeyScope>,
        step: MaintenanceStep,
    ) -> Result<StepOutput> {
        let access = self.access_for(runner, scope).await?;
        match runner {
            None => Ok(run_step(access, step, StoreClient::default()).await?),
            Some(host) => Box::pin(self.context.run_on(Peer::Host(host), &access, &step)).await,
        }
    }

    /// Applies changes to the catalog, in commands of bounded size.
    pub(super) async fn record(&self, mut all: Vec<CatalogChange>) -> Result<()> {
        while !all.is_empty() {
            let (mut changes, mut bytes) = (Vec::new(), 0);
            while let Some(change) = all.pop_if(|_| bytes < COMMAND_BYTES_MAX / 8) {
                bytes += tagged::encoded_len(&change);
                changes.push(change);
            }
            let command = RepositoryCommand::Record { repository: self.access.id, changes };
            Box::pin(self.context.propose(command)).await?;
        }
        Ok(())
    }
}

/// Splits `items` into batches of at most `len` that each have one key, such as a scope.
pub(super) fn batches<K: Ord + Copy, T: Clone>(
    items: impl IntoIterator<Item = (T, K)>,
    len: usize,
) -> Vec<(K, Vec<T>)> {
    let mut groups = BTreeMap::<K, Vec<T>>::new();
    for (item, key) in items {
        groups.entry(key).or_default().push(item);
    }
    groups
        .iter()
        .flat_map(|(key, all)| all.chunks(len).map(|batch| (*key, batch.to_vec())))
        .collect()
}

/// Shortens a message, which may come from a server or host, for the Raft log.
pub(super) fn bounded(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= TEXT_LEN_MAX);
    fitting.map(|(_, it)| if it.is_control() { ' ' } else { it }).collect()
}
