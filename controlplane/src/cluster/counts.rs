//! Counts the members, hosts, VMs, images and open operations, for the cluster overview and for
//! backups.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::cluster::ClusterCounts;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmStatus;

pub(crate) fn counts(state: &State) -> ClusterCounts {
    let running = |vm: &&Vm| vm.display_status(&state.observed(vm)) == VmStatus::Running;
    let connected =
        state.hosts().filter(|host| host.status.connectivity == Connectivity::Connected);
    ClusterCounts {
        members: count(state.members()),
        voters: count(state.members().filter(|member| member.status.role == MemberRole::Voter)),
        hosts: count(state.hosts()),
        hosts_connected: count(connected),
        vms: count(state.vms()),
        vms_running: count(state.vms().filter(running)),
        images: count(state.images()),
        operations_open: count(state.open_operations()),
    }
}

fn count<T>(items: impl Iterator<Item = T>) -> u32 {
    u32::try_from(items.count()).unwrap_or(u32::MAX)
}
