//! Assigns pools to hosts, records the hosts' reports, and chooses the managers of shared pools.

use std::collections::BTreeMap;

use novacron_protocol::host::HostInventory;
use novacron_protocol::limits::VOLUMES_PER_HOST_MAX;
use novacron_protocol::storage::pool::{LockSupport, PoolHealth, PoolReport};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{HostId, Name, ObjectId, VolumeId};

use crate::apply::transaction::Transaction;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostKey, HostPool};
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::pool::StoragePool;
use crate::resources::trash::TrashPlace;

/// Number of hosts that are considered as a pool's manager, or asked to initialise it.
const CANDIDATES_MAX: usize = 16;

impl Transaction<'_> {
    /// Sends a new, changed or deleted pool to its hosts. Scans all hosts.
    pub(super) fn publish_pool(&mut self, name: &Name) {
        for id in self.resources.hosts.ids() {
            self.refresh_host_pools(id);
            if self.host(id).is_some_and(|host| host.status.pools.contains_key(name)) {
                self.touch_host(id);
            }
        }
    }

    /// Derives which pools a host has, and whether it can use them.
    pub(crate) fn refresh_host_pools(&mut self, id: HostId) {
        let Some(host) = self.host(id) else { return };
        let entry =
            |pool: &StoragePool| Some((pool.meta.name.clone(), self.host_pool(pool, host)?));
        let pools: BTreeMap<Name, HostPool> = self.pools().filter_map(entry).collect();
        if pools == host.status.pools {
            return;
        }
        let has_same_pools = pools.keys().eq(host.status.pools.keys());
        let events = pools.iter().filter_map(|(name, new)| {
            let old = host.pool_health(name).unwrap_or(PoolHealth::Pending);
            let pool = self.pool(name).filter(|_| old != new.health)?;
            let (kind, message) = match (old, new.health) {
                (_, PoolHealth::Pending) | (PoolHealth::Pending, PoolHealth::Ready) => return None,
                (_, PoolHealth::Ready) => {
                    (EventKind::PoolRecovered, format!("{host} can use {pool}"))
                }
                _ => {
                    let problem = self.pool_problem(pool, host);
                    (EventKind::PoolUnavailable, format!("{host} cannot use {pool}: {problem}"))
                }
            };
            Some((kind, pool.meta.id, message))
        });
        for (kind, pool, message) in events.collect::<Vec<_>>() {
            self.emit(kind, ResourceId::Pool(pool), message);
        }
        self.update_host(id, |status| status.pools = pools);
        if !has_same_pools {
            self.touch_host(id);
        }
    }

    /// Returns the state of `pool` on `host`, or `None` if the host does not have the pool.
    fn host_pool(&self, pool: &StoragePool, host: &Host) -> Option<HostPool> {
        let (id, name, is_shared) = (pool.meta.id, &pool.meta.name, pool.is_shared());
        let inventory = host.status.inventory.as_ref().filter(|it| it.cloud.is_none())?;
        let known = host.status.pools.get(name);
        let is_selected = !inventory.is_witness && pool.spec.settings.selects(&host.meta.labels);
        let has_disks = || {
            let mut volumes = inventory.volumes.iter().filter(|_| !is_shared);
            host.status.allocated.pools.contains_key(name)
                || volumes.any(|volume| volume.pool.as_ref() == Some(name))
                || self
                    .trash
                    .places
                    .contains_key(&TrashPlace::Local(host.meta.id, Some(name.clone())))
                || (known.is_some() && !host.status.leftovers.is_empty())
        };
        if !is_selected && !has_disks() {
            return None;
        }
        let report = host.pool_report(id);
        let needs_locks = pool.status.fences && pool.spec.settings.backend.path().is_some();
        let locks = match report.map(|report| report.locks).unwrap_or_default() {
            LockSupport::Unknown => known.map(|known| known.locks).unwrap_or_default(),
            tested => tested,
        };
        let owner = report.and_then(|it| self.pool_with_token(it.token?)).map(|it| it.meta.id);
        let health = match report.map(|report| report.health) {
            Some(health) if health != PoolHealth::Ready => health,
            _ if !is_shared && inventory.pools.contains_key(name) => PoolHealth::Ready,
            None => PoolHealth::Pending,
            _ if owner.is_none() && pool.status.token.is_none() => PoolHealth::Pending,
            _ if owner != Some(id) => PoolHealth::Mismatched,
            _ if needs_locks && locks == LockSupport::Broken => PoolHealth::Unavailable,
            _ if needs_locks && locks == LockSupport::Unknown => PoolHealth::Pending,
            _ => PoolHealth::Ready,
        };
        let is_encrypted = pool.spec.passphrase.is_some();
        Some(HostPool { id, is_shared, is_selected, health, locks, is_encrypted })
    }

    /// Records what the new `inventory` of a host says about pools. `known` are the volumes in its
    /// previous inventory.
    pub(crate) fn observe_pools(
        &mut self,
        id: HostId,
        inventory: &HostInventory,
        known: &[Volume],
    ) {
        self.refresh_host_pools(id);
        for report in &inventory.pool_reports {
            self.adopt_token(id, report);
            let Some((pool, host)) = self.resources.pools.get(report.id).zip(self.host(id)) else {
                continue;
            };
            let name = pool.meta.name.clone();
            if !pool.is_shared() || host.pool_health(&name) != Some(PoolHealth::Ready) {
                continue;
            }
            let (mut status, mut removed) = (pool.status.clone(), Vec::new());
            let volumes = || inventory.volumes.iter().filter(|it| it.pool.as_ref() == Some(&name));
            status.announced.retain(|(by, it)| *by != id || volumes().any(|own| own.id == it.id));
            if status.manager == Some(id) && report.space.is_some() {
                (status.space, status.listed) = (report.space, volumes().cloned().collect());
                status.announced.retain(|(_, it)| volumes().all(|listed| listed.id != it.id));
                for vm in &report.removed {
                    removed.extend(status.removals.remove(vm).map(|_| *vm));
                }
            } else {
                let is_new = |new: &&Volume| {
                    !known.contains(new) && pool.volumes().all(|it| it.id != new.id)
                };
                status.announced.extend(volumes().filter(is_new).map(|it| (id, it.clone())));
                status.announced.truncate(VOLUMES_PER_HOST_MAX);
            }
            let starts_fencing = !status.fences && self.proves_fencing(pool, report);
            status.fences |= starts_fencing;
            let has_removed = status.removals.len() < pool.status.removals.len();
            if status != pool.status {
                self.update_pool(report.id, |stored| *stored = status);
            }
            // The restore of a volume is the only operation that outlives its VM.
            for vm in removed {
                if self.vm(vm).is_none() {
                    self.end_operation_on(OperationSubject::Vm(vm), OperationStatus::Done);
                }
            }
            if report.locks == LockSupport::Working {
                self.confirm_manager_locks(&name);
            }
            if starts_fencing {
                self.publish_pool(&name);
            } else if has_removed {
                self.touch_host(id);
            }
        }
    }

    /// Takes the identity of a new pool's storage from its manager, unless another pool has it.
    fn adopt_token(&mut self, host: HostId, report: &PoolReport) {
        let Some(pool) = self.resources.pools.get(report.id) else { return };
        let is_unused = report.token.is_some_and(|token| self.pool_with_token(token).is_none());
        let is_asked = pool.status.token.is_none() && pool.status.manager == Some(host);
        if is_asked && is_unused && report.health == PoolHealth::Ready {
            let name = pool.meta.name.clone();
            self.update_pool(report.id, |status| {
                (status.token, status.failed_managers) = (report.token, Vec::new());
            });
            self.publish_pool(&name);
        }
    }

    /// Records that another host has seen the lock of the pool's manager.
    fn confirm_manager_locks(&mut self, name: &Name) {
        let is_untested = |host: &&Host| {
            host.status.pools.get(name).is_some_and(|it| it.locks == LockSupport::Unknown)
        };
        let manager = self.pool(name).and_then(|pool| self.pool_manager(pool)).filter(is_untested);
        let Some(id) = manager.map(|host| host.meta.id) else { return };
        self.update_host(id, |status| {
            status.pools.entry(name.clone()).and_modify(|it| it.locks = LockSupport::Working);
        });
        self.observe_pools_again(id);
    }

    fn observe_pools_again(&mut self, id: HostId) {
        if let Some(inventory) = self.host(id).and_then(|host| host.status.inventory.clone()) {
            self.observe_pools(id, &inventory, &inventory.volumes);
            self.observe_trash(id, &inventory.trash);
        }
    }

    fn proves_fencing(&self, pool: &StoragePool, report: &PoolReport) -> bool {
        let is_disputed = || self.hosts_with(&HostKey::BrokenLocks(pool.meta.id)).next().is_some();
        pool.spec.settings.backend.fences_writers()
            || (report.locks == LockSupport::Working && !is_disputed())
    }

    /// Drops a volume that is being deleted before its pool's manager has listed it.
    pub(crate) fn forget_announced(&mut self, volume: VolumeId) {
        let has = |pool: &StoragePool| pool.status.announced.iter().any(|(_, it)| it.id == volume);
        for id in self.resources.pools.ids_where(has) {
            self.update_pool(id, |status| status.announced.retain(|(_, it)| it.id != volume));
        }
    }

    /// Replaces the manager of a shared pool if it cannot do its work and another host can.
    pub(super) fn elect_manager(&mut self, id: ObjectId) {
        let Some(pool) = self.resources.pools.get(id) else { return };
        let (old, failed) = (pool.status.manager, &pool.status.failed_managers);
        let is_new = pool.status.token.is_none();
        // Pending hosts need a manager too, to initialise the pool or to test their locks with.
        let has_ready = self.pool_hosts(pool, PoolHealth::Ready).next().is_some();
        let needed = if has_ready { PoolHealth::Ready } else { PoolHealth::Pending };
        let manager = self.pool_manager(pool).filter(|host| host.is_connected());
        let health = manager.and_then(|host| host.pool_health(&pool.meta.name));
        // Hosts that cannot write to new storage would otherwise take turns without end.
        let has_failed = is_new && health.is_some();
        if health == Some(needed) || (has_failed && failed.len() >= CANDIDATES_MAX) {
            return;
        }
        let may_succeed = |host: &&Host| {
            // A host gives no reason for waiting until it has checked the storage.
            let has_checked = host.pool_report(id).is_some_and(|it| !it.message.is_empty());
            !has_failed || (has_checked && !failed.contains(&host.meta.id))
        };
        let candidates = self.pool_hosts(pool, needed).take(CANDIDATES_MAX).filter(may_succeed);
        let load =
            |host: &HostId| self.pools().filter(|it| it.status.manager == Some(*host)).count();
        let Some(new) = candidates.map(|host| host.meta.id).min_by_key(load) else { return };
        self.update_pool(id, |status| {
            status.manager = Some(new);
            status.failed_managers.extend(old.filter(|_| has_failed));
        });
        for host in old.into_iter().chain([new]) {
            self.touch_host(host);
        }
        // A host that was the manager before may not have noticed the change, and then has nothing
        // new to report.
        self.observe_pools_again(new);
    }
}
