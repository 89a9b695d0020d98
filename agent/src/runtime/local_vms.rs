//! Describes this host's VMs to people on site.

use novacron_agent_core::HostReconciler;
use novacron_protocol::vm::DisplayKind;
use novacron_protocol::wire::local::LocalVm;

pub(super) fn vms(core: &HostReconciler) -> impl Iterator<Item = LocalVm> {
    core.observed().map(|(vm, seen)| LocalVm {
        id: vm.id,
        name: vm.name.clone(),
        state: seen.state,
        target: vm.target,
        overridden: core.local_override(vm.id).is_some(),
        reason: seen.reason,
        has_display: vm.spec.platform().display == DisplayKind::Vnc,
        restore: core.local_restore(vm.id).cloned(),
    })
}

/// Finds a VM by id, or by name unless VMs of several projects have that name.
pub(super) fn find(core: &HostReconciler, text: &str) -> Option<LocalVm> {
    vms(core).find(|vm| vm.id.to_string() == text).or_else(|| {
        let mut named = vms(core).filter(|vm| vm.name.as_str() == text);
        named.next().filter(|_| named.next().is_none())
    })
}
