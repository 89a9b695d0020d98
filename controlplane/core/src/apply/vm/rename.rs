//! Renames VMs.
//!
//! A VM's libvirt domain keeps its name, because libvirt 9.0 cannot rename a domain that runs or
//! has snapshots. Domain names stay unique in the cluster, so that any two VMs can share a host.

use novacron_protocol::{LogIndex, Name, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::vm::VmKey;
use crate::resources::vm::admission::VmRequest;
use crate::store::{DEFAULT_PROJECT, name_with_id_suffix};

impl Transaction<'_> {
    pub(crate) fn rename_vm(
        &mut self,
        id: VmId,
        name: &Name,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        let outcome = Outcome::Stored(ResourceId::Vm(id));
        if vm.meta.name == *name {
            return Ok(outcome);
        }
        self.admit(vm, VmRequest::Rename)?;
        // The blueprint would miss the VM, and create it again with empty disks.
        if self.deployment_in(&vm.meta.labels).is_some() {
            return Err(conflict!(
                "cannot rename {vm}: a blueprint names it; remove its label `blueprint` first"
            ));
        }
        if let Some(other) = self.resources.vms.by_name(vm.meta.project.as_str(), name) {
            let message = format!("cannot rename {vm}: {other} already exists");
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        let message = format!("{vm} renamed to {name}");
        let domain_name = vm.status.domain_name.as_ref().unwrap_or(&vm.meta.name);
        let (old, mut renamed) = (vm.clone(), vm.clone());
        let is_implied = domain_name == name && vm.meta.project.as_str() == DEFAULT_PROJECT;
        renamed.status.domain_name = (!is_implied).then(|| domain_name.clone());
        renamed.meta.name = name.clone();
        self.put(renamed);
        self.touch(id);
        self.emit(EventKind::VmRenamed, ResourceId::Vm(id), message);
        self.follow_rename(&old, name);
        Ok(outcome)
    }

    /// Returns a domain name for a new VM if it cannot use `name`. Outside the default project it
    /// never can, so the result reveals nothing about the names in other projects.
    pub(super) fn substitute_domain_name(&self, id: VmId, name: &Name) -> Option<Name> {
        let is_default = self.target_project().as_str() == DEFAULT_PROJECT;
        (!is_default || self.is_domain_name_taken(name))
            .then(|| name_with_id_suffix(name, id.as_bytes()))
    }

    /// Whether the libvirt domain of a VM in any project is called `name`, or libvirt itself uses
    /// that name for a file in the directory of its domains.
    pub(crate) fn is_domain_name_taken(&self, name: &Name) -> bool {
        name.as_str() == "driver"
            || self.resources.vms.with_key(&VmKey::DomainName(name.clone())).next().is_some()
            || self.vm_by_name(name).is_some_and(|vm| vm.status.domain_name.is_none())
    }
}
