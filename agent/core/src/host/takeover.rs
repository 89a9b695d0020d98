//! Applies the site's takeovers to a desired set that does not know of them yet.
//!
//! The result is what the control plane would have sent. Everything that follows the desired set,
//! such as replication, networks and schedules, thus follows a takeover without knowing of it.

use std::collections::BTreeMap;

use novacron_protocol::HostId;
use novacron_protocol::VmId;
use novacron_protocol::identity::project::DEFAULT_PROJECT;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::network::RemotePort;
use novacron_protocol::site::register::Ownership;
use novacron_protocol::storage::replica::{DesiredReplica, ReplicationSide};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, OnDrift, StopMode, TargetState};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::site::FailoverDisks;

use crate::site::assigned_vm;

/// Returns the desired set of `host` after `takeovers`. Its `standby` lists the VMs that `host`
/// could take over next.
pub(super) fn apply(
    assigned: &DesiredSet,
    host: HostId,
    takeovers: &BTreeMap<VmId, Ownership>,
) -> DesiredSet {
    let mut set = assigned.clone();
    for (id, ownership) in takeovers {
        let Some(vm) = assigned_vm(assigned, *id).filter(|vm| vm.epoch < ownership.epoch) else {
            continue;
        };
        let is_owner = ownership.host == host;
        if is_owner && !may_follow(vm) {
            continue;
        }
        let mut next = DesiredVm {
            epoch: ownership.epoch,
            migration_role: MigrationRole::Resident,
            action: None,
            disk_move: None,
            rebuild: None,
            migrates_to_replica: false,
            cluster_move: None,
            ..vm.clone()
        };
        if let Some(plan) = &mut next.failover {
            plan.partner = if is_owner { ownership.standby } else { ownership.host };
        }
        set.vms.retain(|other| other.id != *id);
        set.standby.retain(|other| other.id != *id);
        reverse_replication(&mut set, &next, is_owner);
        if is_owner {
            let since = ownership.takeover.map(|(at, _)| at).unwrap_or_default();
            for earliest in set.schedules.iter_mut().filter_map(|it| it.vms.get_mut(id)) {
                *earliest = since.max(*earliest);
            }
            set.vms.push(with_disks(next, ownership.has_disks));
        } else {
            set.standby.extend(Some(next.clone()).filter(may_follow));
            set.vms.push(set_aside(next));
        }
    }
    set.vms.sort_unstable_by_key(|vm| vm.id);
    set.standby.sort_unstable_by_key(|vm| vm.id);
    set.replicas.sort_unstable_by_key(|replica| replica.vm);
    keep_standby_vms_away(&mut set, takeovers);
    set
}

/// Whether `vm` has what a host needs to run it after a takeover.
pub(super) fn may_follow(vm: &DesiredVm) -> bool {
    vm.failover.is_some() && vm.target != TargetState::Absent
}

/// Gives a VM that was taken over the source of its disks.
fn with_disks(mut vm: DesiredVm, has_disks: bool) -> DesiredVm {
    let epoch = vm.epoch;
    (vm.origin, vm.disks_created, vm.restore) = match vm.failover.as_ref().map(|plan| &plan.disks) {
        _ if has_disks => (DiskOrigin::Image, true, None),
        Some(FailoverDisks::Shared) | None => (DiskOrigin::Image, true, None),
        Some(FailoverDisks::Fresh) => (DiskOrigin::Image, false, None),
        Some(FailoverDisks::Replica) => (DiskOrigin::Replica, false, None),
        Some(FailoverDisks::Backup(restore)) => {
            (DiskOrigin::Backup, false, Some(restore.for_takeover(vm.id, epoch).into()))
        }
    };
    vm
}

/// Turns a VM that another host has taken over into the order to keep its disks in the trash.
pub(super) fn set_aside(mut vm: DesiredVm) -> DesiredVm {
    (vm.target, vm.stop_mode) = (TargetState::Absent, StopMode::Force);
    (vm.retention, vm.trash) = (DiskRetention::All, None);
    (vm.origin, vm.disks_created, vm.restore, vm.failover) = (DiskOrigin::Image, false, None, None);
    vm.spec.on_drift = OnDrift::Reconcile;
    vm
}

/// Makes the new host of `vm` replicate to the former one.
fn reverse_replication(set: &mut DesiredSet, vm: &DesiredVm, is_owner: bool) {
    let Some(plan) = vm.failover.as_ref().filter(|plan| plan.disks == FailoverDisks::Replica)
    else {
        return;
    };
    let address = set.site.as_ref().and_then(|site| site.peer(plan.partner)?.address);
    let side = match is_owner {
        true => address.map(|address| ReplicationSide::Sender { to: plan.partner, address }),
        false => Some(ReplicationSide::Receiver { from: Some(plan.partner) }),
    };
    set.replicas.retain(|replica| replica.vm != vm.id);
    set.replicas.extend(side.map(|side| DesiredReplica { vm: vm.id, side }));
}

/// Leaves the schedules, port forwards and addresses of a VM to the host that runs it.
fn keep_standby_vms_away(set: &mut DesiredSet, takeovers: &BTreeMap<VmId, Ownership>) {
    let DesiredSet { vms, standby, networks, schedules, .. } = set;
    for schedule in schedules.iter_mut() {
        schedule.vms.retain(|id, _| standby.binary_search_by_key(id, |vm| vm.id).is_err());
    }
    schedules.retain(|schedule| !schedule.vms.is_empty());
    for network in networks {
        let ports = |vm: &'_ DesiredVm| {
            Vec::from_iter(vm.ports.iter().filter(|it| it.network == network.id).cloned())
        };
        for port in vms.iter().filter(|vm| takeovers.contains_key(&vm.id)).flat_map(ports) {
            network.remote_ports.retain(|remote| remote.mac != port.mac);
        }
        for (vm, port) in
            standby.iter().flat_map(|vm| ports(vm).into_iter().map(move |port| (vm, port)))
        {
            network.forwards.retain(|forward| !port.addresses.contains(&forward.address));
            if network.link.spans_hosts() && takeovers.contains_key(&vm.id) {
                let project = vm
                    .project
                    .clone()
                    .unwrap_or_else(|| DEFAULT_PROJECT.parse().expect("a valid name"));
                let (vm, mac, addresses) = (vm.name.clone(), port.mac, port.addresses);
                network.remote_ports.push(RemotePort { vm, project, mac, addresses });
            }
        }
    }
}
