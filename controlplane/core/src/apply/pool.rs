//! Rules for storage pools, and the accounting and removal of VMs' disks in them.

mod hosts;

use std::collections::BTreeSet;
use std::path::Path;

use novacron_protocol::identity::project::unless_default;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::storage::pool::{
    DesiredPassphrase, DesiredPool, DiskRemoval, PoolBackend, PoolHealth, PoolSettings,
};
use novacron_protocol::vm::{DataDisk, DiskRetention, TargetState, VmSpec};
use novacron_protocol::{ByteCount, HostId, Name, ObjectId, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::constraints::site::most_beside;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::pool::{PendingRemoval, StoragePool, StoragePoolSpec, StoragePoolStatus};
use crate::resources::vm::Vm;
use crate::store::{Manifest, default_project};
use novacron_protocol::limits::POOLS_MAX;

impl Lifecycle for StoragePoolSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.store().check_new(new)?;
        tx.check_pool(new)?;
        let outcome = tx.create(new, format!("pool {} created", new.name))?;
        tx.publish_pool(&new.name);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &StoragePool, new: &Manifest<Self>) -> ApplyResult {
        tx.check_pool(new)?;
        // The token proves that new monitors lead to the same storage.
        if old.spec.settings.backend.location() != new.spec.settings.backend.location() {
            let message = format!("cannot change the location of {old}; create another pool");
            return Err(Rejection::invalid("backend", message));
        }
        if old.status.token.is_some() && old.spec.passphrase != new.spec.passphrase {
            let message = format!(
                "cannot change the encryption of {old}; create another pool, and move the disks there"
            );
            return Err(Rejection::invalid("passphrase", message));
        }
        let outcome = tx.replace(old, new, format!("{old} updated"));
        if old.spec != new.spec {
            tx.update_pool(new.id, |status| status.failed_managers.clear());
            tx.publish_pool(&new.name);
        }
        Ok(outcome)
    }

    fn delete(tx: &mut Transaction<'_>, pool: &StoragePool) -> ApplyResult {
        if let Some(user) = tx.describe_pool_use(pool) {
            return Err(conflict!("cannot delete {pool}: {user}"));
        }
        tx.forget_trash(|place| place.pool() == Some(&pool.meta.name));
        let outcome = tx.delete(pool);
        tx.publish_pool(&pool.meta.name);
        Ok(outcome)
    }
}

impl Transaction<'_> {
    /// Changes the status of a pool. It keeps the generation, so that reports and new VMs do not make
    /// an edit of the pool fail.
    fn update_pool(&mut self, id: ObjectId, change: impl FnOnce(&mut StoragePoolStatus)) {
        if let Some(generation) = self.resources.pools.get(id).map(|pool| pool.meta.generation) {
            self.resources.pools.modify(id, generation, |_, status| change(status));
        }
    }

    fn check_pool(&self, new: &Manifest<StoragePoolSpec>) -> Result<(), Rejection> {
        let settings = &new.spec.settings;
        new.spec
            .key
            .iter()
            .chain(&new.spec.passphrase)
            .try_for_each(|key| self.check_sealed(key))?;
        settings.projects.iter().try_for_each(|name| self.require_project(name).map(drop))?;
        let others = || self.pools().filter(|other| other.meta.id != new.id);
        let count =
            most_beside(&settings.host_labels, others().map(|it| &it.spec.settings.host_labels));
        check_limit(count, POOLS_MAX, "pools that one site can have")?;
        self.check_not_offered(settings.backend.path(), "pool")?;
        let mut others = others();
        match others.find(|other| locations_overlap(settings, &other.spec.settings)) {
            Some(other) => Err(conflict!(
                "cannot use {} for pool {}: {other} is in {}",
                settings.backend,
                new.name,
                other.spec.settings.backend
            )),
            None => Ok(()),
        }
    }

    /// Names something that still needs `pool`.
    fn describe_pool_use(&self, pool: &StoragePool) -> Option<String> {
        let (name, status) = (Some(&pool.meta.name), &pool.status);
        let uses = |spec: &VmSpec| {
            spec.root.pool.as_ref() == name || spec.disks.iter().any(|it| it.pool.as_ref() == name)
        };
        let mut hosts = self.hosts().filter(|_| !pool.is_shared());
        if let Some(host) = hosts.find(|it| it.status.leftovers.iter().any(|vm| uses(&vm.spec))) {
            return Some(format!("{host} has yet to release the disks of its former VMs"));
        }
        if self
            .volume_moves()
            .any(|moving| [&moving.from, &moving.to].map(Option::as_ref).contains(&name))
        {
            return Some("a volume is moving into or out of it".to_owned());
        }
        // Storage that is permanently lost cannot be emptied. Deleting its pool deletes no data.
        self.pool_hosts(pool, PoolHealth::Ready).next()?;
        match (self.pool_volumes(pool).len(), status.removals.len()) {
            (0, 0) => {
                let entry = self.trash.kept_at(|place| place.pool() == name)?;
                Some(format!("its trash has {entry}; restore or purge that first"))
            }
            (0, vms) => Some(format!("the disks of {vms} deleted VM(s) are still being removed")),
            (volumes, _) => Some(format!("it has {volumes} volume(s); delete or move them first")),
        }
    }

    /// Re-registers the pools of `host` that were created after the restored backup was taken.
    pub(crate) fn resync_pools(&mut self, host: HostId, held: &[DesiredPool]) -> ApplyResult {
        self.check_needs_resync(host)?;
        held.iter()
            .flat_map(|it| it.sealed.iter().chain(sealed_passphrase(it)))
            .try_for_each(|key| self.check_sealed(key))?;
        for pool in held {
            let settings = PoolSettings {
                host_labels: pool.host_labels.clone(),
                cache: pool.cache,
                nfs: pool.nfs.clone(),
                // Hosts do not know the pool's projects. Existing disks stay usable regardless.
                projects: vec![default_project()],
                ..PoolSettings::new(pool.backend.clone())
            };
            let passphrase = sealed_passphrase(pool).cloned();
            if settings.first_error().is_some() || passphrase.is_some() != pool.passphrase.is_some()
            {
                continue;
            }
            let spec = StoragePoolSpec { settings, key: pool.sealed.clone(), passphrase };
            let message = format!("pool {} re-registered for the default project only", pool.name);
            let charged = self.drop_replaced_pool(host, pool);
            let is_new =
                self.create(&Manifest::new(pool.id, pool.name.clone(), spec), message).is_ok();
            charged.into_iter().for_each(|vm| self.charge_pools(vm));
            let known = self.resources.pools.get(pool.id);
            if is_new || known.is_some_and(|known| pool.fences && !known.status.fences) {
                // A token makes the passphrase final, and a restored one may have been corrected since.
                let has_passphrase = pool.passphrase.is_some()
                    || known.is_some_and(|it| it.spec.passphrase.is_some());
                let token = pool.token.filter(|_| is_new || !has_passphrase);
                self.update_pool(pool.id, |status| {
                    (status.token, status.fences) = (status.token.or(token), pool.fences);
                });
                self.publish_pool(&pool.name);
            }
        }
        Ok(Outcome::Host(host))
    }

    /// Deletes the restored pool with the name of `held`, if that has taken its place since the backup.
    /// Returns the VMs that had disks in it.
    fn drop_replaced_pool(&mut self, host: HostId, held: &DesiredPool) -> Vec<VmId> {
        let Some(restored) = self.pool(&held.name).filter(|it| it.meta.id != held.id).cloned()
        else {
            return Vec::new();
        };
        // A host that had not used the restored pool may have been away since before it was created.
        let is_newer =
            self.host(host).and_then(|it| it.pool_health(&held.name)) == Some(PoolHealth::Ready);
        let (host, outcome) =
            (self.host_name(Some(host)), if is_newer { "replaces" } else { "is not" });
        self.record_difference(&format!(
            "the pool in {} of host {host} {outcome} {restored}",
            held.backend
        ));
        if !is_newer {
            return Vec::new();
        }
        self.forget_trash(|place| place.pool() == Some(&held.name));
        self.delete(&restored);
        self.publish_pool(&held.name);
        restored.status.vms.keys().copied().collect()
    }

    /// Runs after each accepted command.
    pub(crate) fn update_pools(&mut self) {
        if self.resources.pools.is_empty() {
            return;
        }
        let vms = self.changed.iter().filter_map(|id| match id {
            ResourceId::Vm(id) => Some(*id),
            _ => None,
        });
        for id in vms.collect::<BTreeSet<_>>() {
            self.charge_pools(id);
        }
        for host in self.vacated.clone() {
            self.refresh_host_pools(host);
        }
        for id in self.resources.pools.ids_where(StoragePool::is_shared) {
            self.elect_manager(id);
        }
    }

    /// Records the space that a new, changed or removed VM takes in each pool.
    pub(crate) fn charge_pools(&mut self, id: VmId) {
        let vm = self.vm(id);
        let charges = vm.map(Vm::pool_charges).unwrap_or_default();
        let is_detaching = vm.is_some_and(|vm| !vm.status.detached.is_empty());
        let changes = self.pools().filter_map(|pool| {
            let (old, new) = (pool.status.vms.get(&id), charges.get(&pool.meta.name));
            // A disk that has left the spec is the VM's until the host has made it a volume.
            let new = if is_detaching { new.max(old) } else { new };
            (old != new).then_some((pool.meta.id, new.copied()))
        });
        for (pool, size) in changes.collect::<Vec<_>>() {
            self.update_pool(pool, |status| {
                let old = status.vms.remove(&id).unwrap_or_default();
                status.vms.extend(size.map(|size| (id, size)));
                status.vm_bytes = status.vm_bytes.saturating_sub(old) + size.unwrap_or_default();
            });
        }
    }

    /// Asks the managers to remove the shared disks of a deleted VM. This is the only way in which
    /// a VM's deletion reaches a shared pool, so it works without the VM's host.
    pub(crate) fn remove_shared_disks(&mut self, vm: &Vm) {
        let was_placed = vm.status.host.is_some() || !vm.status.former_hosts.is_empty();
        if vm.status.target != TargetState::Absent || vm.status.is_stale_copy || !was_placed {
            return;
        }
        let id = vm.meta.id;
        let pools = self.pools().filter(|pool| pool.is_shared()).filter_map(|pool| {
            let removal = removal_from(vm, &pool.meta.name, *pool.status.vms.get(&id)?);
            Some((pool.meta.id, pool.status.manager, removal))
        });
        for (pool, manager, removal) in pools.collect::<Vec<_>>() {
            self.update_pool(pool, |status| drop(status.removals.insert(id, removal)));
            if let Some(manager) = manager {
                self.touch_host(manager);
            }
        }
    }
}

const fn sealed_passphrase(pool: &DesiredPool) -> Option<&Sealed> {
    match &pool.passphrase {
        Some(DesiredPassphrase::Sealed(sealed)) => Some(sealed),
        _ => None,
    }
}

/// Selects the disks of the deleted `vm` to delete from `pool`, in which it takes `size`.
fn removal_from(vm: &Vm, pool: &Name, size: ByteCount) -> PendingRemoval {
    let deletes = vm.desired().retention != DiskRetention::All;
    let deleted = || vm.spec.disks.iter().filter(|disk| deletes && disk.volume.is_none());
    let is_here = |disk: &&DataDisk| disk.pool.as_ref() == Some(pool);
    let root = (deletes && vm.spec.root.pool.as_ref() == Some(pool)).then(|| vm.root_disk());
    let freed = deleted().filter(is_here).map(|disk| disk.size).chain(root).sum();
    let request = DiskRemoval {
        vm: vm.meta.id,
        epoch: vm.status.epoch,
        name: vm.meta.name.clone(),
        project: unless_default(&vm.meta.project),
        deletes_root: deletes,
        trash: vm.status.trash,
        deleted_disks: deleted().map(|disk| disk.name.clone()).collect(),
    };
    PendingRemoval { request, kept: size.saturating_sub(freed) }
}

/// Whether one host could have both pools, with one's directory inside the other's, or on one thin pool
/// or ZFS pool.
fn locations_overlap(a: &PoolSettings, b: &PoolSettings) -> bool {
    let excludes =
        |(key, value): (&str, &str)| b.host_labels.value(key).is_some_and(|it| it != value);
    let paths = a.backend.path().map(Path::new).zip(b.backend.path().map(Path::new));
    let is_same = match (&a.backend, &b.backend) {
        // Both would promise the same free space.
        (PoolBackend::Zfs { dataset: a }, PoolBackend::Zfs { dataset: b }) => {
            a.split('/').next() == b.split('/').next()
        }
        (a, b) if a.is_san() => a.location() == b.location(),
        (a, b) => !a.is_shared() && a == b,
    };
    (is_same || paths.is_some_and(|(a, b)| a.starts_with(b) || b.starts_with(a)))
        && !a.host_labels.iter().any(excludes)
}
