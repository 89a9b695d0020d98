//! Starts, cancels and finishes host drains.

use novacron_protocol::host::Connectivity;
use novacron_protocol::{HostId, OperationId, VmId};

use super::ApplyContext;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::scheduler::drain::{self, Drain, DrainStep};
use crate::state::State;

impl State {
    /// Cordons a host and starts migrating its VMs away.
    pub(super) fn drain_host(
        &mut self,
        context: &mut ApplyContext,
        id: HostId,
        reason: &str,
        parallel: u32,
        operation: OperationId,
    ) -> ApplyResult {
        let host = self.host_mut(id)?;
        let name = &host.name;
        if let Some(drain) = &host.drain {
            let open = drain.operation;
            let message = format!("host {name} is already being drained by operation {open}");
            return Err(Rejection::conflict(message));
        }
        if host.connectivity != Connectivity::Connected {
            let state = host.connectivity;
            let message = format!("cannot drain host {name}: it is {state}");
            return Err(Rejection::conflict(message));
        }
        self.begin_operation(
            context,
            operation,
            OperationKind::DrainHost,
            OperationSubject::Host(id),
        )?;
        self.cordon(context, id, reason)?;
        let applied = self.applied;
        let host = self.host_mut(id)?;
        host.drain = Some(Drain { operation, parallel, failure: None });
        host.changed = applied;
        Ok(Outcome::Drain { host: id, operation })
    }

    /// Ends a drain if it is complete or blocked in the current state.
    pub(super) fn end_drain(&mut self, context: &mut ApplyContext, id: HostId) -> ApplyResult {
        let Some(host) = self.hosts.get(&id) else { return Ok(Outcome::Done) };
        let Some(drain) = &host.drain else { return Ok(Outcome::Done) };
        let (name, operation) = (host.name.clone(), drain.operation);
        let (kind, message, status) = match drain::next(self, host, drain) {
            DrainStep::Migrate(_) | DrainStep::Wait => return Ok(Outcome::Done),
            DrainStep::Done => {
                let left = host.describe_volumes().map_or_else(
                    || "no VMs or volumes remain".to_owned(),
                    |volumes| format!("no VMs remain, but it still has {volumes}"),
                );
                let message = format!("host {name} is drained: {left}");
                (EventKind::HostDrained, message, OperationStatus::Done)
            }
            DrainStep::Stuck(reason) => {
                let message = format!("drain of host {name} stopped: {reason}");
                (EventKind::HostDrainStopped, message, OperationStatus::Failed { reason })
            }
        };
        self.take_drain(id);
        self.end_operation(context, operation, status);
        self.emit(context, kind, EventObject::Host(id), message);
        Ok(Outcome::Done)
    }

    /// Cancels a drain. Migrations in progress run to completion.
    pub(super) fn cancel_drain(&mut self, context: &mut ApplyContext, id: HostId, reason: String) {
        if let Some(drain) = self.take_drain(id) {
            self.end_operation(context, drain.operation, OperationStatus::Cancelled { reason });
        }
    }

    pub(super) fn take_drain(&mut self, id: HostId) -> Option<Drain> {
        let applied = self.applied;
        let host = self.hosts.get_mut(&id)?;
        let drain = host.drain.take()?;
        host.changed = applied;
        Some(drain)
    }

    /// Records a failed migration, so that a drain of the source host starts no more of them. A
    /// migration that was superseded by another request does not count as failed.
    pub(super) fn stop_drain_for(&mut self, id: VmId, cause: &str) {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.is_transferring()) else { return };
        let failure = format!("VM {} {cause}", vm.name);
        let host = vm.host.and_then(|host| self.hosts.get_mut(&host));
        if let Some(drain) = host.and_then(|host| host.drain.as_mut()) {
            drain.failure.get_or_insert(failure);
        }
    }
}
