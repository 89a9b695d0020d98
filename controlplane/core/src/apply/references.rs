//! Keeps references valid when their target is deleted or renamed.

use novacron_protocol::Name;
use novacron_protocol::network::NetworkSpec;

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::event::EventKind;
use crate::resources::vm::Vm;
use crate::resources::{Kind, ResourceId, ResourceKind};
use crate::state::references::OnDelete;
use crate::store::Object;

/// The references, as source and target, that did not protect their target in release 0.2.0.
const UNKNOWN_TO_0_2: [(ResourceKind, ResourceKind); 4] = [
    (ResourceKind::Backup, ResourceKind::Image),
    (ResourceKind::InstanceGroup, ResourceKind::Network),
    (ResourceKind::RecoveryPlan, ResourceKind::Network),
    (ResourceKind::Schedule, ResourceKind::Secret),
];

impl Transaction<'_> {
    /// Fails if a reference protects `object` from deletion.
    pub(crate) fn check_unused<S: Kind>(&self, object: &Object<S>) -> Result<(), Rejection> {
        let mut users = self.users_of(object);
        users.retain(|(reference, _)| {
            reference.on_delete == OnDelete::Refuse
                && !(self.is_from_0_2 && UNKNOWN_TO_0_2.contains(&(reference.from, reference.to)))
        });
        let Some((_, first)) = users.first() else { return Ok(()) };
        let project = first.project.as_ref().filter(|project| S::project(object) != Some(project));
        let project = project.map(|name| format!(" of project {name}")).unwrap_or_default();
        let others = match users.len() - 1 {
            0 => String::new(),
            count => format!(", as do {count} more"),
        };
        let vm = if let ResourceId::Vm(id) = first.id { self.vm(id) } else { None };
        let is_in_snapshot = vm.is_some_and(|vm| {
            vm.status.seen.as_ref().is_some_and(|seen| seen.has_snapshots)
                && vm.status.snapshot_needs.contains(&S::resource_id(object.meta.id))
        });
        let part = if is_in_snapshot { "a snapshot of " } else { "" };
        Err(conflict!(
            "cannot delete {object}: {part}{} {}{project} uses it{others}",
            first.noun,
            first.name
        ))
    }

    /// Gives the port forwards and address reservations of `vm` its `new` name. Otherwise the next VM
    /// to take its old name would get them.
    pub(crate) fn follow_rename(&mut self, vm: &Vm, new: &Name) {
        if self.is_from_0_2 {
            return;
        }
        for (_, user) in self.users_of(vm) {
            let ResourceId::Network(network) = user.id else { continue };
            self.modify::<NetworkSpec, _>(network, |spec, _| {
                let reservations =
                    spec.subnets.iter_mut().flat_map(|subnet| &mut subnet.reservations);
                let reserved =
                    reservations.map(|reservation| (&reservation.project, &mut reservation.vm));
                let forwarded =
                    spec.forwards.iter_mut().map(|forward| (&forward.project, &mut forward.vm));
                for (project, name) in reserved.chain(forwarded) {
                    if *project == vm.meta.project && *name == vm.meta.name {
                        name.clone_from(new);
                    }
                }
            });
            let message = format!("network {} follows the rename of {vm} to {new}", user.name);
            self.emit(EventKind::Updated(ResourceKind::Network), user.id, message);
        }
    }
}

#[cfg(test)]
mod tests;
