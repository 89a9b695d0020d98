//! Starts, cancels and finishes host drains.

use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::{HostId, OperationId, VmId};

use crate::apply::transaction::Transaction;
use crate::constraints::drain;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Drain;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};

impl Transaction<'_> {
    /// Cordons a host and starts migrating its VMs away.
    pub(crate) fn drain_host(
        &mut self,
        id: HostId,
        reason: &str,
        parallel: u32,
        operation: OperationId,
    ) -> ApplyResult {
        let host = self.require_host(id)?;
        host.require_capability(Capability::Migration)?;
        self.check_cordon(host, Some(reason))?;
        let name = &host.meta.name;
        if let Some(drain) = &host.status.drain {
            let open = drain.operation;
            return Err(conflict!("host {name} is already being drained by operation {open}"));
        }
        if !host.is_connected() {
            let state = host.status.connectivity;
            return Err(conflict!("cannot drain host {name}: it is {state}"));
        }
        self.begin_operation(operation, OperationKind::DrainHost, OperationSubject::Host(id))?;
        self.set_cordon(id, Some(reason))?;
        let drain = Drain {
            operation,
            parallel,
            vms: self.vms_on(id).count(),
            failure: None,
            across_sites: false,
        };
        self.update_host(id, |status| status.drain = Some(drain));
        Ok(Outcome::Drain { host: id, operation })
    }

    /// Like [`Self::drain_host`], but lets VMs leave the host's site.
    pub(crate) fn drain_across_sites(
        &mut self,
        id: HostId,
        reason: &str,
        parallel: u32,
        operation: OperationId,
    ) -> ApplyResult {
        let outcome = self.drain_host(id, reason, parallel, operation)?;
        self.update_host(id, |status| {
            status.drain.iter_mut().for_each(|it| it.across_sites = true);
        });
        Ok(outcome)
    }

    /// Ends a host drain if all VMs have left the host or the remaining ones cannot migrate.
    pub(crate) fn end_drain(&mut self, id: HostId) -> ApplyResult {
        let Some(host) = self.host(id) else { return Ok(Outcome::Done) };
        let Some(drain) = &host.status.drain else { return Ok(Outcome::Done) };
        let (name, operation) = (host.meta.name.clone(), drain.operation);
        let (kind, message, status) = match drain::result(self, host, drain, !self.is_from_0_2) {
            None => return Ok(Outcome::Done),
            Some(Ok(())) => {
                let left = host.describe_volumes().map_or_else(
                    || "no VMs or volumes remain".to_owned(),
                    |volumes| format!("no VMs remain, but it still has {volumes}"),
                );
                let message = format!("host {name} is drained: {left}");
                (EventKind::HostDrained, message, OperationStatus::Done)
            }
            Some(Err(reason)) => {
                let message = format!("drain of host {name} stopped: {reason}");
                (EventKind::HostDrainStopped, message, OperationStatus::Failed { reason })
            }
        };
        if let Some(failure) = self.take_drain(id).and_then(|drain| drain.failure) {
            self.note_failed_migration(id, &failure);
        }
        self.end_operation(operation, status);
        self.emit(kind, ResourceId::Host(id), message);
        Ok(Outcome::Done)
    }

    /// Cancels a drain. Migrations in progress run to completion.
    pub(crate) fn cancel_drain(&mut self, id: HostId, reason: String) {
        if let Some(drain) = self.take_drain(id) {
            self.end_operation(drain.operation, OperationStatus::Cancelled { reason });
        }
    }

    pub(crate) fn take_drain(&mut self, id: HostId) -> Option<Drain> {
        self.update_host(id, |status| status.drain.take())?
    }

    /// Handles a failed migration of VM `id`. If the source host is being drained, records the
    /// failure so that the drain starts no further migrations. Ignores a migration that another
    /// request has already cancelled.
    pub(crate) fn stop_drain_for(&mut self, id: VmId, cause: &str) {
        let Some(vm) = self.vm(id).filter(|vm| vm.is_transferring()) else { return };
        let failure = format!("{vm} {cause}");
        let Some(host) = vm.status.host else { return };
        self.update_host(host, |status| {
            if let Some(drain) = &mut status.drain {
                drain.failure.get_or_insert(failure);
            }
        });
    }
}
