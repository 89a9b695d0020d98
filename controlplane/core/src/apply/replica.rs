//! Copies of VMs' disks on other hosts: given a host, reported, dropped, and begun from.

use novacron_protocol::replica::{ObservedReplica, ReplicaNews};
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::{HostId, VmId};

use super::Context;
use super::vm::infeasible;
use crate::event::{EventKind, Object};
use crate::outcome::{Applied, Outcome, Refusal};
use crate::placement;
use crate::replica::{Replica, Replicas, moment};
use crate::state::{State, leave};
use crate::vm::Vm;

impl State {
    /// Has new copies of a VM's disks go to a host that was found to suit them.
    pub(super) fn place_replica(
        &mut self,
        context: &mut Context,
        id: VmId,
        host_id: HostId,
    ) -> Applied {
        let vm = self.vms.get(&id).ok_or_else(|| Refusal::not_found(format!("VM {id}")))?;
        if vm.spec.replicate.is_none() || vm.host.is_none() || vm.migration.is_some() {
            return Err(Refusal::conflict(format!("VM {} is not to be copied now", vm.name)));
        }
        let host = self.hosts.get(&host_id);
        let host = host.ok_or_else(|| Refusal::not_found(format!("host {host_id}")))?;
        let reasons = placement::reasons_against_replica(self, vm, host);
        if !reasons.is_empty() {
            return Err(infeasible(host, &reasons));
        }
        let address = host.inventory.as_ref().and_then(|inventory| inventory.address);
        let address = address.ok_or_else(|| Refusal::conflict("the host has no address"))?;
        let is_new = vm.replicas.0.on(host_id).is_none();
        let message = format!("copies of the disks of VM {} go to host {}", vm.name, host.name);
        let disk = vm.usage().disk;
        self.change_replicas(id, |replicas| {
            replicas.direct_to(Replica { host: host_id, address, at: None, disk });
        });
        if is_new {
            self.emit(context, EventKind::VmReplicaPlaced, Object::Vm(id), message);
        }
        Ok(Outcome::Done)
    }

    /// Takes in what an agent says of copies that it sends or keeps. Words about others are passed over.
    pub(super) fn observe_replicas(&mut self, host: HostId, all: &[ObservedReplica]) -> Applied {
        for ObservedReplica { vm: id, news } in all {
            let applied = self.applied;
            let is_news = |vm: &&mut Vm| vm.is_replica_news(host, news);
            let Some(vm) = self.vms.get_mut(id).filter(is_news) else { continue };
            vm.changed = applied;
            match news {
                ReplicaNews::Sent(trouble) => vm.replicas.0.trouble.clone_from(trouble),
                ReplicaNews::Kept(at) => {
                    self.change_replicas(*id, |replicas| replicas.handle_kept(host, *at));
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Changes where copies of a VM's disks are, and tells all hosts that have to do with them.
    pub(super) fn change_replicas(&mut self, id: VmId, change: impl FnOnce(&mut Replicas)) {
        let applied = self.applied;
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let before: Vec<Replica> = vm.replicas.0.iter().cloned().collect();
        change(&mut vm.replicas.0);
        let after: Vec<Replica> = vm.replicas.0.iter().cloned().collect();
        let own = vm.host;
        let place = |it: &Replica| (it.host, it.address, it.disk);
        if before.iter().map(place).eq(after.iter().map(place)) {
            // Only what is known of them has changed, which no host is told.
            return;
        }
        vm.changed = applied;
        for gone in &before {
            if let Some(host) = self.hosts.get_mut(&gone.host) {
                host.allocated = host.allocated.minus(&gone.usage());
            }
            leave(&mut self.index.vms_by_replica, &gone.host, id);
        }
        for kept in &after {
            if let Some(host) = self.hosts.get_mut(&kept.host) {
                host.allocated = host.allocated.plus(&kept.usage());
            }
            self.index.vms_by_replica.entry(kept.host).or_default().insert(id);
        }
        let mut involved: Vec<HostId> =
            before.iter().chain(&after).map(|it| it.host).chain(own).collect();
        involved.sort_unstable();
        involved.dedup();
        for host in involved {
            self.touch_host(host);
        }
    }

    /// Hosts that keep copies of a VM are told from where newer ones come: it is on another host now, or on none.
    pub(super) fn tell_keepers(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let keepers: Vec<HostId> = vm.replicas.0.iter().map(|replica| replica.host).collect();
        for host in keepers {
            self.touch_host(host);
        }
    }

    /// A VM is put on `host`. Where that has a copy of its disks, it begins from there: says of when that is.
    pub(super) fn begin_from_replica(&mut self, id: VmId, host: HostId) -> Option<String> {
        let vm = self.vms.get_mut(&id)?;
        let at = vm.replicas.0.on(host).and_then(|replica| replica.at);
        if at.is_some() {
            vm.origin = DiskOrigin::Replica;
        }
        self.change_replicas(id, |replicas| replicas.remove(host));
        at.map(moment)
    }

    /// Whether `keeper` may have all that is left of the disks of `vm`.
    pub(super) fn is_only_in_replica(&self, vm: &Vm, keeper: HostId) -> bool {
        let is_heard = vm.host.is_some_and(|host| self.is_connected(host));
        !is_heard && vm.replicas.0.whole().is_some_and(|whole| whole.host == keeper)
    }

    /// Nobody will ever have what was kept on a host that is removed.
    pub(super) fn forget_replicas_on(&mut self, host: HostId) {
        let ids: Vec<VmId> = self.replicas_on(host).map(|vm| vm.id).collect();
        for id in ids {
            self.change_replicas(id, |replicas| replicas.remove(host));
        }
    }
}
