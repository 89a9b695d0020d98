//! Finds the copies that can replace a VM's missing disks.

use std::cmp::Reverse;

use novacron_protocol::backup::catalog::{BackupDisk, BackupMetadata};
use novacron_protocol::storage::missing::{
    DiskRecoveryOption, DiskSource, MissingDisks, TPM_STATE, name_disks,
};
use novacron_protocol::{HostId, Name, Timestamp};

use super::{colocation, describe, reasons_against};
use crate::resources::backup::catalog::Backup;
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::state::State;

/// Lists the missing disks of `vm` and the ways to replace them. `None` if no disk is missing.
pub fn survey(state: &State, vm: &Vm) -> Option<MissingDisks> {
    let disks = Some(vm.missing_disks().to_vec()).filter(|disks| !disks.is_empty())?;
    let option =
        |from, at: Option<Timestamp>, effect, obstacle: Option<String>| DiskRecoveryOption {
            from,
            at: at.map(Into::into),
            effect,
            obstacle: common_obstacle(state, vm).or(obstacle),
        };
    let mut options = Vec::new();
    if let Some(replica) = vm.status.replicas.complete() {
        let host = state.host_name(Some(replica.host));
        let mut effect = format!("move to host {host} and use the replica of all disks");
        if vm.spec.is_synchronous() {
            effect.push_str(", with all later writes until the hosts lost contact");
        }
        if !vm.misses_all_disks() {
            effect.push_str("; the intact disks stay in the trash");
        }
        let obstacle = replica_obstacle(state, vm, replica.host);
        options.push(option(DiskSource::Replica, replica.at, effect, obstacle));
    }
    // Only the peer could set its replica aside before the next sync overwrites it.
    let in_plan = state.recovery_plan_of(vm.meta.id).map(|plan| {
        format!("that would overwrite the replica of {plan}; fail the plan over, or remove the VM from it")
    });
    if let Some((backup, saved)) = backup_of_missing(state, vm) {
        let effect = format!("restore {} from {backup}", name_disks(&saved));
        options.push(option(
            DiskSource::Backup,
            Some(backup.credible_time()),
            effect,
            in_plan.clone(),
        ));
    }
    let effect = format!("give up the data of {}", name_disks(&disks));
    options.push(option(DiskSource::Empty, None, effect, in_plan));
    // The time of a synchronous replica is only that of its last connection.
    let is_synchronous = |from| from == DiskSource::Replica && vm.spec.is_synchronous();
    options.sort_by_key(|it| Reverse((is_synchronous(it.from), it.at.map(|at| at.0))));
    Some(MissingDisks { disks, options })
}

/// Returns the copy from which a replaced host's VM recovers without a user's choice. That is the
/// newest or none, and never one that would take an intact disk back in time.
pub(crate) fn obvious_source(state: &State, vm: &Vm) -> Option<DiskSource> {
    let mut options = survey(state, vm)?.options.into_iter();
    let newest = options.next()?;
    let is_obvious = match newest.from {
        // Only the lost host knew whether the replica was current.
        DiskSource::Replica
            if vm.spec.is_synchronous()
                && options.any(|it| it.at.map(|at| at.0) > newest.at.map(|at| at.0)) =>
        {
            false
        }
        // A clock that was ahead makes any replica look newest.
        DiskSource::Replica if newest.at?.0 > state.clock() => false,
        DiskSource::Replica => colocation::colocated(state, vm).iter().all(Vm::misses_all_disks),
        DiskSource::Backup => true,
        DiskSource::Empty => false,
    };
    (is_obvious && newest.obstacle.is_none()).then_some(newest.from)
}

/// Returns the latest backup of `vm` and the missing disks that it holds, unless it holds none.
pub(crate) fn backup_of_missing<'a>(state: &'a State, vm: &Vm) -> Option<(&'a Backup, Vec<Name>)> {
    let backup = state.latest_backup(vm.meta.id).filter(|it| it.meta.project == vm.meta.project)?;
    let metadata = backup.status.metadata.as_ref()?;
    let saved = metadata.disks.iter().filter(|saved| !is_name_reused(vm, metadata, saved));
    let saved = saved.map(|disk| &disk.name);
    let saved = saved.chain(metadata.spec.platform().tpm.then_some(&*TPM_STATE));
    let disks = Vec::from_iter(saved.filter(|name| vm.missing_disks().contains(name)).cloned());
    (!disks.is_empty()).then_some((backup, disks))
}

/// Whether another disk of `vm` has taken the name of the disk `saved` of a backup.
pub fn is_name_reused(vm: &Vm, metadata: &BackupMetadata, saved: &BackupDisk) -> bool {
    let [current, earlier] = [&vm.spec.disks, &metadata.spec.disks]
        .map(|disks| disks.iter().find(|disk| disk.name == saved.name));
    // Release 0.2.0 assigned no ids. Only its size or volume shows that a disk took the name of another.
    !vm.status.disk_ids.is_same_disk(&metadata.disk_ids, &saved.name)
        || current
            .is_some_and(|it| it.size < saved.size || it.volume != earlier.and_then(|it| it.volume))
}

fn common_obstacle(state: &State, vm: &Vm) -> Option<String> {
    // Somebody on site may have put the disks back and started the VM.
    if let Some(host) = state.host_of(vm).filter(|host| !host.is_connected()) {
        return Some(format!("{host} is {}", host.status.connectivity));
    }
    state.refusal(vm, VmRequest::Recover).map(|refusal| format!("{vm} {refusal}"))
}

/// The VMs that must share a host can only start from their replicas together.
fn replica_obstacle(state: &State, vm: &Vm, to: HostId) -> Option<String> {
    let vms = colocation::colocated(state, vm);
    let must_stay = |other: &&Vm| {
        other.missing_disks().is_empty()
            || other.status.replicas.complete().is_none_or(|replica| replica.host != to)
            || common_obstacle(state, other).is_some()
    };
    if let Some(other) = vms.iter().find(must_stay) {
        return Some(format!("a hard affinity ties it to {other}, which stays on its host"));
    }
    let host = state.host(to)?;
    colocation::first_fit(state, &vms, [to]).is_none().then(|| match vms.len() {
        1 => format!("{host} cannot take it: {}", describe(vm, &reasons_against(state, vm, host))),
        count => format!("{host} cannot take all {count} VMs that a hard affinity ties together"),
    })
}
