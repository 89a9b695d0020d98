//! Finds the backups of this host's VMs in their repositories, without the control plane's catalog.
//!
//! Each repository is read on its own thread, so that one that hangs hides no other.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::backup::catalog::BackupMetadata;
use novacron_protocol::backup::keys::KeyScope;
use novacron_protocol::backup::repository::RepositoryAccess;
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::site::FailoverDisks;
use novacron_protocol::{Digest, Name, ObjectId, VmId};
use novacron_repository::access::{self, OpenError, StoreClient};
use novacron_repository::{Manifest, RepositoryError};

/// One scope of a repository, and the VMs whose backups may be taken from it.
#[derive(Debug, Clone)]
pub(crate) struct BackupSource {
    pub(crate) access: RepositoryAccess,
    /// The project of each VM.
    projects: BTreeMap<VmId, String>,
}

/// The manifests that a search reads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SearchScope {
    /// Those that were stored after this one, or all of them.
    After(Option<ObjectId>),
    /// Only this one. The search ends when a repository has it.
    Only(ObjectId),
}

/// A complete backup. Its data has not been checked.
#[derive(Debug, Clone)]
pub(crate) struct FoundBackup {
    pub(crate) id: ObjectId,
    pub(crate) access: RepositoryAccess,
    pub(crate) digest: Digest,
    pub(crate) metadata: BackupMetadata,
}

/// The result of [`search`].
#[derive(Debug, Default)]
pub(crate) struct SearchResult {
    /// Newest first.
    pub(crate) backups: Vec<FoundBackup>,
    /// Says for each repository that was not read to its end why not.
    pub(crate) problems: Vec<String>,
}

enum SearchEvent {
    Found(Box<FoundBackup>),
    /// The source at this position was read, or failed with this error.
    Ended(usize, Option<String>),
}

/// Returns the repositories that the schedules and failover plans of `vms` name. Any other may
/// belong to another project, which could write a backup under the id of one of `vms`.
pub(crate) fn sources<'a>(
    set: &DesiredSet,
    vms: impl IntoIterator<Item = &'a DesiredVm>,
) -> Vec<BackupSource> {
    let source = |access: &RepositoryAccess| BackupSource {
        access: access.clone(),
        projects: BTreeMap::new(),
    };
    let mut all = Vec::from_iter(set.repositories.iter().map(source));
    for vm in vms {
        let schedules = set.schedules.iter().filter(|it| it.vms.contains_key(&vm.id));
        let mut own = Vec::from_iter(schedules.filter_map(|it| it.repository));
        own.extend(vm.restore.as_ref().map(|restore| restore.repository));
        if let Some(FailoverDisks::Backup(restore)) = vm.failover.as_ref().map(|it| &it.disks) {
            own.push(restore.repository);
        }
        let project = vm.project.as_ref().map_or(DEFAULT_PROJECT, Name::as_str);
        for source in all.iter_mut().filter(|it| own.contains(&it.access.id)) {
            source.projects.insert(vm.id, project.to_owned());
        }
    }
    all.iter().flat_map(BackupSource::by_scope).collect()
}

/// Reads `sources`, starting with their newest backups. Blocks for at most `limit`.
pub(crate) fn search(
    sources: Vec<BackupSource>,
    scope: SearchScope,
    client: &StoreClient,
    limit: Duration,
) -> SearchResult {
    let deadline = Instant::now() + limit;
    let (events_tx, events_rx) = mpsc::channel();
    let (mut result, mut pending) = (SearchResult::default(), BTreeMap::new());
    for (id, source) in sources.into_iter().enumerate() {
        let (client, own_tx) = (client.clone(), events_tx.clone());
        pending.insert(id, source.access.name.clone());
        let spawned = thread::Builder::new().name("search".to_owned()).spawn(move || {
            if let Some(ended) = source.read(scope, &client, deadline, &own_tx).transpose() {
                let _ = own_tx.send(SearchEvent::Ended(id, ended.err().map(|it| it.to_string())));
            }
        });
        if let Err(error) = spawned {
            let _ = events_tx.send(SearchEvent::Ended(id, Some(error.to_string())));
        }
    }
    drop(events_tx);
    while let Ok(event) = events_rx.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        match event {
            SearchEvent::Found(backup) => {
                result.backups.push(*backup);
                if matches!(scope, SearchScope::Only(_)) {
                    return result;
                }
            }
            SearchEvent::Ended(id, error) => {
                if let Some((name, error)) = pending.remove(&id).zip(error) {
                    result.problems.push(format!("cannot read repository {name}: {error}"));
                }
            }
        }
    }
    let late =
        |name: &Name| format!("repository {name} is unreachable, or too slow to read in full");
    result.problems.extend(pending.values().map(late));
    result.problems.sort();
    result.problems.dedup();
    result.backups.sort_by_key(|backup| Reverse(backup.metadata.sequence()));
    result
}

impl BackupSource {
    /// Whether the site's hosts write to this scope now. A revoked host may have the keys of the others.
    pub(crate) fn is_current(&self) -> bool {
        let writable = &self.access.keys.writable;
        writable.is_empty() || writable.values().any(|scope| *scope == self.access.scope)
    }

    /// Splits a whole repository into the scopes of its VMs' projects whose keys this host has.
    fn by_scope(&self) -> Vec<Self> {
        let mut scopes = BTreeMap::<KeyScope, BTreeMap<_, _>>::new();
        for (vm, project) in &self.projects {
            let current = project.parse().ok().and_then(|name| self.access.for_backups_of(&name));
            let Some(current) = current.map(|it| it.scope) else { continue };
            let project_of = |scope: &KeyScope| scope.site().map(|it| it.project);
            let earlier =
                self.access.keys.scopes.keys().filter(|it| project_of(it) == project_of(&current));
            for scope in earlier.chain([&current]) {
                scopes.entry(*scope).or_default().insert(*vm, project.clone());
            }
        }
        scopes
            .into_iter()
            .map(|(scope, projects)| Self { access: self.access.in_scope(scope), projects })
            .collect()
    }

    /// Sends the backups in `scope`. Returns `None` if the `deadline` passes first.
    fn read(
        &self,
        scope: SearchScope,
        client: &StoreClient,
        deadline: Instant,
        events_tx: &mpsc::Sender<SearchEvent>,
    ) -> Result<Option<()>, OpenError> {
        let repository = access::open(&self.access, client)?;
        let (ids, last) = match scope {
            SearchScope::After(last) => (repository.list_newest_first()?, last),
            SearchScope::Only(id) => (vec![id.to_string()], None),
        };
        let ids = ids.iter().filter_map(|id| id.parse::<ObjectId>().ok());
        for id in ids.take_while(|id| Some(*id) != last) {
            if Instant::now() >= deadline {
                return Ok(None);
            }
            let manifest = match repository.manifest(&id.to_string()) {
                Err(error) if is_unusable(&error) => continue,
                other => other?,
            };
            if let Some(metadata) = self.own_metadata(&manifest) {
                let backup = FoundBackup {
                    id,
                    access: self.access.clone(),
                    digest: manifest.digest(),
                    metadata,
                };
                // The search may have ended.
                let _ = events_tx.send(SearchEvent::Found(Box::new(backup)));
            }
        }
        Ok(Some(()))
    }

    /// Returns the metadata of `manifest` if it belongs to one of the VMs.
    fn own_metadata(&self, manifest: &Manifest) -> Option<BackupMetadata> {
        let metadata = BackupMetadata::from_bytes(&manifest.metadata).ok()?;
        let origin = &metadata.origin;
        let is_own = !origin.is_volume
            && self.projects.get(&origin.vm).is_some_and(|it| it == origin.project.as_str());
        is_own.then_some(metadata)
    }
}

/// Whether `error` says that a backup is damaged or deleted.
pub(super) fn is_unusable(error: &RepositoryError) -> bool {
    error.is_damage() || matches!(error, RepositoryError::BackupNotFound(_))
}
