//! Placement, status and promotion of disk replicas.

use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus};
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::{HostId, VmId};

use super::ApplyContext;
use super::vm::infeasible;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::vm::Vm;
use crate::resources::vm::replica::{Replica, ReplicaSet, format_minute};
use crate::scheduler;
use crate::state::{State, leave};

impl State {
    /// Directs a VM's disk replication to a host, after validating the leader's choice.
    pub(super) fn place_replica(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        host_id: HostId,
    ) -> ApplyResult {
        let vm = self.vms.get(&id).ok_or_else(|| Rejection::not_found(format!("VM {id}")))?;
        if vm.spec.replicate.is_none() || vm.host.is_none() || vm.migration.is_some() {
            return Err(Rejection::conflict(format!(
                "cannot place a replica of VM {}: it is unreplicated, unplaced or migrating",
                vm.name
            )));
        }
        let host = self.hosts.get(&host_id);
        let host = host.ok_or_else(|| Rejection::not_found(format!("host {host_id}")))?;
        let reasons = scheduler::reasons_against_replica(self, vm, host);
        if !reasons.is_empty() {
            return Err(infeasible(host, &reasons));
        }
        let address = host.inventory.as_ref().and_then(|inventory| inventory.address);
        let address = address.ok_or_else(|| Rejection::conflict("the host has no address"))?;
        let is_new = vm.replicas.0.on(host_id).is_none();
        let message = format!("replica of VM {} placed on host {}", vm.name, host.name);
        let disk = vm.usage().disk;
        self.change_replicas(id, |replicas| {
            replicas.direct_to(Replica { host: host_id, address, at: None, disk });
        });
        if is_new {
            self.emit(context, EventKind::VmReplicaPlaced, EventObject::Vm(id), message);
        }
        Ok(Outcome::Done)
    }

    /// Records an agent's report on the replicas that it sends or stores. Other replicas are
    /// ignored.
    pub(super) fn observe_replicas(
        &mut self,
        host: HostId,
        all: &[ObservedReplica],
    ) -> ApplyResult {
        for ObservedReplica { vm: id, status } in all {
            let applied = self.applied;
            let is_update = |vm: &&mut Vm| vm.is_replica_update(host, status);
            let Some(vm) = self.vms.get_mut(id).filter(is_update) else { continue };
            vm.changed = applied;
            match status {
                ReplicaStatus::Sender(error) => vm.replicas.0.last_error.clone_from(error),
                ReplicaStatus::Receiver(at) => {
                    self.change_replicas(*id, |replicas| replicas.handle_stored(host, *at));
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Modifies a VM's replicas, and updates the allocations and desired sets of the hosts
    /// involved.
    pub(super) fn change_replicas(&mut self, id: VmId, change: impl FnOnce(&mut ReplicaSet)) {
        let applied = self.applied;
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let before: Vec<Replica> = vm.replicas.0.iter().cloned().collect();
        change(&mut vm.replicas.0);
        let after: Vec<Replica> = vm.replicas.0.iter().cloned().collect();
        let own = vm.host;
        let place = |it: &Replica| (it.host, it.address, it.disk);
        if before.iter().map(place).eq(after.iter().map(place)) {
            // Only timestamps changed, and desired sets do not contain them.
            return;
        }
        vm.changed = applied;
        for old in &before {
            if let Some(host) = self.hosts.get_mut(&old.host) {
                host.allocated = host.allocated.minus(&old.usage());
            }
            leave(&mut self.index.vms_by_replica, &old.host, id);
        }
        for new in &after {
            if let Some(host) = self.hosts.get_mut(&new.host) {
                host.allocated = host.allocated.plus(&new.usage());
            }
            self.index.vms_by_replica.entry(new.host).or_default().insert(id);
        }
        let mut involved: Vec<HostId> =
            before.iter().chain(&after).map(|it| it.host).chain(own).collect();
        involved.sort_unstable();
        involved.dedup();
        for host in involved {
            self.touch_host(host);
        }
    }

    /// Updates the desired sets of a VM's replica hosts after the VM changed host.
    pub(super) fn touch_replica_hosts(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let replica_hosts: Vec<HostId> = vm.replicas.0.iter().map(|replica| replica.host).collect();
        for host in replica_hosts {
            self.touch_host(host);
        }
    }

    /// Makes the replica on `host`, if complete, the origin of the VM's disks. Returns its
    /// formatted timestamp.
    pub(super) fn promote_replica(&mut self, id: VmId, host: HostId) -> Option<String> {
        let vm = self.vms.get_mut(&id)?;
        let at = vm.replicas.0.on(host).and_then(|replica| replica.at);
        if at.is_some() {
            vm.origin = DiskOrigin::Replica;
        }
        self.change_replicas(id, |replicas| replicas.remove(host));
        at.map(format_minute)
    }

    /// Whether `replica_host` may have the only surviving copy of the disks of `vm`.
    pub(super) fn is_only_in_replica(&self, vm: &Vm, replica_host: HostId) -> bool {
        let is_reachable = vm.host.is_some_and(|host| self.is_connected(host));
        !is_reachable && vm.replicas.0.complete().is_some_and(|whole| whole.host == replica_host)
    }

    /// Drops all replicas on a host that is being removed.
    pub(super) fn remove_replicas_on(&mut self, host: HostId) {
        let ids: Vec<VmId> = self.replicas_on(host).map(|vm| vm.id).collect();
        for id in ids {
            self.change_replicas(id, |replicas| replicas.remove(host));
        }
    }
}
