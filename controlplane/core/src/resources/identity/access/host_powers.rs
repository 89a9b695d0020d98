//! Finds the settings of a VM spec that use host resources and so need their own permission.

use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::vm::{Nic, VmSpec};

/// Lists the host powers needed to change a VM's spec from `old` to `new`. `old` is `None` for a
/// new VM. A network or CPU mode that the VM already uses needs no permission.
pub fn added_host_powers(old: Option<&VmSpec>, new: &VmSpec) -> impl Iterator<Item = AccessKind> {
    let network = |nic: &Nic| (nic.bridge.clone(), nic.libvirt_network.clone(), nic.vlan);
    let adds_network = new.networks.iter().map(network).any(|wanted| {
        wanted != (None, None, None)
            && old.is_none_or(|old| old.networks.iter().all(|nic| network(nic) != wanted))
    });
    let spoofs = |spec: &VmSpec, like: &Nic| {
        spec.networks.iter().any(|nic| nic.allow_spoofing && nic.has_same_network(like))
    };
    let adds_spoofing = (new.networks.iter())
        .any(|nic| nic.allow_spoofing && !old.is_some_and(|old| spoofs(old, nic)));
    // A named device needs no power, because an admin has offered it to the project.
    let adds_dedicated =
        new.dedicated.has_pooled() && old.is_none_or(|old| new.needs_reassignment(old));
    let adds_device =
        adds_dedicated || (passes_cpu_through(new) && !old.is_some_and(passes_cpu_through));
    [
        (adds_network || adds_spoofing).then_some(AccessKind::HostBridges),
        adds_device.then_some(AccessKind::HostDevices),
    ]
    .into_iter()
    .flatten()
}

/// `host` and `max` are QEMU's names for libvirt's modes `host-passthrough` and `maximum`.
fn passes_cpu_through(spec: &VmSpec) -> bool {
    let model = spec.cpu_model.as_ref();
    model.is_some_and(|it| matches!(it.as_str(), "host-passthrough" | "maximum" | "host" | "max"))
}
