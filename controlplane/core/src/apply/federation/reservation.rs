//! Making, using, cancelling and expiring reservations.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{HostId, Millis, Name, ObjectId, OperationId, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::{HostPurpose, Transaction};
use crate::command::{NewVm, StartPolicy};
use crate::constraints;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::EventKind;
use crate::resources::federation::reservation::{Reservation, ReservationCommand, ReservationSpec};
use crate::resources::host::ResourceUsage;
use crate::resources::{ResourceId, ResourceKind};
use crate::state::State;
use crate::store::Manifest;

impl Lifecycle for ReservationSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("only the scheduler can choose what a reservation holds"))
    }

    fn update(_: &mut Transaction<'_>, _: &Reservation, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("a reservation cannot be changed"))
    }

    fn delete(tx: &mut Transaction<'_>, reservation: &Reservation) -> ApplyResult {
        tx.end_reservation(reservation, "cancelled");
        Ok(Outcome::Done)
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_reservation(&mut self, command: &ReservationCommand) -> ApplyResult {
        match command {
            ReservationCommand::Reserve { id, name, spec, ttl } => {
                self.take_reservation(name, "replaced", |tx, _| {
                    tx.add_reservation(*id, name, spec, *ttl)
                })
            }
            ReservationCommand::Expire => {
                for late in Vec::from_iter(self.late_reservations(self.clock).cloned()) {
                    self.end_reservation(&late, "expired");
                }
                Ok(Outcome::Done)
            }
        }
    }

    /// Creates a VM. If it has a reservation, the VM takes over what that holds.
    pub(crate) fn create_reserved_vm(&mut self, new: &NewVm) -> ApplyResult {
        self.take_reservation(&new.name, "used", |tx, host| {
            let outcome = tx.create_vm(new)?;
            if let Some(host) = host {
                // If the host no longer suits the VM, the placement controller finds another.
                let _ = tx.place(new.id, host);
            }
            Ok(outcome)
        })
    }

    /// Frees the reservation for the VM `name`, if there is one, and calls `then` with its host.
    /// The reservation stays if `then` fails.
    fn take_reservation(
        &mut self,
        name: &Name,
        ending: &str,
        then: impl FnOnce(&mut Self, Option<HostId>) -> ApplyResult,
    ) -> ApplyResult {
        let held = self.resources.reservations.by_name(self.target_project().as_str(), name);
        let Some(held) = held.cloned() else { return then(self, None) };
        // The checks in `then` must see the resources as free, so they cannot come first.
        let before = State::clone(self);
        self.end_reservation(&held, ending);
        let applied = then(self, Some(held.spec.host));
        if applied.is_err() {
            **self = before;
        }
        applied
    }

    fn add_reservation(
        &mut self,
        id: ObjectId,
        name: &Name,
        spec: &VmSpec,
        ttl: Millis,
    ) -> ApplyResult {
        let vm = self.check_new_vm(&NewVm {
            id: VmId::from_uuid(id.as_uuid()),
            name: name.clone(),
            spec: Box::new(spec.clone()),
            start: StartPolicy::Start,
            operation: OperationId::from_uuid(id.as_uuid()),
        })?;
        let host = self.choose_host(self, &vm, HostPurpose::Start { excluded: &[].into() });
        let Some(host) = host.and_then(|host| self.host(host)) else {
            let message =
                format!("no host can take {vm}: {}", constraints::why_unplaced(self, &vm));
            return Err(Rejection::new(RejectionCode::Infeasible, message));
        };
        let (cpus, memory) = vm.size();
        let disk = vm.root_disk() + vm.spec.disks.iter().map(|disk| disk.size).sum();
        let spec = ReservationSpec {
            host: host.meta.id,
            // A host's `vms` is shown as its number of VMs.
            usage: ResourceUsage { vms: 0, ..vm.usage() },
            quota: QuotaUsage { vms: 1, vcpus: cpus.0, memory, disk, ..QuotaUsage::default() },
            price: self.hourly_price(&vm, host),
            expires_at: self.clock + ttl,
        };
        let message = format!("room for {vm} reserved on {host}");
        let (project, labels) = (vm.meta.project, vm.meta.labels);
        let manifest = Manifest { id, project, name: name.clone(), labels, spec };
        let outcome = self.create(&manifest, message)?;
        self.reserve(manifest.spec.host, &manifest.spec.usage);
        self.changed.push(ResourceId::Host(manifest.spec.host));
        Ok(outcome)
    }

    fn end_reservation(&mut self, reservation: &Reservation, ending: &str) {
        let (id, kind) = (reservation.meta.id, EventKind::Deleted(ResourceKind::Reservation));
        self.emit(kind, ResourceId::Reservation(id), format!("{reservation} {ending}"));
        self.resources.reservations.remove(id);
        self.release(reservation.spec.host, &reservation.spec.usage);
        self.changed.push(ResourceId::Host(reservation.spec.host));
    }
}
