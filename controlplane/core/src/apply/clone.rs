//! VM cloning.
//!
//! A clone is created on the host that has the source VM's disks. A failed clone is deleted.

use novacron_protocol::limits::VMS_MAX;
use novacron_protocol::vm::{DiskOrigin, StopMode, TargetState, VmState};
use novacron_protocol::{LogIndex, VmId};

use super::vm::infeasible;
use super::{ApplyContext, check_limit};
use crate::command::{NewClone, NewVm};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::action;
use crate::scheduler;
use crate::state::State;

impl State {
    pub(super) fn clone_vm(
        &mut self,
        context: &mut ApplyContext,
        source: VmId,
        new: &NewClone,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        check_limit(self.vms.len(), VMS_MAX, "VMs")?;
        self.check_unused(new.id, &new.name)?;
        let source = self.vm_to_change(source, expected)?;
        let status = source.status(&self.observed(source));
        if let Some(why) = action::copy_rejection(source.target, status) {
            return Err(Rejection::conflict(format!("VM {} {why}", source.name)));
        }
        self.check_not_migrating(source)?;
        let Some(host) = source.host.and_then(|host| self.hosts.get(&host)) else {
            return Err(Rejection::conflict(format!(
                "cannot clone VM {}: it has no host",
                source.name
            )));
        };
        let boot_media = (source.boot.clone(), source.iso.clone());
        let (id, operation) = (new.id, new.operation);
        let like_source = NewVm {
            id,
            name: new.name.clone(),
            spec: Box::new(source.spec.for_clone()),
            start: new.start,
            operation,
        };
        let vm = Vm { origin: DiskOrigin::Vm(source.id), ..self.new_vm(&like_source, boot_media) };
        let reasons = scheduler::reasons_against(self, &vm, host);
        if !reasons.is_empty() {
            let mut rejection = infeasible(host, &reasons);
            rejection.message.push_str("; a clone is created on the host of its source");
            return Err(rejection);
        }
        let message =
            format!("VM {} placed on host {} as a clone of {}", vm.name, host.name, source.name);
        let host = host.id;
        self.begin_operation(context, operation, OperationKind::CloneVm, OperationSubject::Vm(id))?;
        self.insert_vm(context, vm);
        self.assign_host(id, host);
        self.emit(context, EventKind::VmPlaced, EventObject::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Whether the disks of `source` are being copied.
    pub(super) fn is_being_cloned(&self, source: &Vm) -> bool {
        source.host.is_some_and(|host| self.vms_on(host).any(|vm| vm.source() == Some(source.id)))
    }

    /// Rejects removing disks of `source` while a clone is still copying them.
    pub(super) fn check_not_cloned(&self, source: &Vm) -> Result<(), Rejection> {
        let needs = |vm: &&Vm| vm.source() == Some(source.id) && vm.target != TargetState::Absent;
        match source.host.and_then(|host| self.vms_on(host).find(needs)) {
            None => Ok(()),
            Some(clone) => Err(Rejection::conflict(format!(
                "VM {} is being cloned; wait for clone {} to finish, or delete the clone",
                source.name, clone.name
            ))),
        }
    }

    /// Completes or aborts the creation of a VM's disks from a clone source or a replica, given the
    /// reported `state`.
    pub(super) fn observe_disk_origin(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        state: VmState,
    ) {
        let is_open =
            |vm: &&mut Vm| vm.origin != DiskOrigin::Image && vm.target != TargetState::Absent;
        let Some(vm) = self.vms.get_mut(&id).filter(is_open) else { return };
        if state == VmState::Failed && vm.source().is_some() {
            self.retarget(context, id, TargetState::Absent, StopMode::Force);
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
