//! Adoption of unmanaged libvirt domains as VMs.
//!
//! Adoption does not touch the domain: its current host and state become the desired ones. The VM
//! has no image, and its disks are volumes, which survive its deletion.

use novacron_protocol::HostId;
use novacron_protocol::limits::VMS_MAX;

use super::vm::infeasible;
use super::{ApplyContext, check_limit};
use crate::command::NewVm;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::host::ResourceUsage;
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::scheduler;
use crate::state::State;

impl State {
    pub(super) fn adopt_vm(
        &mut self,
        context: &mut ApplyContext,
        host: HostId,
        new: &NewVm,
    ) -> ApplyResult {
        check_limit(self.vms.len(), VMS_MAX, "VMs")?;
        let boot_media = self.check_spec(&new.spec)?;
        self.check_unused(new.id, &new.name)?;
        let host =
            self.hosts.get(&host).ok_or_else(|| Rejection::not_found(format!("host {host}")))?;
        let vm = self.new_vm(new, boot_media);
        // The domain already runs here, so the host may be cordoned but must have the capacity.
        let reasons = scheduler::reasons_against_resize(&vm, host, &ResourceUsage::default());
        if !reasons.is_empty() {
            return Err(infeasible(host, &reasons));
        }
        let message = format!("VM {} adopted on host {}", vm.name, host.name);
        let (id, host, operation) = (new.id, host.id, new.operation);
        self.begin_operation(context, operation, OperationKind::AdoptVm, OperationSubject::Vm(id))?;
        self.insert_vm(context, vm);
        self.assign_host(id, host);
        if let Some(vm) = self.vms.get_mut(&id) {
            // The guest keeps its original hardware definition until its next start.
            vm.hardware_revision = vm.revision;
        }
        self.emit(context, EventKind::VmPlaced, EventObject::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }
}
