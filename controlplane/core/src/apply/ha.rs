//! Operator commands for high availability: confirm a host down, remove a lost host, disarm and arm
//! failover.

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::lease;
use novacron_protocol::vm::{HaPolicy, TargetState};
use novacron_protocol::{Generation, HostId, Millis, Name, VmId};

use super::ApplyContext;
use crate::command::FailoverScope;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::cluster::Disarmed;
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::migration::Phase;
use crate::resources::vm::replica::format_minute;
use crate::state::State;

impl State {
    pub(super) fn confirm_down(
        &mut self,
        context: &mut ApplyContext,
        id: HostId,
        vms: FailoverScope,
    ) -> ApplyResult {
        let (applied, clock) = (self.applied, self.clock);
        let host = self.unreachable_host_mut(id)?;
        if host.connectivity != Connectivity::Down {
            host.connectivity = Connectivity::Down;
            host.connectivity_since = clock;
        }
        host.given_up = vms == FailoverScope::All;
        host.changed = applied;
        let which = match vms {
            FailoverScope::Protected => "its protected VMs",
            FailoverScope::All => "all its VMs",
        };
        let message = format!(
            "host {} confirmed down by {}: {which} may fail over",
            host.name, context.actor
        );
        self.emit(context, EventKind::HostDown, EventObject::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Removes a permanently lost host.
    ///
    /// VMs with `ha = restart` restart elsewhere. The others stay stopped until an operator starts
    /// or deletes them. Any VM that has a complete replica starts from it.
    pub(super) fn remove_lost_host(
        &mut self,
        context: &mut ApplyContext,
        id: HostId,
    ) -> ApplyResult {
        let clock = self.clock;
        let host = self.unreachable_host_mut(id)?;
        let name = host.name.clone();
        let is_disconnected = host.connectivity == Connectivity::Disconnected;
        if is_disconnected && clock - host.connectivity_since < Millis::from(lease::EXPIRED_AFTER) {
            let message = format!("host {name} may still run VMs; try again in half a minute");
            return Err(Rejection::conflict(message));
        }
        if let Some(vm) =
            self.vms_on(id).find(|vm| vm.host == Some(id) && self.may_be_elsewhere(vm))
        {
            let message = format!(
                "VM {} was migrating from host {name} to an unreachable host that may be \
                 running it; reconnect one of the two hosts first",
                vm.name
            );
            return Err(Rejection::conflict(message));
        }
        let vms: Vec<(VmId, bool)> =
            self.vms_on(id).map(|vm| (vm.id, vm.host == Some(id))).collect();
        for (vm_id, lived_here) in vms {
            if !lived_here {
                self.finish_migration(vm_id);
                self.purge_if_deleted(context, vm_id);
                continue;
            }
            let migration = self.vms.get(&vm_id).and_then(|vm| vm.migration.as_ref());
            match migration.map(|it| it.phase) {
                Some(Phase::Switchover) => self.return_to_source(context, vm_id, &name),
                _ => self.lose_disks(context, vm_id, (id, &name)),
            }
        }
        self.purge_host(context, id);
        Ok(Outcome::Host(id))
    }

    /// Reassigns a VM to its migration source after the destination was lost during switchover. The
    /// source still has the disks.
    fn return_to_source(&mut self, context: &mut ApplyContext, id: VmId, lost: &Name) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let stood = vm.indexed_state();
        let (Some(own), Some(migration)) = (&mut vm.host, &mut vm.migration) else { return };
        std::mem::swap(own, &mut migration.peer);
        let home = *own;
        // Writes made on the destination are lost, so an operator must decide to start the VM.
        if vm.target != TargetState::Absent {
            vm.target = TargetState::Stopped;
        }
        vm.seen = None;
        vm.action = None;
        vm.hardware_revision = Generation(0);
        self.index.restand(vm, stood);
        let name = vm.name.clone();
        self.finish_migration(id);
        self.touch(id, home);
        self.change_replicas(id, |replicas| replicas.remove(home));
        self.touch_replica_hosts(id);
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.lease_generation = vm.revision;
        }
        let home = self.host_name(Some(home));
        let reason = format!(
            "VM {name} returned to host {home} with its disks as of the migration: host \
             {lost} is lost"
        );
        self.emit(context, EventKind::VmChanged, EventObject::Vm(id), reason.clone());
        if self.vms.get(&id).is_some_and(|vm| vm.target != TargetState::Absent) {
            self.end_operations_of(
                context,
                OperationSubject::Vm(id),
                &OperationStatus::Failed { reason },
            );
        }
    }

    fn lose_disks(&mut self, context: &mut ApplyContext, id: VmId, (host, name): (HostId, &Name)) {
        let receiver = self.vms.get(&id).and_then(Vm::receiver).map(|it| self.host_name(Some(it)));
        self.evict(context, id, host);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        if vm.target == TargetState::Absent {
            return self.purge_vm(context, id);
        }
        let copied_at = vm.replicas.0.complete().and_then(|replica| replica.at);
        // A replicated VM without a complete replica must not restart automatically with empty
        // disks.
        let has_lost_all = vm.spec.replicate.is_some() && copied_at.is_none();
        if vm.spec.ha != HaPolicy::Restart || has_lost_all {
            vm.target = TargetState::Stopped;
        }
        let mut message = format!("VM {} lost its disk with host {name}", vm.name);
        if let Some(at) = copied_at {
            message = format!("{message}; a replica from {} exists", format_minute(at));
        }
        if let Some(receiver) = receiver {
            message = format!(
                "{message}; the possibly incomplete disks on host {receiver} are kept as volumes"
            );
        }
        self.emit(context, EventKind::VmChanged, EventObject::Vm(id), message);
    }

    /// Whether an unreachable migration destination may have the only current copy of `vm`. A
    /// connected destination would have reported the VM as running.
    fn may_be_elsewhere(&self, vm: &Vm) -> bool {
        vm.receiver().is_some_and(|receiver| !self.is_connected(receiver))
    }

    pub(super) fn disarm(&mut self, context: &mut ApplyContext, reason: &str) -> ApplyResult {
        let since = self.disarmed.as_ref().map_or(self.clock, |disarmed| disarmed.since);
        let was_armed = self.disarmed.is_none();
        self.disarmed = Some(Disarmed { reason: reason.to_owned(), since });
        if was_armed {
            self.bump_all_generations();
        }
        let message = format!("automatic failover disarmed: {reason}");
        self.emit(context, EventKind::HaDisarmed, EventObject::Cluster, message);
        Ok(Outcome::Done)
    }

    /// Re-enables failover. A host that has not received the change still runs its VMs without a
    /// lease, so they do not fail over.
    pub(super) fn arm(&mut self, context: &mut ApplyContext) -> ApplyResult {
        if self.disarmed.take().is_none() {
            return Ok(Outcome::Done);
        }
        self.bump_all_generations();
        self.reset_lease_generations(None);
        let message = "automatic failover armed";
        self.emit(context, EventKind::HaArmed, EventObject::Cluster, message);
        Ok(Outcome::Done)
    }

    /// Stops relying on lease enforcement by all hosts, or by `only`, until they acknowledge their
    /// current desired set.
    pub(super) fn reset_lease_generations(&mut self, only: Option<HostId>) {
        let guard = |state: &Self, vm: &Vm| -> Option<(VmId, Generation)> {
            let host = vm.host.filter(|_| vm.spec.needs_lease())?;
            let is_meant = only.is_none_or(|only| only == host);
            Some((vm.id, state.hosts.get(&host).filter(|_| is_meant)?.generation))
        };
        let guarded: Vec<_> = self.vms.values().filter_map(|vm| guard(self, vm)).collect();
        for (id, generation) in guarded {
            if let Some(vm) = self.vms.get_mut(&id) {
                vm.lease_generation = generation;
            }
        }
    }

    /// Returns a host for modification, and rejects the command if the host is connected.
    fn unreachable_host_mut(
        &mut self,
        id: HostId,
    ) -> Result<&mut crate::resources::host::Host, Rejection> {
        let host = self.host_mut(id)?;
        match host.connectivity {
            Connectivity::Connected => {
                let message = format!("host {} is connected, so it is not down", host.name);
                Err(Rejection::conflict(message))
            }
            _ => Ok(host),
        }
    }

    fn bump_all_generations(&mut self) {
        let ids: Vec<HostId> = self.hosts.keys().copied().collect();
        for id in ids {
            if let Some(host) = self.hosts.get_mut(&id) {
                host.generation = host.generation.next();
            }
        }
    }
}
