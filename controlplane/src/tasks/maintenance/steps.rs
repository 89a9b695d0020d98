//! The maintenance tasks, as sequences of steps and catalog changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{CatalogChange, TaskSummary};
use novacron_controlplane_core::resources::backup::catalog::Backup;
use novacron_protocol::ObjectId;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::backup::maintenance::{MaintenanceStep, StepOutput, parse_control_plane_id};
use novacron_protocol::backup::repository::{
    RepositoryAccess, RepositoryLocation, RepositorySettings,
};
use novacron_protocol::wire::hello::Peer;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::retention;
use super::worker::{MaintenanceError, RepositoryWorker, Result, bounded};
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
    /// The ids in the repository, except those in the trash.
    backups: BTreeSet<String>,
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

    /// Asks the connected hosts and members whether they see `value` in a directory repository. If
    /// the repository has a host or a site, asks only the hosts of its site.
    async fn probe_machines(&self, value: ObjectId) -> Vec<String> {
        if !matches!(self.access.location, RepositoryLocation::Directory { .. }) {
            return Vec::new();
        }
        let (context, state) = (self.context, self.context.state());
        let home = state.maintenance_host(&self.repository);
        let mut machines: Vec<_> = (state.own_hosts())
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
        let expired = self.expired(listed, &self.repository.spec.settings).await;
        let (control_plane, vms): (Vec<_>, Vec<_>) =
            expired.into_iter().partition(|id| parse_control_plane_id(id).is_some());
        let mut deleted = self.run(MaintenanceStep::Delete(control_plane)).await?.backups.len();
        self.record(self.changes(&vms, |_, backup| CatalogChange::Expired { backup })).await?;
        while !self.marked().is_empty() {
            sleep(DELETION_POLL_INTERVAL).await;
        }
        deleted += vms.iter().filter(|id| self.entry(&self.context.state(), id).is_none()).count();
        let step = MaintenanceStep::Prune { now: self.context.source.clock.timestamp(), immediate };
        let StepOutput { freed, stored, waiting_packs, .. } = self.run(step).await?;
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

    pub(super) async fn verify(&self) -> Result<TaskSummary> {
        let Listing { backups, missing, .. } = self.list().await?;
        let mut damaged: BTreeMap<_, _> =
            missing.into_iter().map(|id| (id, "its manifest is missing".to_owned())).collect();
        let (mut intact, mut damaged_pack) = (0, None);
        for batch in Vec::from_iter(backups).chunks(LARGE_BATCH) {
            let output = self.run(MaintenanceStep::Verify(batch.to_vec())).await?;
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
        let ids = Vec::from_iter(
            state
                .unsaved_protections(self.access.id)
                .take(SMALL_BATCH)
                .map(|it| it.spec.manifest.to_string()),
        );
        drop(state);
        self.run(MaintenanceStep::Protect(ids.iter().map(|id| (id.clone(), true)).collect()))
            .await?;
        self.record(self.changes(&ids, |_, backup| CatalogChange::ProtectionSaved { backup })).await
    }

    /// Marks the backups that need a part of a pack that some reader has found damaged.
    pub(super) async fn find_damage(&self) -> Result<()> {
        let state = self.context.state();
        let complete =
            state.backups_in(self.access.id).filter(|it| it.state() == BackupState::Complete);
        let ids = Vec::from_iter(complete.map(|backup| backup.spec.manifest.to_string()));
        drop(state);
        if ids.is_empty()
            || self.run(MaintenanceStep::FindDamage(Vec::new())).await?.damaged_pack.is_none()
        {
            return Ok(());
        }
        for batch in ids.chunks(LARGE_BATCH) {
            let output = self.run(MaintenanceStep::FindDamage(batch.to_vec())).await?;
            self.record_damage(&output.damaged).await?;
        }
        Ok(())
    }

    pub(super) async fn sync(&self, to: &RepositoryWorker<'_>) -> Result<TaskSummary> {
        let (listed, settings) = (self.list().await?.backups, &to.repository.spec.settings);
        // The destination's next prune would delete these, and each sync would copy them again.
        let expired = self.expired(listed.clone(), settings).await;
        let state = self.context.state();
        let mut wanted: Vec<_> = listed.difference(&expired).cloned().collect();
        wanted.retain(|id| match self.entry(&state, id) {
            Some(it) => it.state() == BackupState::Complete && settings.allows(&it.meta.project),
            None => settings.projects.is_empty(),
        });
        drop(state);
        // A host can usually reach a central repository, but not the other way round.
        let mut runner = self.repository.clone();
        runner.spec.settings.host = runner.spec.settings.host.or(settings.host.clone());
        runner.spec.settings.site = runner.spec.settings.site.or(settings.site.clone());
        let runner =
            Self { context: self.context, repository: runner, access: self.access.clone() };
        let (mut copied, mut damaged) = (0, BTreeMap::new());
        for batch in wanted.chunks(LARGE_BATCH) {
            let (backups, to) = (batch.to_vec(), Box::new(to.access.clone()));
            let output = runner.run(MaintenanceStep::Copy { backups, to }).await?;
            copied += output.backups.len();
            damaged.extend(output.damaged);
        }
        to.list().await?;
        self.report_damage(damaged).await?;
        Ok(format!("{copied} backup(s) copied to {}", to.repository).into())
    }

    /// Removes a batch of the backups that are marked for deletion.
    pub(super) async fn delete_marked(&self) -> Result<()> {
        let marked = self.marked();
        let output = match self.run(MaintenanceStep::Delete(marked.clone())).await {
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

    fn marked(&self) -> Vec<String> {
        let state = self.context.state();
        let marked = state.deleting_backups().filter(|it| it.spec.repository == self.access.id);
        marked.take(SMALL_BATCH).map(|it| it.spec.manifest.to_string()).collect()
    }

    /// Lists the repository, adds unknown backups to the catalog, and saves the catalog's
    /// protection flags in the repository.
    async fn list(&self) -> Result<Listing> {
        // Comparing with the earlier state ignores backups that complete or are deleted meanwhile.
        let before = self.context.state();
        let StepOutput { mut backups, protected, .. } = self.run(MaintenanceStep::List).await?;
        backups
            .retain(|id| !id.parse().is_ok_and(|id| before.is_backup_trashed(self.access.id, id)));
        let (mut missing, mut flags) = (Vec::new(), BTreeMap::new());
        let wanted = retention::protected_manifests(&before);
        // A catalog entry from before a control-plane restore may lack a later protection.
        let restored_from = before.last_restore().map(|restore| restore.from);
        let mut reprotected = Vec::new();
        for backup in before.backups_in(self.access.id).filter(|it| is_stored(it)) {
            let id = backup.spec.manifest.to_string();
            let is_protected = wanted.contains(&backup.spec.manifest);
            if !backups.contains(&id) {
                missing.push(id);
            } else if !is_protected
                && protected.contains(&id)
                && Some(backup.meta.generation) <= restored_from
            {
                reprotected.push(CatalogChange::Protected { backup: backup.meta.id });
            } else if is_protected != protected.contains(&id) {
                flags.insert(id, is_protected);
            }
        }
        missing.retain(|id| self.entry(&self.context.state(), id).is_some_and(is_stored));
        self.record(reprotected).await?;
        if !flags.is_empty() {
            self.run(MaintenanceStep::Protect(flags)).await?;
        }
        let saved = before.backups_in(self.access.id).filter(|it| {
            let is_new = is_stored(it) && it.spec.protected && !it.status.protection_saved;
            is_new && backups.contains(&it.spec.manifest.to_string())
        });
        let saved = saved.map(|it| CatalogChange::ProtectionSaved { backup: it.meta.id }).collect();
        self.record(saved).await?;
        let mut unknown = Vec::from_iter(backups.iter().cloned());
        unknown.retain(|id| id.parse::<ObjectId>().is_ok() && self.is_unknown(&before, id));
        for batch in unknown.chunks(SMALL_BATCH) {
            let mut changes = Vec::new();
            for (id, metadata) in
                self.run(MaintenanceStep::Describe(batch.to_vec())).await?.metadata
            {
                if let (Ok(manifest), Ok(())) = (id.parse(), metadata.check()) {
                    let (metadata, protected) = (Box::new(metadata), protected.contains(&id));
                    changes.push(CatalogChange::Found { manifest, metadata, protected });
                }
            }
            self.record(changes).await?;
        }
        let after = self.context.state();
        let skipped = unknown.iter().filter(|id| self.is_unknown(&after, id)).count();
        Ok(Listing { backups, missing, added: unknown.len() - skipped, skipped })
    }

    async fn expired(&self, listed: BTreeSet<String>, by: &RepositorySettings) -> BTreeSet<String> {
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
