//! Sets the credentials of cloud hosts, and refuses what their drivers cannot do.

use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::scheduling::cloud::{CREDENTIALS_BYTES_MAX, Capability, SecretRef};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::EventKind;
use crate::resources::host::HostSpec;
use crate::resources::vm::Vm;
use crate::resources::vm::action::VmAction;
use crate::resources::{ResourceId, ResourceKind};

impl Transaction<'_> {
    /// Chooses the secret that a cloud host's agent receives. An operator does this, because an
    /// agent that could name a secret itself could read any secret.
    pub(crate) fn set_credentials(
        &mut self,
        id: HostId,
        secret: Option<&SecretRef>,
    ) -> ApplyResult {
        let host = self.require_host(id)?;
        let message = match secret {
            Some(SecretRef { project, name }) => {
                // A host's kind is unknown until its agent first connects.
                if host.status.inventory.is_some() && host.cloud().is_none() {
                    return Err(conflict!("cannot set credentials: {host} is not a cloud host"));
                }
                let missing =
                    || Rejection::not_found(format!("secret {name} in project {project}"));
                let stored = self.resources.secrets.by_name(project.as_str(), name);
                check_credentials(&stored.ok_or_else(missing)?.spec.value, "secret")?;
                format!("credentials of {host} set to secret {name} of project {project}")
            }
            None => format!("credentials of {host} withdrawn"),
        };
        self.modify::<HostSpec, _>(id, |spec, _| spec.credentials = secret.cloned());
        self.touch_host(id);
        self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Frees the managed addresses of a VM if it is on a cloud host, where it cannot use them.
    pub(crate) fn release_cloud_ports(&mut self, id: VmId) {
        if let Some(mut vm) = self.vm(id).filter(|vm| self.is_on_cloud_host(vm)).cloned() {
            vm.status.ports.clear();
            self.put(vm.measured());
        }
    }

    /// Rejects an action that the driver of the VM's host does not support.
    pub(crate) fn check_cloud_action(&self, vm: &Vm, action: &VmAction) -> Result<(), Rejection> {
        let capability = match action {
            VmAction::Start
            | VmAction::Stop(_)
            | VmAction::Restart(_)
            | VmAction::Delete { keep_disks: false, .. } => return Ok(()),
            VmAction::Delete { keep_disks: true, .. } => Capability::Volumes,
            VmAction::Pause | VmAction::Resume => Capability::Pause,
            VmAction::Reset => Capability::Reset,
            VmAction::TakeSnapshot(_) | VmAction::Revert(_) | VmAction::DeleteSnapshot(_) => {
                Capability::Snapshots
            }
        };
        self.require_capability(vm, capability)
    }

    /// Rejects an edit that the instance of a VM on a cloud host cannot follow.
    pub(crate) fn check_cloud_edit(&self, vm: &Vm, spec: &VmSpec) -> Result<(), Rejection> {
        let Some(host) = self.host_of(vm).filter(|it| it.cloud().is_some()) else { return Ok(()) };
        if (spec.cpus, spec.memory) != (vm.spec.cpus, vm.spec.memory) {
            self.require_capability(vm, Capability::Resize)?;
        }
        let fixed = [
            ("disk", spec.disk != vm.spec.disk),
            ("cloud_init", spec.cloud_init != vm.spec.cloud_init),
        ];
        match fixed.into_iter().find(|(_, has_changed)| *has_changed) {
            Some((field, _)) => Err(Rejection::invalid(
                field,
                format!("cannot change {field} of {vm}: it is on cloud {host}; create a new VM"),
            )),
            None => Ok(()),
        }
    }
}

/// Rejects credentials that would not fit into a desired set.
pub(crate) fn check_credentials(value: &Sealed, field: &str) -> Result<(), Rejection> {
    if value.plain_len() > CREDENTIALS_BYTES_MAX {
        let message = format!("cloud credentials must have at most {CREDENTIALS_BYTES_MAX} bytes");
        return Err(Rejection::invalid(field, message));
    }
    Ok(())
}
