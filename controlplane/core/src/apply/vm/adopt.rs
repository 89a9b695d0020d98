//! Adoption turns an unmanaged libvirt domain into a NovaCron VM.
//!
//! The domain is not modified, and keeps its host and power state. The new VM has no image. Its
//! disks count as attached volumes, so deleting the VM does not delete them.

use novacron_protocol::HostId;

use super::check_feasible;
use crate::apply::transaction::Transaction;
use crate::command::NewVm;
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::ResourceUsage;
use crate::resources::operation::{OperationKind, OperationSubject};

impl Transaction<'_> {
    pub(crate) fn adopt_vm(&mut self, host: HostId, new: &NewVm) -> ApplyResult {
        let boot_media = self.check_spec(&self.target_project(), &new.spec)?;
        let mut vm = self.new_vm(new, boot_media)?;
        if self.is_domain_name_taken(&new.name) {
            return Err(conflict!(
                "cannot adopt {vm}: the domain of another VM has this name; choose another"
            ));
        }
        // The domain's name gets no suffix, because libvirt cannot rename a running domain.
        vm.status.domain_name = vm.status.domain_name.is_some().then(|| new.name.clone());
        let host = self.require_host(host)?;
        // The libvirt domain already exists on this host and only comes under NovaCron's
        // management. Check the host's capacity, but accept a host that is cordoned (closed to new
        // VMs).
        let reasons = constraints::reasons_against_resize(&vm, host, &ResourceUsage::default());
        check_feasible(&vm, host, &reasons)?;
        let message = format!("{vm} adopted on {host}");
        let (id, host, operation) = (new.id, host.meta.id, new.operation);
        self.begin_operation(operation, OperationKind::AdoptVm, OperationSubject::Vm(id))?;
        self.insert_vm(vm);
        self.assign_host(id, host);
        // Mark the VM as needing a restart. The guest still uses its original libvirt definition,
        // and the spec takes effect only at the next start.
        self.update_vm(id, |status| status.hardware_revision = status.revision);
        self.emit(EventKind::VmPlaced, ResourceId::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }
}
