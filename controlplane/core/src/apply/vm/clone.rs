//! Clones VMs.
//!
//! The new VM is created on the same host as the original, because the disks are copied locally. If
//! cloning fails, the new VM is deleted.

use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::storage::trash::TrashUse;
use novacron_protocol::vm::{DiskOrigin, TargetState, VmState};
use novacron_protocol::{LogIndex, VmId};

use super::check_feasible;
use crate::apply::transaction::Transaction;
use crate::command::{NewClone, NewVm};
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;

impl Transaction<'_> {
    pub(crate) fn clone_vm(
        &mut self,
        source: VmId,
        new: &NewClone,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        self.target_project = self.project_of(ResourceId::Vm(source)).cloned();
        let source = self.resources.vms.require_unchanged(source, expected)?;
        self.require_capability(source, Capability::Clone)?;
        self.admit(source, VmRequest::Clone)?;
        let Some(host) = self.host_of(source) else {
            return Err(conflict!("cannot clone {source}: it has no host"));
        };
        let boot_media = (source.status.boot.clone(), source.status.media.clone());
        let (id, operation) = (new.id, new.operation);
        let mut like_source = NewVm {
            id,
            name: new.name.clone(),
            spec: Box::new(source.spec.for_clone()),
            start: new.start,
            operation,
        };
        if let Some(config) = &new.network_config {
            like_source.spec.cloud_init.network_config =
                (!config.is_empty()).then(|| config.clone());
        }
        let mut vm = self.new_vm(&like_source, boot_media)?;
        vm.status.has_secure_boot_keys = source.status.has_secure_boot_keys;
        vm.status.origin = DiskOrigin::Vm(source.meta.id);
        if let Err(mut rejection) =
            check_feasible(&vm, host, &constraints::reasons_against(self, &vm, host))
        {
            rejection.message.push_str("; a clone must be on the same host as its source");
            return Err(rejection);
        }
        let message = format!("{vm} placed on {host} as a clone of {}", source.meta.name);
        let host = host.meta.id;
        self.begin_operation(operation, OperationKind::CloneVm, OperationSubject::Vm(id))?;
        self.insert_vm(vm);
        self.assign_host(id, host);
        self.emit(EventKind::VmPlaced, ResourceId::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Handles the reported `state` of a VM whose disks are being cloned from another VM,
    /// recovered from a disk replica or the trash, or created in place of missing ones.
    ///
    /// That work is complete once the VM reaches its desired power state. If cloning fails, the new
    /// VM is deleted.
    pub(crate) fn observe_disk_origin(&mut self, id: VmId, state: VmState) {
        let is_open = |vm: &&Vm| {
            matches!(
                vm.status.origin,
                DiskOrigin::Vm(_)
                    | DiskOrigin::Replica
                    | DiskOrigin::Recreated
                    | DiskOrigin::Trash(..)
            ) && vm.status.target != TargetState::Absent
        };
        let Some(vm) = self.vm(id).filter(is_open) else { return };
        // An order to create or exchange disks must not outlive its operation.
        let is_withdrawn = state == VmState::Failed
            && (vm.status.origin != DiskOrigin::Replica || !vm.missing_disks().is_empty());
        let is_copy =
            matches!(vm.status.origin, DiskOrigin::Vm(_) | DiskOrigin::Trash(_, TrashUse::Copy));
        if state == VmState::Failed && is_copy {
            self.abandon_clone(id);
        } else if vm.status.target.is_met_by(state) || is_withdrawn {
            let was_replica = vm.status.origin == DiskOrigin::Replica;
            self.update_vm(id, |status| {
                // Nobody has asked for a start from the disks that were to be replaced.
                if is_withdrawn && matches!(status.origin, DiskOrigin::Trash(_, TrashUse::Replace))
                {
                    status.target = TargetState::Stopped;
                }
                status.disks_created |= was_replica && is_withdrawn;
                status.origin = DiskOrigin::Image;
            });
            self.touch(id);
            if was_replica {
                self.release_leftovers(id);
            }
        }
    }
}
