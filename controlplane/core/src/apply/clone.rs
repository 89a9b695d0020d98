//! VMs that begin as copies of others.
//!
//! A clone is made on the host of its source, where the disks are, and is a VM like any other as soon as it
//! is there. One that cannot be made leaves nothing.

use novacron_protocol::limits::VMS_MAX;
use novacron_protocol::vm::{DiskOrigin, StopMode, Target, VmState};
use novacron_protocol::{LogIndex, VmId};

use super::vm::infeasible;
use super::{Context, check_room};
use crate::command::{NewClone, NewVm};
use crate::event::{EventKind, Object};
use crate::operation::{OperationKind, Subject};
use crate::outcome::{Applied, Outcome, Refusal};
use crate::placement;
use crate::state::State;
use crate::verb;
use crate::vm::Vm;

impl State {
    pub(super) fn clone_vm(
        &mut self,
        context: &mut Context,
        source: VmId,
        new: &NewClone,
        expected: Option<LogIndex>,
    ) -> Applied {
        check_room(self.vms.len(), VMS_MAX, "VMs")?;
        self.check_unused(new.id, &new.name)?;
        let source = self.vm_to_change(source, expected)?;
        let status = source.status(&self.observed(source));
        if let Some(why) = verb::refusal_to_copy(source.target, status) {
            return Err(Refusal::conflict(format!("VM {} {why}", source.name)));
        }
        self.check_arrived(source)?;
        let Some(host) = source.host.and_then(|host| self.hosts.get(&host)) else {
            return Err(Refusal::conflict(format!("VM {} is between two hosts", source.name)));
        };
        let made_of = (source.boot.clone(), source.iso.clone());
        let (id, operation) = (new.id, new.operation);
        let like_source = NewVm {
            id,
            name: new.name.clone(),
            spec: Box::new(source.spec.for_clone()),
            start: new.start,
            operation,
        };
        let vm = Vm { origin: DiskOrigin::Vm(source.id), ..self.new_vm(&like_source, made_of) };
        let reasons = placement::reasons_against(self, &vm, host);
        if !reasons.is_empty() {
            let mut refusal = infeasible(host, &reasons);
            refusal.message.push_str("; a VM is cloned where its disks are");
            return Err(refusal);
        }
        let message =
            format!("VM {} goes to host {}, as a copy of {}", vm.name, host.name, source.name);
        let host = host.id;
        self.begin_operation(context, operation, OperationKind::CloneVm, Subject::Vm(id))?;
        self.enter_vm(context, vm);
        self.settle_on(id, host);
        self.emit(context, EventKind::VmPlaced, Object::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Whether the disks of `source` are being copied.
    pub(super) fn is_being_cloned(&self, source: &Vm) -> bool {
        source.host.is_some_and(|host| self.vms_on(host).any(|vm| vm.source() == Some(source.id)))
    }

    /// Refuses to take disks away that a clone is still to get.
    pub(super) fn check_not_cloned(&self, source: &Vm) -> Result<(), Refusal> {
        let needs = |vm: &&Vm| vm.source() == Some(source.id) && vm.target != Target::Absent;
        match source.host.and_then(|host| self.vms_on(host).find(needs)) {
            None => Ok(()),
            Some(clone) => Err(Refusal::conflict(format!(
                "VM {} is being cloned; wait until VM {} has its disks, or delete that one",
                source.name, clone.name
            ))),
        }
    }

    /// What an agent says of a VM in `state` whose disks are being made of others.
    pub(super) fn handle_news_of_origin(
        &mut self,
        context: &mut Context,
        id: VmId,
        state: VmState,
    ) {
        let is_open = |vm: &&mut Vm| vm.origin != DiskOrigin::Image && vm.target != Target::Absent;
        let Some(vm) = self.vms.get_mut(&id).filter(is_open) else { return };
        if state == VmState::Failed && vm.source().is_some() {
            self.retarget(context, id, Target::Absent, StopMode::Force);
        } else if vm.target.is_met_by(state) {
            let was_replica = vm.origin == DiskOrigin::Replica;
            vm.origin = DiskOrigin::Image;
            if let Some(host) = vm.host {
                self.touch(id, host);
            }
            if was_replica {
                self.release_leftovers(id);
            }
        }
    }
}
