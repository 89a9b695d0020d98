//! What people say of hosts that the fleet cannot know: that one is off, that one is gone for good,
//! that silence means nothing for a while.

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{HaPolicy, Target};
use novacron_protocol::{Generation, HostId, Millis, Name, VmId, lease};

use super::Context;
use crate::command::GivenUp;
use crate::event::{EventKind, Object};
use crate::ha::Disarmed;
use crate::migration::Phase;
use crate::operation::{OperationStatus, Subject};
use crate::outcome::{Applied, Outcome, Refusal};
use crate::replica::moment;
use crate::state::State;
use crate::vm::Vm;

impl State {
    pub(super) fn confirm_down(
        &mut self,
        context: &mut Context,
        id: HostId,
        vms: GivenUp,
    ) -> Applied {
        let (applied, clock) = (self.applied, self.clock);
        let host = self.silent_host(id)?;
        if host.connectivity != Connectivity::Down {
            host.connectivity = Connectivity::Down;
            host.connectivity_since = clock;
        }
        host.given_up = vms == GivenUp::All;
        host.changed = applied;
        let which = match vms {
            GivenUp::Protected => "its protected VMs",
            GivenUp::All => "all its VMs",
        };
        let message =
            format!("host {} is off, {} vouches: {which} may move", host.name, context.actor);
        self.emit(context, EventKind::HostDown, Object::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// VMs whose `ha` says so are started anew elsewhere. The others have lost their disks: they wait,
    /// stopped, for somebody to start them anew or to delete them. All begin from a copy of their disks if there is one.
    pub(super) fn remove_lost_host(&mut self, context: &mut Context, id: HostId) -> Applied {
        let clock = self.clock;
        let host = self.silent_host(id)?;
        let name = host.name.clone();
        let is_silent = host.connectivity == Connectivity::Disconnected;
        if is_silent && clock - host.connectivity_since < Millis::from(lease::OVER_AFTER) {
            let message = format!("host {name} may still run VMs; try again in half a minute");
            return Err(Refusal::conflict(message));
        }
        if let Some(vm) =
            self.vms_on(id).find(|vm| vm.host == Some(id) && self.may_be_elsewhere(vm))
        {
            let message = format!(
                "VM {} was on its way between host {name} and another, which may have it: bring one of \
                 them back first",
                vm.name
            );
            return Err(Refusal::conflict(message));
        }
        let vms: Vec<(VmId, bool)> =
            self.vms_on(id).map(|vm| (vm.id, vm.host == Some(id))).collect();
        for (id_of_vm, lived_here) in vms {
            if !lived_here {
                self.forget_other_host(id_of_vm);
                self.forget_if_gone(context, id_of_vm);
                continue;
            }
            let migration = self.vms.get(&id_of_vm).and_then(|vm| vm.migration.as_ref());
            match migration.map(|it| it.phase) {
                Some(Phase::Landing) => self.give_back(context, id_of_vm, &name),
                _ => self.lose_disks(context, id_of_vm, (id, &name)),
            }
        }
        self.forget_host(context, id);
        Ok(Outcome::Host(id))
    }

    /// A VM was never seen on the host that it was given to, so its last one still has its disks.
    fn give_back(&mut self, context: &mut Context, id: VmId, lost: &Name) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let stood = vm.standing();
        let (Some(own), Some(migration)) = (&mut vm.host, &mut vm.migration) else { return };
        std::mem::swap(own, &mut migration.other);
        let home = *own;
        // Its disks go back in time, which people should know before it runs.
        if vm.target != Target::Absent {
            vm.target = Target::Stopped;
        }
        vm.seen = None;
        vm.errand = None;
        vm.hardware = Generation(0);
        self.index.restand(vm, stood);
        let name = vm.name.clone();
        self.forget_other_host(id);
        self.touch(id, home);
        self.change_replicas(id, |replicas| replicas.remove(home));
        self.tell_keepers(id);
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.guarded_from = vm.revision;
        }
        let home = self.host_name(Some(home));
        let reason = format!(
            "VM {name} is host {home}'s again, with its disks as it left them: host {lost} is lost"
        );
        self.emit(context, EventKind::VmChanged, Object::Vm(id), reason.clone());
        if self.vms.get(&id).is_some_and(|vm| vm.target != Target::Absent) {
            self.end_operations_of(context, Subject::Vm(id), &OperationStatus::Failed { reason });
        }
    }

    fn lose_disks(&mut self, context: &mut Context, id: VmId, (host, name): (HostId, &Name)) {
        let receiver = self.vms.get(&id).and_then(Vm::receiver).map(|it| self.host_name(Some(it)));
        self.leave_behind(context, id, host);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        if vm.target == Target::Absent {
            return self.forget_vm(context, id);
        }
        let copied_at = vm.replicas.0.whole().and_then(|replica| replica.at);
        // One that should begin from a copy and has none would begin with nothing, unasked.
        let has_lost_all = vm.spec.replicate.is_some() && copied_at.is_none();
        if vm.spec.ha != HaPolicy::Restart || has_lost_all {
            vm.target = Target::Stopped;
        }
        let mut message = format!("VM {} lost its disk with host {name}", vm.name);
        if let Some(at) = copied_at {
            message = format!("{message}; there is a copy of {}", moment(at));
        }
        if let Some(receiver) = receiver {
            message = format!(
                "{message}; what had come to host {receiver}, perhaps only a part, stays there as volumes"
            );
        }
        self.emit(context, EventKind::VmChanged, Object::Vm(id), message);
    }

    /// Whether the other host of a migration may have the only good copy of `vm`. One that was to get it and is heard
    /// would have said that it runs there.
    fn may_be_elsewhere(&self, vm: &Vm) -> bool {
        vm.receiver().is_some_and(|receiver| !self.is_connected(receiver))
    }

    pub(super) fn disarm(&mut self, context: &mut Context, reason: &str) -> Applied {
        let since = self.disarmed.as_ref().map_or(self.clock, |disarmed| disarmed.since);
        let is_news = self.disarmed.is_none();
        self.disarmed = Some(Disarmed { reason: reason.to_owned(), since });
        if is_news {
            self.tell_all_hosts();
        }
        let message = format!("silent hosts and their VMs are left alone: {reason}");
        self.emit(context, EventKind::HaDisarmed, Object::Cluster, message);
        Ok(Outcome::Done)
    }

    /// A host that has not heard of it keeps its VMs running without a lease, and they stay there.
    pub(super) fn arm(&mut self, context: &mut Context) -> Applied {
        if self.disarmed.take().is_none() {
            return Ok(Outcome::Done);
        }
        self.tell_all_hosts();
        self.guard_anew(None);
        let message = "VMs of lost hosts are started elsewhere again";
        self.emit(context, EventKind::HaArmed, Object::Cluster, message);
        Ok(Outcome::Done)
    }

    /// Only from the set that the hosts, or one of them, are told next does anybody count on them running VMs under
    /// a lease.
    pub(super) fn guard_anew(&mut self, only: Option<HostId>) {
        let guard = |state: &Self, vm: &Vm| -> Option<(VmId, Generation)> {
            let host = vm.host.filter(|_| vm.spec.needs_lease())?;
            let is_meant = only.is_none_or(|only| only == host);
            Some((vm.id, state.hosts.get(&host).filter(|_| is_meant)?.generation))
        };
        let guarded: Vec<_> = self.vms.values().filter_map(|vm| guard(self, vm)).collect();
        for (id, generation) in guarded {
            if let Some(vm) = self.vms.get_mut(&id) {
                vm.guarded_from = generation;
            }
        }
    }

    /// Whoever is heard runs.
    fn silent_host(&mut self, id: HostId) -> Result<&mut crate::host::Host, Refusal> {
        let host = self.host_mut(id)?;
        match host.connectivity {
            Connectivity::Connected => {
                let message = format!("host {} is connected: it runs", host.name);
                Err(Refusal::conflict(message))
            }
            _ => Ok(host),
        }
    }

    fn tell_all_hosts(&mut self) {
        let ids: Vec<HostId> = self.hosts.keys().copied().collect();
        for id in ids {
            if let Some(host) = self.hosts.get_mut(&id) {
                host.generation = host.generation.next();
            }
        }
    }
}
