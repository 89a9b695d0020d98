//! VMs leave a host that cannot be asked: its lease is over, or somebody vouched that it is off.
//!
//! What they leave behind is not forgotten. The host's set names it as to be removed, until its
//! agent has confirmed that; so an old copy never starts again, and its disk is never taken for new. Disks of a VM that
//! is to begin from a replica stay until it has: the replica may turn out to be of no use.

use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::Motion;
use novacron_protocol::vm::{
    DesiredVm, DiskOrigin, ErrandTask, Keeps, ObservedVm, OnDrift, StopMode, Target, VmSpec,
};
use novacron_protocol::{Generation, HostId, VmId};

use super::Context;
use crate::event::{EventKind, Object};
use crate::migration::{Migration, Phase};
use crate::operation::{OperationStatus, Subject};
use crate::outcome::{Applied, Outcome, Refusal};
use crate::placement;
use crate::snapshot::Beside;
use crate::state::State;
use crate::vm::Vm;

impl State {
    /// Moves VMs as the leader decided on the host's set of `generation`. Decided on another one, it
    /// is refused. The generation grows in any case, so that the same is never decided twice.
    pub(super) fn fail_over(
        &mut self,
        context: &mut Context,
        from: HostId,
        generation: Generation,
        moves: &[(VmId, Option<HostId>)],
    ) -> Applied {
        let host = self.host_mut(from)?;
        if host.generation != generation {
            return Err(Refusal::conflict(format!("the set of host {} has changed", host.name)));
        }
        host.generation = host.generation.next();
        if host.connectivity != Connectivity::Connected {
            let from_name = host.name.clone();
            for (vm, to) in moves {
                self.move_away(context, *vm, (from, from_name.as_str()), *to);
            }
        }
        Ok(Outcome::Done)
    }

    /// Whether nobody but `host` can run `vm`, or will say anything of it soon. Of one that is between two hosts the
    /// other may have the running copy; one that only has to clear up does so in seconds, unless it is lost as well.
    pub(crate) fn is_up_to(&self, host: HostId, vm: &Vm) -> bool {
        let is_over = |it: &Migration| it.phase == Phase::Clearing && !self.is_connected(it.other);
        vm.host == Some(host) && vm.migration.as_ref().is_none_or(is_over)
    }

    pub(super) fn is_connected(&self, host: HostId) -> bool {
        self.hosts.get(&host).is_some_and(|host| host.connectivity == Connectivity::Connected)
    }

    /// Moves one VM, unless something else is wanted by now, or its new host has no room any more.
    fn move_away(
        &mut self,
        context: &mut Context,
        id: VmId,
        (from, from_name): (HostId, &str),
        to: Option<HostId>,
    ) {
        let Some(vm) = self.vms.get(&id).filter(|vm| self.is_up_to(from, vm)) else { return };
        let to = to.filter(|to| *to != from).and_then(|to| self.hosts.get(&to));
        // What was known of its copies when this was decided may have changed.
        let is_only_there = self.hosts.get(&from).is_some_and(|host| vm.is_only_on(host));
        match (vm.target, to) {
            (Target::Absent, _) => {
                self.leave_behind(context, id, from);
                self.forget_vm(context, id);
            }
            (_, Some(to))
                if !is_only_there && placement::reasons_against(self, vm, to).is_empty() =>
            {
                let (name, to) = (vm.name.clone(), (to.id, to.name.clone()));
                self.leave_behind(context, id, from);
                let copied_at = self.settle_on(id, to.0);
                let how =
                    copied_at.map_or("anew".to_owned(), |at| format!("from its copy of {at}"));
                let message =
                    format!("VM {name} goes to host {}, {how}: {from_name} is lost", to.1);
                self.emit(context, EventKind::VmFailedOver, Object::Vm(id), message);
            }
            _ => {}
        }
    }

    /// Takes a VM off a host that cannot be asked, and notes there what is to be removed.
    pub(super) fn leave_behind(&mut self, context: &mut Context, id: VmId, from: HostId) {
        self.leave_behind_on_other(id);
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let usage = vm.usage();
        let mut left = vm.desired();
        let (errand, stood) = (vm.errand.take(), vm.standing());
        vm.host = None;
        vm.seen = None;
        vm.detached.clear();
        vm.held_memory = Beside::default();
        if vm.replicas.0.whole().is_some() {
            // Should the copy be lost before the VM has a host, nothing empty takes its place.
            vm.origin = DiskOrigin::Replica;
        } else if vm.origin == DiskOrigin::Replica {
            // It went with that host.
            vm.origin = DiskOrigin::Image;
        }
        vm.changed = self.applied;
        self.index.restand(vm, stood);
        self.index.unplaced.insert(id);
        self.leave_host(id, from, usage);
        // A VM that is made anew has its spec and runs; of anything else that was to be done once
        // nobody will know whether it was.
        if !matches!(errand, None | Some(ErrandTask::Adjust { .. } | ErrandTask::Resume)) {
            let reason = "its host was lost, and the VM's disk with it".to_owned();
            let failed = OperationStatus::Failed { reason };
            self.end_operations_of(context, Subject::Vm(id), &failed);
        }
        if left.keeps == Keeps::Nothing {
            // What was a volume, or was detached, is nowhere else.
            left.keeps = Keeps::Volumes;
        }
        let is_spare = self.vms.get(&id).is_some_and(|vm| vm.origin == DiskOrigin::Replica);
        self.note_leftover(from, left, if is_spare { Target::Stopped } else { Target::Absent });
        self.tell_keepers(id);
    }

    /// What the other host of a migration has of a VM is to be removed there, whatever becomes of the VM. Disks that
    /// were coming stay as volumes: they may be whole, and there are no others.
    fn leave_behind_on_other(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let Some(other) = vm.migration.as_ref().map(|migration| migration.other) else { return };
        let mut left = DesiredVm { motion: Motion::Here, errand: None, ..vm.desired_on(other) };
        if vm.receiver().is_some() && (vm.target != Target::Absent || vm.keeps_disks) {
            left.keeps = Keeps::All;
        }
        self.forget_other_host(id);
        self.note_leftover(other, left, Target::Absent);
    }

    /// Has a host remove what it has of a VM that is not its own, or stop it and keep that for now.
    fn note_leftover(&mut self, host: HostId, mut left: DesiredVm, target: Target) {
        let Some(host) = self.hosts.get_mut(&host) else { return };
        host.fence = host.generation;
        (left.target, left.stop_mode) = (target, StopMode::Force);
        (left.origin, left.errand, left.revision) = (DiskOrigin::Image, None, host.generation);
        // Whoever starts it there would have a second copy run.
        left.spec.on_drift = OnDrift::Reconcile;
        host.leftovers.push(if target == Target::Absent { abridged(left) } else { left });
    }

    /// A VM has what it needs elsewhere, or needs nothing any more: its old disks are removed wherever they were kept.
    pub(super) fn release_leftovers(&mut self, id: VmId) {
        let is_kept = |left: &DesiredVm| left.id == id && left.target != Target::Absent;
        let keepers = self.hosts.values().filter(|host| host.leftovers.iter().any(is_kept));
        let keepers: Vec<HostId> = keepers.map(|host| host.id).collect();
        for host_id in keepers {
            let revision = self.touch_host(host_id);
            let Some(host) = self.hosts.get_mut(&host_id) else { continue };
            for left in host.leftovers.iter_mut().filter(|left| is_kept(left)) {
                *left = DesiredVm { target: Target::Absent, revision, ..abridged(left.clone()) };
            }
        }
    }

    /// Whether a report is about something that was left behind; forgets it when it is gone.
    pub(super) fn observe_leftover(&mut self, host: HostId, report: &ObservedVm) -> bool {
        let Some(host) = self.hosts.get_mut(&host) else { return false };
        let Some(at) = host.leftovers.iter().position(|left| left.id == report.id) else {
            return false;
        };
        if host.is_rid_of(report) {
            host.leftovers.remove(at);
            host.generation = host.generation.next();
            host.changed = self.applied;
        }
        true
    }
}

/// Removing takes no more than this of a VM, and a host's set has to fit a frame.
fn abridged(mut left: DesiredVm) -> DesiredVm {
    let disks = std::mem::take(&mut left.spec.disks);
    left.spec = VmSpec {
        disks,
        root: left.spec.root,
        on_disconnect: left.spec.on_disconnect,
        ha: left.spec.ha,
        ..VmSpec::new(left.spec.cpus, left.spec.memory, left.spec.image)
    };
    (left.iso, left.boot.files, left.boot.cmdline) = (None, Vec::new(), String::new());
    left
}

/// What is placed and what is left of others, sorted by id.
pub(crate) fn merged(
    placed: impl Iterator<Item = DesiredVm>,
    leftovers: &[DesiredVm],
) -> Vec<DesiredVm> {
    let mut all: Vec<DesiredVm> = placed.chain(leftovers.iter().cloned()).collect();
    all.sort_unstable_by_key(|vm| vm.id);
    all
}
