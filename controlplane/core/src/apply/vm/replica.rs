//! Placement, status and promotion of disk replicas.

use std::collections::BTreeSet;

use novacron_protocol::identity::project::unless_default;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus};
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::{HostId, VmId};

use super::check_feasible;
use crate::apply::transaction::Transaction;
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::replica::{Replica, ReplicaSet, format_minute};

impl Transaction<'_> {
    /// Makes a host the destination of a VM's disk replication, after checking that the host is
    /// still suitable.
    pub(crate) fn place_replica(&mut self, id: VmId, host_id: HostId) -> ApplyResult {
        let vm = self.resources.vms.require(id)?;
        self.admit(vm, VmRequest::PlaceReplica)?;
        if vm.spec.replicate.is_none() || vm.status.host.is_none() {
            return Err(conflict!(
                "cannot place a replica of {vm}: it is unreplicated or unplaced"
            ));
        }
        let host = self.require_host(host_id)?;
        check_feasible(vm, host, &constraints::reasons_against_replica(self, vm, host))?;
        // Until the host learns of that order, it would let the new disks overwrite the replica.
        if self.is_retaining_replica(host_id, id) && !self.is_from_0_2 {
            return Err(conflict!("{host} is still setting an earlier replica of {vm} aside"));
        }
        if vm.replica_ahead().is_some_and(|it| it.host != host_id) {
            return Err(conflict!("cannot move the replica of {vm}: only it has the last writes"));
        }
        let address = self.replication_address(vm, host);
        let address = address.ok_or_else(|| conflict!("the host has no address"))?;
        let is_new = vm.status.replicas.on(host_id).is_none();
        let message = format!("replica of {vm} placed on {host}");
        let replica = Replica::new(host_id, address, vm.disk_usage());
        // The error says that the replica is stale, and a host that is down cannot repeat it.
        let error = vm.spec.is_synchronous().then(|| vm.status.replicas.last_error.clone());
        self.change_replicas(id, |replicas| {
            replicas.direct_to(replica);
            replicas.last_error = error.unwrap_or_default();
        });
        if is_new {
            self.emit(EventKind::VmReplicaPlaced, ResourceId::Vm(id), message);
        }
        Ok(Outcome::Done)
    }

    /// Records the disk replication status that `host` reported for each VM. Ignores a VM unless
    /// the host sends or receives that VM's disk data.
    pub(crate) fn observe_replicas(
        &mut self,
        host: HostId,
        all: &[ObservedReplica],
    ) -> ApplyResult {
        for report in all {
            let ObservedReplica { vm: id, status } = report;
            if !self.is_replica_update(host, report) {
                continue;
            }
            if self.is_retaining_replica(host, *id) {
                self.update_host(host, |it| it.retained_replicas.remove(id));
                self.touch_host(host);
                let host = self.host_name(Some(host));
                let message =
                    format!("host {host} kept any disks of its unused replica of VM {id}");
                self.emit(EventKind::VmDisksKept, ResourceId::Vm(*id), message);
            } else if !self.observe_plan_replica(host, report) {
                self.observe_vm_replica(host, *id, status);
            }
        }
        Ok(Outcome::Done)
    }

    fn observe_vm_replica(&mut self, host: HostId, id: VmId, status: &ReplicaStatus) {
        let before = self.vm(id).map(|vm| vm.status.replicas.clone()).unwrap_or_default();
        self.change_replicas(id, |replicas| match status {
            ReplicaStatus::Sender(error) | ReplicaStatus::Ahead(error) => {
                replicas.last_error.clone_from(error);
                replicas.is_ahead = matches!(status, ReplicaStatus::Ahead(_));
            }
            ReplicaStatus::Receiver(at) => replicas.handle_stored(host, *at, None),
            ReplicaStatus::Stored { at, disks } => {
                replicas.handle_stored(host, Some(*at), Some(disks));
            }
            ReplicaStatus::Synced(_) => {}
        });
        // A restored state cannot tell whether the newer replica has the data of the one that it
        // displaces: a recovery may have passed that one over.
        for other in before.iter().map(|replica| replica.host).filter(|other| *other != host) {
            let is_dropped = self.vm(id).is_some_and(|vm| vm.status.replicas.on(other).is_none());
            let is_unverified = self.is_recovering(other) || self.check_needs_resync(other).is_ok();
            if is_dropped && is_unverified && !self.is_from_0_2 {
                self.retain_replica(other, id);
            }
        }
    }

    /// Tells `host` to keep its disk replica of a VM in the trash until a user purges it.
    pub(crate) fn retain_replica(&mut self, host: HostId, id: VmId) {
        let project = match self.vm(id) {
            Some(vm) => unless_default(&vm.meta.project),
            None => self.project_for_unknown_owner(),
        };
        self.update_host(host, |status| {
            status.retained_replicas.entry(id).or_insert(project);
        });
        self.protect_replica_image(id);
        self.touch_host(host);
    }

    /// Keeps a VM's disk replica if it may be the only copy of the VM's data, because
    /// the VM has failed or its host is unreachable. Call this before dropping the VM's replicas.
    pub(crate) fn retain_last_replica(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let host = vm.status.replicas.complete().map(|replica| replica.host);
        if let Some(host) = host.filter(|host| self.is_only_in_replica(vm, *host)) {
            self.retain_replica(host, id);
        }
    }

    /// Applies `change` to a VM's disk replicas. Updates the reserved disk space and the desired
    /// state of each affected host.
    pub(crate) fn change_replicas(&mut self, id: VmId, change: impl FnOnce(&mut ReplicaSet)) {
        let Some(vm) = self.vm(id) else { return };
        let (before, own) = (vm.status.replicas.clone(), vm.status.host);
        let mut after = before.clone();
        change(&mut after);
        if after != before {
            self.update_vm(id, |status| status.replicas = after.clone());
        }
        let place = |it: &Replica| (it.host, it.address, it.usage());
        if before.iter().map(place).eq(after.iter().map(place)) {
            // The disk replicas still have the same hosts, addresses and sizes. Reserved disk space
            // and the hosts' desired states therefore need no update.
            return;
        }
        before.iter().for_each(|replica| self.release(replica.host, &replica.usage()));
        after.iter().for_each(|replica| self.reserve(replica.host, &replica.usage()));
        let involved: BTreeSet<HostId> =
            before.iter().chain(after.iter()).map(|it| it.host).chain(own).collect();
        for host in involved {
            self.touch_host(host);
        }
    }

    /// Marks the desired state of each host that stores a replica of the VM as changed, so that
    /// those hosts learn the VM's new host.
    pub(crate) fn touch_replica_hosts(&mut self, id: VmId) {
        let Some(vm) = self.vm(id) else { return };
        let replica_hosts: Vec<HostId> =
            vm.status.replicas.iter().map(|replica| replica.host).collect();
        for host in replica_hosts {
            self.touch_host(host);
        }
    }

    /// If `host` has a complete replica of the VM's disks, makes the VM use that replica as its
    /// disks. Returns the formatted time of the replica's last sync, or `None` if there is no such
    /// replica.
    pub(crate) fn promote_replica(&mut self, id: VmId, host: HostId) -> Option<String> {
        let vm = self.vm(id)?;
        let at = vm.status.replicas.on(host).and_then(|replica| replica.at);
        if at.is_some() {
            self.update_vm(id, |status| status.origin = DiskOrigin::Replica);
        }
        self.change_replicas(id, |replicas| replicas.remove(host));
        at.map(format_minute)
    }

    /// Makes the host that a VM has left its replica host. The disks there then get only the changes,
    /// if the replica is synchronous.
    pub(crate) fn replicate_to_former_host(&mut self, id: VmId, former: HostId) {
        let replica = self.vm(id).zip(self.host(former)).and_then(|(vm, host)| {
            Some(Replica::new(former, self.replication_address(vm, host)?, vm.disk_usage()))
        });
        self.change_replicas(id, |replicas| {
            replica.into_iter().for_each(|it| replicas.direct_to(it));
        });
    }

    /// Drops the synchronous replicas outside the VM's site, whose link every write would cross.
    pub(crate) fn drop_distant_sync_replicas(&mut self, id: VmId) {
        let Some(vm) = self.vm(id).filter(|vm| vm.spec.is_synchronous()) else { return };
        let site_of = |host| self.host(host).map(Host::site_name);
        let hosts = vm.status.replicas.iter().map(|it| it.host);
        let distant =
            Vec::from_iter(hosts.filter(|it| site_of(*it) != vm.status.host.and_then(site_of)));
        self.change_replicas(id, |replicas| distant.into_iter().for_each(|it| replicas.remove(it)));
    }

    /// Whether `replica_host` may have the only surviving copy of the disks of `vm`.
    pub(crate) fn is_only_in_replica(&self, vm: &Vm, replica_host: HostId) -> bool {
        let is_reachable = vm.status.host.is_some_and(|host| self.is_connected(host));
        (!is_reachable || vm.status.replicas.source_failed || vm.status.replicas.is_ahead)
            && vm.status.replicas.complete().is_some_and(|it| it.host == replica_host)
    }

    /// Drops all disk replicas stored on a host that is being removed.
    pub(crate) fn remove_replicas_on(&mut self, host: HostId) {
        let ids: Vec<VmId> = self.replicas_on(host).map(|vm| vm.meta.id).collect();
        for id in ids {
            self.change_replicas(id, |replicas| replicas.remove(host));
        }
    }
}
