//! Queries on storage pools: sharing, health, capacity and admission of new disks.
//!
//! A shared pool is charged once for a disk, when the VM is accepted. A local directory is charged
//! on a host, when the VM is placed.

use novacron_protocol::limits::{DISK_REMOVALS_MAX, VMS_MAX};
use novacron_protocol::storage::pool::{
    DesiredPassphrase, DesiredPool, PoolBackend, PoolFeature, PoolHealth, PoolState,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, Name, ObjectId, VmId, VolumeId};

use super::State;
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::host::{Host, HostKey};
use crate::resources::pool::StoragePool;
use crate::resources::vm::Vm;
use crate::store::DEFAULT_PROJECT;

impl State {
    /// Finds a shared pool whose manager has yet to remove the disks of the deleted `vm`.
    pub(crate) fn pool_removing(&self, vm: VmId) -> Option<&StoragePool> {
        self.pools().find(|pool| pool.status.removals.contains_key(&vm))
    }

    pub fn pools(&self) -> impl Iterator<Item = &StoragePool> {
        self.resources.pools.iter()
    }

    pub fn pool(&self, name: &Name) -> Option<&StoragePool> {
        self.resources.pools.by_name(DEFAULT_PROJECT, name)
    }

    /// Whether `pool` is shared. `None`, a host's default location, is not.
    pub fn is_shared_pool(&self, pool: Option<&Name>) -> bool {
        pool.and_then(|name| self.pool(name)).is_some_and(StoragePool::is_shared)
    }

    /// Finds one of `pools` whose backend lacks `feature`.
    pub(crate) fn pool_without<'a>(
        &self,
        feature: PoolFeature,
        pools: impl Iterator<Item = Option<&'a Name>>,
    ) -> Option<&StoragePool> {
        let mut pools = pools.filter_map(|name| self.pool(name?));
        pools.find(|pool| !pool.spec.settings.backend.supports(feature))
    }

    /// Whether any disk of `vm` is in a shared pool.
    pub fn has_shared_disks(&self, vm: &Vm) -> bool {
        vm.disk_pools().any(|(pool, _)| self.is_shared_pool(pool))
    }

    /// Whether `vm` has disks, and all of them are in shared pools.
    pub fn are_disks_shared(&self, vm: &Vm) -> bool {
        self.are_disks_in(vm, StoragePool::is_shared)
    }

    /// Whether `vm` has disks, and the storage of each one stops a second writer.
    pub fn are_disks_fenced(&self, vm: &Vm) -> bool {
        self.are_disks_in(vm, |pool| pool.status.fences)
    }

    fn are_disks_in(&self, vm: &Vm, matches: fn(&StoragePool) -> bool) -> bool {
        let mut pools = vm.disk_pools().map(|(pool, _)| self.pool(pool?)).peekable();
        pools.peek().is_some() && pools.all(|pool| pool.is_some_and(matches))
    }

    /// The size of the disks that a migration of `vm` must copy.
    pub fn local_disk_size(&self, vm: &Vm) -> ByteCount {
        vm.disk_pools().filter(|(pool, _)| !self.is_shared_pool(*pool)).map(|(_, size)| size).sum()
    }

    /// The connected hosts on which `pool` has this `health`.
    pub fn pool_hosts<'a>(
        &'a self,
        pool: &StoragePool,
        health: PoolHealth,
    ) -> impl Iterator<Item = &'a Host> + use<'a> {
        self.hosts_with(&HostKey::Pool(pool.meta.id, health))
    }

    /// The connected hosts that have checked `pool` and cannot use it.
    pub fn failing_hosts<'a>(
        &'a self,
        pool: &StoragePool,
    ) -> impl Iterator<Item = &'a Host> + use<'a> {
        let mismatched = self.pool_hosts(pool, PoolHealth::Mismatched);
        mismatched.chain(self.pool_hosts(pool, PoolHealth::Unavailable))
    }

    /// Summarises the health of `pool` on its connected hosts.
    pub fn pool_state(&self, pool: &StoragePool) -> PoolState {
        let any = |health| self.pool_hosts(pool, health).next().is_some();
        let is_failing = self.failing_hosts(pool).next().is_some();
        let is_starting = match self.pool_manager(pool).filter(|_| pool.status.token.is_none()) {
            // The other hosts wait for the manager.
            Some(manager) => manager.pool_health(&pool.meta.name) == Some(PoolHealth::Pending),
            None => any(PoolHealth::Pending),
        };
        match any(PoolHealth::Ready) {
            true if pool.is_full() => PoolState::Full,
            true if is_failing => PoolState::Degraded,
            _ if is_starting => PoolState::Pending,
            true if pool.is_shared() && pool.status.space.is_none() => PoolState::Pending,
            true => PoolState::Ready,
            false => PoolState::Unavailable,
        }
    }

    /// Says so if the SAN of `pool` takes `host` for another connected host, as with two hosts from one image.
    pub fn initiator_conflict(&self, pool: &StoragePool, host: &Host) -> Option<String> {
        let initiator = |it: &Host| it.pool_report(pool.meta.id)?.initiator;
        let own = initiator(host).filter(|_| host.is_connected())?;
        let is_twin = |it: &&Host| it.meta.id != host.meta.id && initiator(it) == Some(own);
        let name = match pool.spec.settings.backend {
            PoolBackend::Iscsi { .. } => "name in /etc/iscsi/initiatorname.iscsi",
            _ => "ID in /etc/nvme/hostid",
        };
        let other = [PoolHealth::Ready, PoolHealth::Pending]
            .into_iter()
            .flat_map(|health| self.pool_hosts(pool, health))
            .chain(self.failing_hosts(pool))
            .find(is_twin)?;
        Some(format!("it has the same {name} as {other}; change one, and reboot that host"))
    }

    /// Explains why `host` cannot use `pool`. The text can name paths and servers.
    pub fn pool_problem(&self, pool: &StoragePool, host: &Host) -> String {
        let Some(report) = host.pool_report(pool.meta.id) else {
            return "it has not checked the pool yet".to_owned();
        };
        if let Some(conflict) = self.initiator_conflict(pool, host) {
            return conflict;
        }
        let owner = report.token.and_then(|token| self.pool_with_token(token));
        match (report.health, owner) {
            (_, Some(owner)) if owner.meta.id != pool.meta.id => {
                format!("it sees the storage of {owner}")
            }
            _ if !report.message.is_empty() => report.message.clone(),
            (PoolHealth::Ready, Some(_))
                if host.pool_health(&pool.meta.name) == Some(PoolHealth::Pending) =>
            {
                "it has yet to test its file locks with another host".to_owned()
            }
            (PoolHealth::Ready, Some(_)) => "it does not see the file locks of other hosts; mount \
                the file system with locking enabled"
                .to_owned(),
            (PoolHealth::Ready | PoolHealth::Mismatched, _) if pool.status.token.is_some() => {
                "it sees different storage than the other hosts".to_owned()
            }
            _ => "the pool is not initialised yet".to_owned(),
        }
    }

    pub(crate) fn pool_with_token(&self, token: ObjectId) -> Option<&StoragePool> {
        self.pools().find(|pool| pool.status.token == Some(token))
    }

    /// The host that measures a shared pool and manages its volumes. It may be unreachable.
    pub fn pool_manager(&self, pool: &StoragePool) -> Option<&Host> {
        self.host(pool.status.manager?)
    }

    /// The detached volumes of all shared pools, each with its pool's manager.
    pub(crate) fn shared_volumes(&self) -> impl Iterator<Item = (&Host, &Volume)> {
        let managed = self.pools().filter_map(|pool| Some((self.pool_manager(pool)?, pool)));
        managed.flat_map(|(host, pool)| pool.volumes().map(move |volume| (host, volume)))
    }

    /// Finds a detached volume that is on `host` or in a shared pool.
    pub fn volume_from<'a>(&'a self, host: &'a Host, id: VolumeId) -> Option<&'a Volume> {
        let shared = || self.pools().flat_map(StoragePool::volumes).find(|it| it.id == id);
        host.volume(id).or_else(shared)
    }

    /// The detached volumes in `pool`. For a local directory, this scans all hosts.
    pub fn pool_volumes<'a>(&'a self, pool: &'a StoragePool) -> Vec<&'a Volume> {
        if pool.is_shared() {
            return pool.volumes().collect();
        }
        let all = self.hosts().flat_map(Host::volumes);
        all.filter(|volume| volume.pool.as_ref() == Some(&pool.meta.name)).collect()
    }

    /// The space for disks in `pool`; for a local directory, summed over the hosts that can use it.
    pub fn pool_capacity(&self, pool: &StoragePool) -> ByteCount {
        if pool.is_shared() {
            return pool.status.space.unwrap_or_default().capacity;
        }
        let hosts = self.pool_hosts(pool, PoolHealth::Ready);
        hosts.filter_map(|host| host.disk_capacity(Some(&pool.meta.name))).map(|it| it.disk).sum()
    }

    /// The total virtual size of the disks and volumes in `pool`.
    pub fn pool_allocated(&self, pool: &StoragePool) -> ByteCount {
        // A claimed volume is listed until it is attached, and already counts as a disk.
        let volumes = self.pool_volumes(pool).into_iter();
        let unclaimed = volumes.filter(|it| self.volume_user(it.id).is_none()).map(|it| it.size);
        let kept = pool.status.removals.values().map(|removal| removal.kept);
        let reservations = self.resources.reservations.iter();
        let reserved = reservations.filter_map(|it| it.spec.usage.pools.get(&pool.meta.name));
        pool.status.vm_bytes + unclaimed.chain(kept).chain(reserved.copied()).sum::<ByteCount>()
    }

    /// Checks that `project` may add `added` bytes of disks to a pool, and that a shared pool has
    /// space for them.
    ///
    /// # Errors
    /// If the pool is missing, closed to the project or full.
    pub fn check_pool_space(
        &self,
        project: &Name,
        name: &Name,
        added: ByteCount,
    ) -> Result<(), Rejection> {
        let Some(pool) = self.pool(name) else {
            return Err(Rejection::invalid("pool", format!("there is no pool {name}")));
        };
        if !pool.spec.settings.allows(project) {
            let message = format!("project {project} is not among the projects of {pool}");
            return Err(Rejection::invalid("pool", message));
        }
        let Some(allocatable) = pool.allocatable().filter(|_| added > ByteCount::ZERO) else {
            return Ok(());
        };
        let free = allocatable.saturating_sub(self.pool_allocated(pool));
        let cause = if pool.is_full() {
            "its storage is full".to_owned()
        } else if pool.status.removals.len() >= VMS_MAX {
            "the disks of too many deleted VMs await removal".to_owned()
        } else if added <= free {
            return Ok(());
        } else if project.as_str() == DEFAULT_PROJECT {
            format!("only {free} is unallocated")
        } else {
            "it has too little unallocated space".to_owned()
        };
        let message = format!("cannot allocate {added} in {pool}: {cause}");
        Err(Rejection::new(RejectionCode::Infeasible, message).on("pool"))
    }

    /// Checks each pool in which the new or edited `vm` takes more space than before.
    pub(crate) fn check_pools(&self, vm: &Vm) -> Result<(), Rejection> {
        let stored = self.vm(vm.meta.id);
        for (name, size) in vm.pool_charges() {
            let mut counted = stored.map_or(ByteCount::ZERO, |it| retained_size(it, vm, &name));
            if size <= counted {
                continue;
            }
            let volumes = self.pool(&name).into_iter().flat_map(StoragePool::volumes);
            let is_newly_claimed = |volume: &&Volume| {
                vm.volumes().any(|id| id == volume.id) && self.volume_user(volume.id).is_none()
            };
            counted += volumes.filter(is_newly_claimed).map(|it| it.size).sum::<ByteCount>();
            let at = vm.spec.disks.iter().rposition(|disk| disk.pool.as_ref() == Some(&name));
            let field = at.map_or_else(|| "root/pool".to_owned(), |at| format!("disks/{at}/pool"));
            self.check_pool_space(&vm.meta.project, &name, size.saturating_sub(counted))
                .map_err(|rejection| rejection.on(&field))?;
        }
        Ok(())
    }

    /// The pools in the desired state of `host`, with their keys still encrypted.
    pub(super) fn desired_pools(&self, host: &Host) -> Vec<DesiredPool> {
        let is_manager = |pool: &StoragePool| pool.status.manager == Some(host.meta.id);
        let pools = || host.status.pools.keys().filter_map(|name| self.pool(name));
        // Each pool gets a share of the limit, so that a hung one does not hold up the others.
        let managed = pools().filter(|pool| is_manager(pool)).count().max(1);
        let (share, mut left) = (DISK_REMOVALS_MAX.div_ceil(managed), DISK_REMOVALS_MAX);
        let desired = pools().map(|pool| {
            let (settings, status) = (&pool.spec.settings, &pool.status);
            let count =
                if is_manager(pool) { status.removals.len().min(share).min(left) } else { 0 };
            left -= count;
            DesiredPool {
                host_labels: settings.host_labels.clone(),
                cache: settings.cache,
                nfs: settings.nfs.clone(),
                sealed: pool.spec.key.clone(),
                passphrase: pool.spec.passphrase.clone().map(DesiredPassphrase::Sealed),
                cluster: self.cluster().map(|it| it.id).filter(|_| pool.is_shared()),
                take_over_from: settings.take_over_from,
                token: status.token,
                is_manager: is_manager(pool),
                fences: status.fences,
                removals: status
                    .removals
                    .values()
                    .take(count)
                    .map(|it| it.request.clone())
                    .collect(),
                ..DesiredPool::new(pool.meta.id, pool.meta.name.clone(), settings.backend.clone())
            }
        });
        desired.collect()
    }
}

/// The space of `stored` in `pool`, without the disks that `edited` detaches. Those become volumes
/// and free nothing.
fn retained_size(stored: &Vm, edited: &Vm, pool: &Name) -> ByteCount {
    let disks = stored.spec.disks.iter().filter(|disk| disk.pool.as_ref() == Some(pool));
    let detached = disks.filter(|disk| edited.spec.disks.iter().all(|it| it.name != disk.name));
    let all = stored.pool_charges().get(pool).copied().unwrap_or_default();
    all.saturating_sub(detached.map(|disk| disk.size).sum())
}
