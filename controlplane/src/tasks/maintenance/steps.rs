//! The maintenance tasks, as sequences of steps and catalog changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{CatalogChange, TaskSummary};
use novacron_controlplane_core::resources::backup::catalog::Backup;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::keys::{KeyScope, SiteTag, StoredManifest};
use novacron_protocol::backup::maintenance::{MaintenanceStep, StepOutput, parse_control_plane_id};
use novacron_protocol::backup::repository::{
    RepositoryAccess, RepositoryLocation, RepositorySettings,
};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{HostId, ObjectId};
use novacron_repository::RepositoryKey;
use novacron_repository::access::OpenError;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::retention;
use super::worker::{MaintenanceError, RepositoryWorker, Result, batches, bounded};
use crate::threads::run_blocking;

/// Backups per step that returns metadata or deletes. The response must fit into one frame.
const SMALL_BATCH: usize = 16;
/// Backups per step that reads data. Chunks that they share are read once.
const LARGE_BATCH: usize = 4_096;
const PROBES_AT_ONCE: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const DELETION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A comparison of a repository with the catalog.
struct Listing {
    /// The ids in the repository with their scopes, except those in the trash.
    backups: BTreeMap<String, KeyScope>,
    /// The ids of backups in the catalog that the repository lacks.
    missing: Vec<String>,
    added: usize,
    /// Number of VM backups that are unreadable or that the catalog refused.
    skipped: usize,
}

impl RepositoryWorker<'_> {
    pub(super) async fn check(&self) -> Result<TaskSummary> {
        let (spec, is_new) = (&self.repository.spec, !self.repository.status.ready);
        if is_new && !spec.imported {
            self.run(MaintenanceStep::Initialise).await?;
        }
        let mut summary = match is_new && spec.imported {
            true => self.scan().await?,
            false => "the repository is ready".to_owned().into(),
        };
        let value = ObjectId::from_uuid(Uuid::new_v4());
        self.run(MaintenanceStep::WriteProbe(value)).await?;
        self.save_key().await?;
        let problems = self.probe_machines(value).await;
        if !problems.is_empty() {
            let (count, problems) = (problems.len(), problems.join("; "));
            summary.message += &format!(", but {count} machine(s) cannot use it: {problems}");
            summary.is_warning = true;
        }
        Ok(summary)
    }

    /// Asks the connected machines that open a directory repository whether they see `value` in it. If
    /// the repository has a host or a site, those are the hosts of its site.
    async fn probe_machines(&self, value: ObjectId) -> Vec<String> {
        if !matches!(self.access.location, RepositoryLocation::Directory { .. }) {
            return Vec::new();
        }
        let (context, state) = (self.context, self.context.state());
        let home = state.maintenance_host(&self.repository);
        let mut machines: Vec<_> = (state.own_hosts())
            .filter(|_| self.repository.spec.settings.is_direct())
            .filter(|host| home.is_none_or(|home| home.site_name() == host.site_name()))
            .map(|host| (Peer::Host(host.meta.id), host.to_string()))
            .collect();
        if home.is_none() {
            machines.extend(state.members().map(|it| (Peer::Member(it.meta.id), it.to_string())));
        }
        machines.retain(|(peer, _)| context.peers.session(*peer).is_some());
        let keyless = RepositoryAccess { sealed: None, ..self.repository.access() };
        let (step, mut problems) = (MaintenanceStep::ReadProbe(value), Vec::new());
        for batch in machines.chunks(PROBES_AT_ONCE) {
            let probes: Vec<_> = (batch.iter())
                .map(|(peer, _)| timeout(PROBE_TIMEOUT, context.run_on(*peer, &keyless, &step)))
                .collect();
            for (result, (_, name)) in join_all(probes).await.into_iter().zip(batch) {
                match result {
                    Ok(Ok(_)) => {}
                    Ok(Err(error)) => problems.push(bounded(&format!("{name}: {error}"))),
                    Err(_) => problems.push(format!("{name}: no response")),
                }
            }
        }
        problems
    }

    pub(super) async fn scan(&self) -> Result<TaskSummary> {
        let Listing { backups, missing, added, skipped } = self.list().await?;
        let (found, removed) = (backups.len(), missing.len());
        self.record(self.changes(&missing, |_, backup| CatalogChange::Removed { backup })).await?;
        let mut message = format!("{found} backup(s) found, {added} added, {removed} missing");
        if skipped > 0 {
            message += &format!(
                ", {skipped} skipped because they are damaged, their project is missing or not \
                 allowed, or the catalog is full"
            );
        }
        Ok(TaskSummary { is_warning: skipped + removed > 0, ..message.into() })
    }

    pub(super) async fn prune(&self, immediate: bool) -> Result<TaskSummary> {
        let listed = self.list().await?.backups;
        let expired = self.expired(&listed, &self.repository.spec.settings).await;
        let (control_plane, vms): (Vec<_>, Vec<_>) =
            expired.into_iter().partition(|id| parse_control_plane_id(id).is_some());
        let mut deleted = 0;
        for (scope, ids) in
            batches(control_plane.into_iter().map(|id| (id.clone(), listed[&id])), LARGE_BATCH)
        {
            deleted += self.run_in(scope, MaintenanceStep::Delete(ids)).await?.backups.len();
        }
        self.record(self.changes(&vms, |_, backup| CatalogChange::Expired { backup })).await?;
        while !self.marked().is_empty() {
            sleep(DELETION_POLL_INTERVAL).await;
        }
        deleted += vms.iter().filter(|id| self.entry(&self.context.state(), id).is_none()).count();
        let StepOutput { freed, stored, waiting_packs, .. } = self.free_packs(immediate).await?;
        let mut message = format!("{deleted} backup(s) deleted, {freed} freed, {stored} stored");
        let state = self.context.state();
        let trashed = state.trash().entries().filter_map(|entry| entry.backup.as_ref());
        if let count @ 1.. = trashed.filter(|it| it.spec.repository == self.access.id).count() {
            message += &format!("; {count} backup(s) in the trash still take space");
        }
        if waiting_packs > 0 {
            message += &format!("; a later prune frees {waiting_packs} unused pack(s)");
        }
        Ok(TaskSummary { stored: Some(stored), ..message.into() })
    }

    /// Frees the unused data of all scopes. One that fails does not hold up the others.
    async fn free_packs(&self, immediate: bool) -> Result<StepOutput> {
        let (mut total, mut failure) = (StepOutput::default(), None);
        for scope in self.scopes(false).await? {
            let step =
                MaintenanceStep::Prune { now: self.context.source.clock.timestamp(), immediate };
            match self.run_in(scope, step).await {
                Ok(output) => {
                    total.freed += output.freed;
                    total.stored += output.stored;
                    total.waiting_packs = total.waiting_packs.saturating_add(output.waiting_packs);
                }
                Err(MaintenanceError::Unreachable) => return Err(MaintenanceError::Unreachable),
                Err(error) => failure = Some(MaintenanceError::InScope(scope, Box::new(error))),
            }
        }
        failure.map_or(Ok(total), Err)
    }

    /// Lists the scopes that have data, or only those in which a reader has found `damaged` data.
    async fn scopes(&self, damaged: bool) -> Result<Vec<KeyScope>> {
        let listed = self.run(MaintenanceStep::ListScopes { damaged }).await?.listed;
        Ok(listed.into_keys().filter(|scope| self.may_have(*scope)).collect())
    }

    fn may_have(&self, scope: KeyScope) -> bool {
        scope != KeyScope::Unscoped || !self.repository.spec.is_scoped
    }

    pub(super) async fn verify(&self) -> Result<TaskSummary> {
        let Listing { backups, missing, .. } = self.list().await?;
        let mut damaged: BTreeMap<_, _> =
            missing.into_iter().map(|id| (id, "its manifest is missing".to_owned())).collect();
        let (mut intact, mut damaged_pack) = (0, None);
        for (scope, ids) in batches(backups, LARGE_BATCH) {
            let mut output = self.run_in(scope, MaintenanceStep::Verify(ids)).await?;
            for (id, digest) in std::mem::take(&mut output.digests) {
                let known =
                    self.entry(&self.context.state(), &id).and_then(|it| it.status.stored.digest);
                if known.is_some_and(|known| known != digest) && output.backups.remove(&id) {
                    output.damaged.insert(id, "its manifest was replaced".to_owned());
                }
            }
            let changes = self.changes(&output.backups, |_, backup| CatalogChange::Verified {
                backup,
                damage: None,
            });
            self.record(changes).await?;
            intact += output.backups.len();
            damaged_pack = damaged_pack.or(output.damaged_pack);
            damaged.extend(output.damaged);
        }
        self.report_damage(damaged).await?;
        let mut message = format!("{intact} backup(s) are intact");
        if let Some(pack) = &damaged_pack {
            message += &format!(", but {pack} is damaged in a part that they do not need");
        }
        Ok(TaskSummary { is_warning: damaged_pack.is_some(), ..message.into() })
    }

    /// Records new protections in the repository, where they outlive a restore of the control plane.
    pub(super) async fn save_protections(&self) -> Result<()> {
        let state = self.context.state();
        let unsaved = state.unsaved_protections(self.access.id).take(SMALL_BATCH);
        let unsaved = batches(unsaved.map(located), SMALL_BATCH);
        drop(state);
        for (scope, ids) in unsaved {
            self.run_in(
                scope,
                MaintenanceStep::Protect(ids.iter().map(|id| (id.clone(), true)).collect()),
            )
            .await?;
            self.record(self.changes(&ids, |_, backup| CatalogChange::ProtectionSaved { backup }))
                .await?;
        }
        Ok(())
    }

    /// Marks the backups that need a part of a pack that some reader has found damaged.
    pub(super) async fn find_damage(&self) -> Result<()> {
        let state = self.context.state();
        let complete =
            state.backups_in(self.access.id).filter(|it| it.state() == BackupState::Complete);
        let all = batches(complete.map(located), LARGE_BATCH);
        drop(state);
        let marked = if all.is_empty() { Vec::new() } else { self.scopes(true).await? };
        for (scope, ids) in all.into_iter().filter(|(scope, _)| marked.contains(scope)) {
            let output = self.run_in(scope, MaintenanceStep::FindDamage(ids)).await?;
            self.record_damage(&output.damaged).await?;
        }
        Ok(())
    }

    pub(super) async fn sync(&self, to: &RepositoryWorker<'_>) -> Result<TaskSummary> {
        let (listed, settings) = (self.list().await?.backups, &to.repository.spec.settings);
        // The destination's next prune would delete these, and each sync would copy them again.
        let expired = self.expired(&listed, settings).await;
        // A host can usually reach a central repository, but not the other way round.
        let runner = self.runner()?.map_or_else(|| to.runner(), |host| Ok(Some(host)))?;
        let (present, state) = (to.list().await?.backups, self.context.state());
        let wanted =
            listed.into_iter().filter(|(id, _)| !expired.contains(id)).filter_map(|(id, from)| {
                let into = to.scope_of_copy(&state, runner, &id, self.entry(&state, &id))?;
                let digest = self.entry(&state, &id).and_then(|it| it.status.stored.digest);
                // A copy in the same scope stays in the list, as the base of the next one.
                present
                    .get(&id)
                    .is_none_or(|it| *it == into)
                    .then_some(((id, digest), (from, into)))
            });
        let wanted = batches(wanted, LARGE_BATCH);
        drop(state);
        let (mut copied, mut damaged) = (0, BTreeMap::new());
        for ((from, into), backups) in wanted {
            if backups.iter().all(|(id, _)| present.contains_key(id)) {
                continue;
            }
            let to = Box::new(to.access_for(runner, Some(into)).await?);
            let output =
                self.run_as(runner, Some(from), MaintenanceStep::Copy { backups, to }).await?;
            copied += output.backups.len();
            damaged.extend(output.damaged);
        }
        to.list().await?;
        self.report_damage(damaged).await?;
        Ok(format!("{copied} backup(s) copied to {}", to.repository).into())
    }

    /// Chooses the scope of this repository to which `runner` copies the backup `id`, if it is wanted
    /// here. A host writes only to its own site's scopes, so it learns no key of another site.
    fn scope_of_copy(
        &self,
        state: &State,
        runner: Option<HostId>,
        id: &str,
        entry: Option<&Backup>,
    ) -> Option<KeyScope> {
        let (settings, host) =
            (&self.repository.spec.settings, runner.and_then(|id| state.host(id)));
        let Some(backup) = entry else {
            let is_relayed =
                host.is_some_and(|host| state.host_access(&self.repository, host).via_member);
            let is_wanted =
                parse_control_plane_id(id).is_some() && settings.projects.is_empty() && !is_relayed;
            return is_wanted.then_some(KeyScope::ControlPlane);
        };
        let project = state.project(backup.meta.project.as_str())?.meta.id;
        let scope = match (host, backup.status.stored.scope) {
            (None, scope @ KeyScope::Site(_)) => scope,
            (None, _) => KeyScope::Site(state.current_scope(project, SiteTag::NONE)),
            (Some(host), _) => {
                KeyScope::Site(state.current_scope(project, SiteTag::of(host.site_name())))
            }
        };
        (backup.state() == BackupState::Complete && settings.allows(&backup.meta.project))
            .then_some(scope)
    }

    /// Removes a batch of the backups that are marked for deletion.
    pub(super) async fn delete_marked(&self) -> Result<()> {
        let Some((scope, marked)) = self.marked().pop() else { return Ok(()) };
        let output = match self.run_in(scope, MaintenanceStep::Delete(marked.clone())).await {
            // The host may have deleted them, so they stay marked.
            Err(error @ MaintenanceError::Unreachable) => return Err(error),
            output => output,
        };
        let changes = self.changes(&marked, |id, backup| {
            let reason = match &output {
                Ok(output) => output.damaged.get(id).cloned(),
                Err(error) => Some(error.to_string()),
            };
            match reason {
                Some(reason) => CatalogChange::NotRemoved { backup, reason: bounded(&reason) },
                None => CatalogChange::Removed { backup },
            }
        });
        self.record(changes).await
    }

    fn marked(&self) -> Vec<(KeyScope, Vec<String>)> {
        let state = self.context.state();
        let marked = state.deleting_backups().filter(|it| it.spec.repository == self.access.id);
        batches(marked.take(SMALL_BATCH).map(located), SMALL_BATCH)
    }

    /// Lists the repository, adds unknown backups to the catalog, and saves the catalog's
    /// protection flags in the repository.
    async fn list(&self) -> Result<Listing> {
        // Comparing with the earlier state ignores backups that complete or are deleted meanwhile.
        let before = self.context.state();
        let StepOutput { listed, protected, .. } = self.run(MaintenanceStep::List).await?;
        let all =
            listed.into_iter().flat_map(|(scope, ids)| ids.into_iter().map(move |id| (id, scope)));
        let backups =
            BTreeMap::from_iter(all.filter(|(id, scope)| self.belongs(&before, id, *scope)));
        let is_flagged = |id: &String| {
            backups.get(id).and_then(|it| protected.get(it)).is_some_and(|it| it.contains(id))
        };
        let (mut missing, mut flags) = (Vec::new(), Vec::new());
        let wanted = retention::protected_manifests(&before);
        // A catalog entry from before a control-plane restore may lack a later protection.
        let restored_from = before.last_restore().map(|restore| restore.from);
        let mut reprotected = Vec::new();
        for backup in before.backups_in(self.access.id).filter(|it| is_stored(it)) {
            let id = backup.spec.manifest.to_string();
            let is_protected = wanted.contains(&backup.spec.manifest);
            if !backups.contains_key(&id) {
                missing.push(id);
            } else if !is_protected
                && is_flagged(&id)
                && Some(backup.meta.generation) <= restored_from
            {
                reprotected.push(CatalogChange::Protected { backup: backup.meta.id });
            } else if is_protected != is_flagged(&id) {
                flags.push(((id, is_protected), backup.status.stored.scope));
            }
        }
        missing.retain(|id| self.entry(&self.context.state(), id).is_some_and(is_stored));
        self.record(reprotected).await?;
        for (scope, flags) in batches(flags, LARGE_BATCH) {
            self.run_in(scope, MaintenanceStep::Protect(flags.into_iter().collect())).await?;
        }
        let saved = before.backups_in(self.access.id).filter(|it| {
            let is_new = is_stored(it) && it.spec.protected && !it.status.protection_saved;
            is_new && backups.contains_key(&it.spec.manifest.to_string())
        });
        let saved = saved.map(|it| CatalogChange::ProtectionSaved { backup: it.meta.id }).collect();
        self.record(saved).await?;
        let mut unknown = backups.clone();
        unknown.retain(|id, _| id.parse::<ObjectId>().is_ok() && self.is_unknown(&before, id));
        let key =
            self.access.secrets.key.as_ref().and_then(|key| key.parse::<RepositoryKey>().ok());
        let key = key.ok_or(OpenError::Key)?;
        for (scope, ids) in batches(unknown.clone(), SMALL_BATCH) {
            let mut changes = Vec::new();
            for (id, found) in self.run_in(scope, MaintenanceStep::Describe(ids)).await?.described {
                if let (Ok(manifest), Ok(())) = (id.parse(), found.metadata.check()) {
                    changes.push(CatalogChange::Found {
                        manifest,
                        protected: is_flagged(&id),
                        stored: StoredManifest { scope, digest: Some(found.digest) },
                        author: key.author(scope, &id, found.digest, found.signature.as_ref()),
                        metadata: Box::new(found.metadata),
                    });
                }
            }
            self.record(changes).await?;
        }
        let after = self.context.state();
        let skipped = unknown.keys().filter(|id| self.is_unknown(&after, id)).count();
        Ok(Listing { backups, missing, added: unknown.len() - skipped, skipped })
    }

    /// Whether the backup `id` in `scope` counts. A host can give a backup in its own scope any id.
    fn belongs(&self, state: &State, id: &str, scope: KeyScope) -> bool {
        let is_trashed = id.parse().is_ok_and(|id| state.is_backup_trashed(self.access.id, id));
        let is_in_place = match self.entry(state, id).filter(|it| it.status.metadata.is_some()) {
            Some(known) => known.status.stored.scope == scope,
            None if parse_control_plane_id(id).is_some() => scope.site().is_none(),
            None => scope != KeyScope::ControlPlane,
        };
        is_in_place && !is_trashed && self.may_have(scope)
    }

    async fn expired(
        &self,
        listed: &BTreeMap<String, KeyScope>,
        by: &RepositorySettings,
    ) -> BTreeSet<String> {
        let listed = listed.keys().cloned().collect();
        let (state, id, settings) = (self.context.state(), self.access.id, by.clone());
        let now = self.context.source.clock.timestamp();
        run_blocking(move || retention::expired(&state, id, &listed, &settings, now)).await
    }

    async fn record_damage(&self, damaged: &BTreeMap<String, String>) -> Result<()> {
        let changes = self.changes(damaged.keys(), |id, backup| CatalogChange::Verified {
            backup,
            damage: Some(bounded(&damaged[id])),
        });
        self.record(changes).await
    }

    /// Marks backups as damaged, and fails if there are any.
    async fn report_damage(&self, mut damaged: BTreeMap<String, String>) -> Result<()> {
        self.record_damage(&damaged).await?;
        let (count, state) = (damaged.len(), self.context.state());
        let Some((id, cause)) = damaged.pop_first() else { return Ok(()) };
        let backup = self.entry(&state, &id).map_or(id, |it| it.meta.name.to_string());
        Err(MaintenanceError::Damaged { count, backup, cause })
    }

    /// Builds a change for each of `ids` that is in the catalog, from that id and its catalog id.
    fn changes<'i>(
        &self,
        ids: impl IntoIterator<Item = &'i String>,
        change: impl Fn(&str, ObjectId) -> CatalogChange,
    ) -> Vec<CatalogChange> {
        let state = self.context.state();
        ids.into_iter().filter_map(|id| Some(change(id, self.entry(&state, id)?.meta.id))).collect()
    }

    fn entry<'s>(&self, state: &'s State, id: &str) -> Option<&'s Backup> {
        state.backup_at(self.access.id, id.parse().ok()?)
    }

    fn is_unknown(&self, state: &State, id: &str) -> bool {
        self.entry(state, id).is_none_or(|backup| backup.state() == BackupState::Failed)
    }
}

fn is_stored(backup: &Backup) -> bool {
    matches!(backup.state(), BackupState::Complete | BackupState::Damaged)
}

/// Returns the id of a backup in its repository, with its scope.
fn located(backup: &Backup) -> (String, KeyScope) {
    (backup.spec.manifest.to_string(), backup.status.stored.scope)
}
