//! The checks behind the table of conditions. Each describes a resource that is in its condition.

use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::federation::recovery::RecoveryPlanSpec;
use novacron_protocol::group::InstanceHealth;
use novacron_protocol::host::Connectivity;
use novacron_protocol::network::NetworkSpec;
use novacron_protocol::storage::drive::DriveFault;
use novacron_protocol::storage::encryption::{SiteEncryption, VmEncryption};
use novacron_protocol::storage::missing::name_disks;
use novacron_protocol::storage::pool::PoolHealth;
use novacron_protocol::vm::{GuestHealth, TargetState, VmState, VmStatus};
use novacron_protocol::{Millis, UtcTime};

use super::{Condition, Survey};
use crate::constraints::rules::violations_of;
use crate::resources::Kind;
use crate::resources::alert::{ReceiverSpec, SilenceSpec};
use crate::resources::backup::catalog::Backup;
use crate::resources::backup::repository::Repository;
use crate::resources::federation::recovery::RecoveryPlan;
use crate::resources::host::Host;
use crate::resources::image::Image;
use crate::resources::member::{Member, MemberRole};
use crate::resources::pool::StoragePool;
use crate::resources::scheduling::group::InstanceGroup;
use crate::resources::scheduling::group::InstanceGroupSpec;
use crate::resources::vm::{ObservedState, Vm};
use crate::state::State;
use crate::store::Object;

/// Time in which a host reports the files of a VM that it has just started.
const ENCRYPTION_GRACE: Millis = Millis(2 * 60_000);
/// Maximum number of stray instances in one message.
const INSTANCES_MAX: usize = 5;
/// Time that a transfer may take beyond two intervals before a replica counts as stale.
const REPLICA_GRACE: Millis = Millis(5 * 60_000);
/// Time after the start of an HA VM in which its standby host may still be getting ready.
const PROTECTION_GRACE: Millis = Millis(5 * 60_000);
/// Time for a host that has reconnected to report the runs of its schedules.
const REPORT_GRACE: Millis = Millis(60_000);

pub(super) fn member_unreachable(_: &Survey<'_>, member: &Member) -> Option<String> {
    member.status.unreachable_since.map(|_| format!("{member} is unreachable"))
}

pub(super) fn member_not_voting(_: &Survey<'_>, member: &Member) -> Option<String> {
    (member.status.role != MemberRole::Voter).then(|| format!("{member} does not vote"))
}

pub(super) fn host_down(survey: &Survey<'_>, host: &Host) -> Option<String> {
    (host.status.connectivity == Connectivity::Down && !survey.state.is_in_maintenance(host))
        .then(|| format!("{host} is down"))
}

pub(super) fn host_revoked(_: &Survey<'_>, host: &Host) -> Option<String> {
    host.is_revoked().then(|| format!("{host} is revoked; any VMs on it may still be running"))
}

pub(super) fn host_unreachable(survey: &Survey<'_>, host: &Host) -> Option<String> {
    (host.status.connectivity == Connectivity::Disconnected
        && !host.is_revoked()
        && !survey.state.is_in_maintenance(host))
    .then(|| match host.is_witness() {
        true => format!("witness {host} is unreachable"),
        false => format!("{host} is unreachable; any VMs on it may still be running"),
    })
}

pub(super) fn host_labels_unassigned(_: &Survey<'_>, host: &Host) -> Option<String> {
    let reported = host.reported_labels();
    let unassigned = reported.iter().filter(|(key, _)| host.meta.labels.value(key).is_none());
    let pairs = Vec::from_iter(unassigned.map(|(key, value)| format!("{key}={value}")));
    (!pairs.is_empty())
        .then(|| format!("{host} reports labels that have no effect: {}", pairs.join(", ")))
}

pub(super) fn host_keys_unsealed(survey: &Survey<'_>, host: &Host) -> Option<String> {
    let report = host.encryption().filter(|it| !it.is_sealed && !it.vms.is_empty());
    (report.is_some() && survey.state.site_encryption(host) != SiteEncryption::Strict)
        .then(|| format!("{host} keeps the keys of its encrypted VMs on its own disk"))
}

pub(super) fn host_interface_fault(_: &Survey<'_>, host: &Host) -> Option<String> {
    let (state, reason) = host.interface_report()?.state(host.spec.interfaces.as_deref());
    Some(format!("the interfaces of {host} have the state {state}: {}", reason?))
}

pub(super) fn host_outside_transfer_network(survey: &Survey<'_>, host: &Host) -> Option<String> {
    let site = survey.state.site(host.site_name()).filter(|_| !host.is_witness())?;
    let networks = [
        ("migration", site.spec.migration_network),
        ("replication", site.spec.replication_network),
    ];
    networks.into_iter().find_map(|(purpose, subnet)| {
        let subnet = subnet.filter(|it| host.is_connected() && host.address_in(*it).is_none())?;
        Some(format!("{host} is not connected to its site's {purpose} network {subnet}"))
    })
}

pub(super) fn drive_faults(survey: &Survey<'_>, fault: DriveFault) -> Vec<Condition> {
    survey.each(|_, host: &Host| {
        Some(format!("on {host}, {}", host.status.inventory.as_ref()?.drive_faults.get(&fault)?))
    })
}

pub(super) fn vm_not_encrypted(Survey { state, now, .. }: &Survey<'_>, vm: &Vm) -> Option<String> {
    let has_settled =
        vm.status.seen.as_ref().is_some_and(|seen| seen.at + ENCRYPTION_GRACE <= *now);
    (has_settled && state.encryption_of(vm) == Some(VmEncryption::Pending))
        .then(|| format!("{vm} must be encrypted, but still has files that are not"))
}

pub(super) fn host_without_lease(_: &Survey<'_>, host: &Host) -> Option<String> {
    (host.is_connected() && host.status.lease.lacks_lease)
        .then(|| format!("{host} has no lease, and keeps its HA VMs off"))
}

/// The recovery mode of the whole cluster has a condition of its own.
pub(super) fn host_awaited(survey: &Survey<'_>, host: &Host) -> Option<String> {
    (host.is_awaited() && survey.state.recovery_mode().is_none()).then(|| {
        format!("site {} stays in recovery mode until {host} has reported", host.site_name())
    })
}

pub(super) fn host_in_maintenance(survey: &Survey<'_>, host: &Host) -> Option<String> {
    let connectivity = host.status.connectivity;
    let is_away = matches!(connectivity, Connectivity::Disconnected | Connectivity::Down);
    (is_away && survey.state.is_in_maintenance(host))
        .then(|| format!("{host} is {connectivity} during its maintenance"))
}

pub(super) fn host_joining(_: &Survey<'_>, host: &Host) -> Option<String> {
    (host.status.connectivity == Connectivity::Joining)
        .then(|| format!("{host} has joined, but its agent has not connected"))
}

pub(super) fn cloud_failing(_: &Survey<'_>, host: &Host) -> Option<String> {
    Some(format!("cloud {host} cannot list its instances: {}", host.cloud()?.error.as_ref()?))
}

pub(super) fn stray_instances(_: &Survey<'_>, host: &Host) -> Option<String> {
    let stray = Some(&host.cloud()?.stray_instances).filter(|stray| !stray.is_empty())?;
    let ids = Vec::from_iter(stray.iter().take(INSTANCES_MAX).map(ToString::to_string));
    Some(format!(
        "cloud {host} has {} instance(s) that belong to no VM: {}",
        stray.len(),
        ids.join(", ")
    ))
}

pub(super) fn vm_failed(survey: &Survey<'_>, vm: &Vm) -> Option<String> {
    let observed = survey.state.observed(vm);
    match (vm.display_status(&observed), observed) {
        (VmStatus::Failed, ObservedState::Known { reason, .. })
            if vm.missing_disks().is_empty() =>
        {
            Some(format!("{vm} has failed: {reason}"))
        }
        _ => None,
    }
}

pub(super) fn vm_disks_missing(_: &Survey<'_>, vm: &Vm) -> Option<String> {
    let disks = vm.missing_disks();
    (!disks.is_empty()).then(|| format!("{vm} cannot start: its host lacks {}", name_disks(disks)))
}

pub(super) fn vm_unhealthy(survey: &Survey<'_>, vm: &Vm) -> Option<String> {
    let health = vm.health().filter(|it| matches!(it, GuestHealth::Unhealthy { .. }))?;
    survey.state.host_of(vm)?.is_connected().then(|| format!("the guest of {vm} is {health}"))
}

pub(super) fn vm_unplaced(survey: &Survey<'_>, vm: &Vm) -> Option<String> {
    (vm.display_status(&survey.state.observed(vm)) == VmStatus::Pending)
        .then(|| format!("{vm} is waiting for a suitable host"))
}

/// While an operation is changing the state, only an obstacle that the host reports counts.
pub(super) fn vm_power_state(survey: &Survey<'_>, vm: &Vm) -> Option<String> {
    let ObservedState::Known { state, reason, .. } = survey.state.observed(vm) else { return None };
    let wanted = match (vm.status.target, state) {
        (_, VmState::Failed)
        | (TargetState::Running, VmState::Running)
        | (TargetState::Paused, VmState::Paused)
        | (TargetState::Stopped, VmState::Stopped) => return None,
        (TargetState::Running, _) => "running",
        (TargetState::Paused, _) => "paused",
        (TargetState::Stopped, _) => "stopped",
        (TargetState::Absent, _) => "deleted",
    };
    let is_changing = survey.state.open_operation_of(vm.meta.id).is_some();
    let restore_error = survey.state.restore_progress(vm).and_then(|restore| restore.error);
    let reason = restore_error.map_or(reason, |error| format!("its restore fails: {error}"));
    let cause = if reason.is_empty() { String::new() } else { format!(": {reason}") };
    let is_reported = !is_changing || !cause.is_empty();
    (is_reported && survey.state.host_of(vm)?.is_connected())
        .then(|| format!("{vm} should be {wanted}, but is {state}{cause}"))
}

pub(super) fn rule_violations(survey: &Survey<'_>) -> Vec<Condition> {
    let state = survey.state;
    let conditions = violations_of(state, survey.selected()).into_iter().filter_map(|violation| {
        let (vm, host) = (state.vm(violation.vm)?, state.host(violation.host)?);
        Some(Condition::of(
            vm,
            format!("{vm} breaks a placement rule on {host}: {}", violation.conflict),
        ))
    });
    conditions.collect()
}

/// The replica of a VM that is off needs no update. That of a recovery plan is the plan's matter.
pub(super) fn vm_replica(Survey { state, now, .. }: &Survey<'_>, vm: &Vm) -> Option<String> {
    let running_since = match state.observed(vm) {
        ObservedState::Known { state: VmState::Running, at, .. } => Some(at),
        _ => None,
    };
    let Some(interval) = vm.spec.replicate?.interval() else {
        running_since.filter(|at| *now > *at + PROTECTION_GRACE)?;
        return Some(format!(
            "the replica of {vm} is not in sync: {}",
            state.why_no_newer_replica(vm)?
        ));
    };
    let is_running = running_since.is_some();
    let at = vm.status.replicas.complete().and_then(|replica| replica.at);
    let is_late = *now > at.unwrap_or(vm.meta.created_at) + (interval + interval + REPLICA_GRACE);
    (is_running && is_late && state.recovery_plan_of(vm.meta.id).is_none()).then(|| match at {
        Some(_) => format!("the replica of {vm} is older than twice its interval of {interval}"),
        None => format!("{vm} has no complete replica"),
    })
}

/// A disarmed cluster and an unreachable host have conditions of their own.
pub(super) fn vm_unprotected(Survey { state, now, .. }: &Survey<'_>, vm: &Vm) -> Option<String> {
    let is_settled = matches!(state.observed(vm), ObservedState::Known { state: VmState::Running, at, .. } if *now > at + PROTECTION_GRACE);
    let cause = (is_settled && state.disarmed().is_none()).then(|| state.why_unprotected(vm))??;
    Some(format!("{vm} would not fail over: {cause}"))
}

pub(super) fn vm_machine_type(survey: &Survey<'_>, vm: &Vm) -> Option<String> {
    let (machine, offer) =
        (&vm.status.pin.as_ref()?.machine, survey.state.host_of(vm)?.platform()?);
    (offer.deprecated_machines.contains(machine) || !offer.machines.contains(machine))
        .then(|| format!("QEMU has deprecated or removed the machine type of {vm} ({machine})"))
}

/// An instance that is starting on a host counts, unless the starts before it have failed.
pub(super) fn group_short(survey: &Survey<'_>, group: &InstanceGroup) -> Option<String> {
    let (instances, status) = (survey.state.group_instances(group), &group.status);
    let available = instances.iter().filter(|instance| instance.is_available()).count();
    let starting = instances.iter().filter(|instance| {
        instance.health == InstanceHealth::Starting
            && instance.host.is_some()
            && status.failed_starts == 0
    });
    let size = group.desired_size() as usize;
    let cause = status.problem.as_ref().map(|problem| format!(": {problem}"));
    (available + starting.count() < size || cause.is_some()).then(|| {
        format!(
            "{group} has {available} of {size} instances available{}",
            cause.unwrap_or_default()
        )
    })
}

pub(super) fn plan_unhealthy(survey: &Survey<'_>, plan: &RecoveryPlan) -> Option<String> {
    let problem =
        survey.state.recovery_problem(plan).or_else(|| plan.overdue_replica(survey.now))?;
    Some(format!("{plan}: {problem}"))
}

pub(super) fn network_failed(survey: &Survey<'_>, network: &Object<NetworkSpec>) -> Option<String> {
    let status = survey.state.network_status(network);
    let (count, first) = (status.hosts_failed, status.failures.first()?);
    Some(format!("{network} has failed on {count} host(s); {}: {}", first.host, first.error))
}

pub(super) fn pool_unhealthy(
    Survey { state, .. }: &Survey<'_>,
    pool: &StoragePool,
) -> Option<String> {
    let Some(host) = state.failing_hosts(pool).next() else {
        let conflict = state.pool_hosts(pool, PoolHealth::Ready).find_map(|host| {
            Some(format!("{pool} cannot fence {host}: {}", state.initiator_conflict(pool, host)?))
        });
        return conflict
            .or_else(|| pool.is_full().then(|| format!("the storage of {pool} is full")));
    };
    let (count, problem) = (state.failing_hosts(pool).count(), state.pool_problem(pool, host));
    Some(format!("{count} host(s) cannot use {pool}; {host}: {problem}"))
}

pub(super) fn disarmed(Survey { state, .. }: &Survey<'_>) -> Vec<Condition> {
    of_cluster(
        state,
        state.disarmed().map(|it| format!("automatic failover is disarmed: {}", it.reason)),
    )
}

pub(super) fn recovery_mode(Survey { state, .. }: &Survey<'_>) -> Vec<Condition> {
    let message = "the cluster is in recovery mode: no VM can be changed";
    of_cluster(state, state.recovery_mode().map(|_| message.to_owned()))
}

pub(super) fn recovery_key_missing(Survey { state, .. }: &Survey<'_>) -> Vec<Condition> {
    let is_needed =
        state.recovery_key().is_none() && state.repositories().any(|it| it.status.ready);
    let message = "the cluster has no recovery key, so it does not back itself up";
    of_cluster(state, is_needed.then(|| message.to_owned()))
}

pub(super) fn cluster_not_backed_up(Survey { state, .. }: &Survey<'_>) -> Vec<Condition> {
    let lacks_place =
        state.recovery_key().is_some() && !state.repositories().any(|it| state.backs_up_to(it));
    of_cluster(
        state,
        lacks_place.then(|| "no repository takes the cluster's own backups".to_owned()),
    )
}

fn of_cluster(state: &State, message: Option<String>) -> Vec<Condition> {
    let condition = state.cluster().zip(message).map(|(cluster, message)| Condition {
        object: None,
        name: cluster.name.clone(),
        project: None,
        message,
    });
    Vec::from_iter(condition)
}

pub(super) fn image_unsafe(survey: &Survey<'_>, image: &Image) -> Option<String> {
    (!survey.state.is_image_safe(image))
        .then(|| format!("{image} is not stored on a quorum of members"))
}

pub(super) fn failed_schedules(Survey { state, now, .. }: &Survey<'_>) -> Vec<Condition> {
    let oversized = state.oversized_schedules();
    let active = state.schedules().filter(|(schedule, _)| !schedule.spec.settings.paused);
    let conditions = active.filter_map(|(schedule, activity)| {
        let message = match (&activity.review.problem, oversized.get(&schedule.meta.id)) {
            (Some(problem), _) => format!("{schedule} is blocked: {problem}"),
            (None, Some(host)) => format!(
                "{schedule} does not run on host {host}, whose VM specs and schedules exceed the size \
                 limit; move some VMs to another host"
            ),
            (None, None) if activity.has_failed() => format!("the latest run of {schedule} failed; see `novacron schedule history`"),
            (None, None) => activity.targets.iter().find_map(|(vm, target)| {
                let (due, vm) = (UtcTime(target.missing?), state.vm(*vm)?);
                // An unreachable host has a condition of its own, and reports its runs when it returns.
                let host = state.host_of(vm).filter(|host| {
                    host.is_connected() && host.status.connectivity_since + REPORT_GRACE <= *now
                })?;
                Some(format!("{schedule} was due for {vm} at {due}, but {host} has not run it"))
            })?,
        };
        Some(Condition::of(schedule, message))
    });
    conditions.collect()
}

pub(super) fn repository_task_failed(_: &Survey<'_>, repository: &Repository) -> Option<String> {
    let (task, result) = repository.status.results.iter().find(|(_, result)| result.failed)?;
    Some(format!("the latest {task} of {repository} failed: {}", result.message))
}

pub(super) fn failed_backups(survey: &Survey<'_>) -> Vec<Condition> {
    let conditions = survey.state.backup_failures().filter_map(|(vm, backup)| {
        Some(Condition::of(
            vm,
            format!("the latest backup of {vm} is unusable: {}", backup.status.error.as_ref()?),
        ))
    });
    conditions.collect()
}

/// Includes the VMs of unreachable hosts: their backups may go on, but nothing confirms that.
pub(super) fn overdue_backups(survey: &Survey<'_>) -> Vec<Condition> {
    let conditions = survey.state.overdue_vms(survey.now).map(|(vm, age)| {
        Condition::of(vm, format!("{vm} has no known backup for {:.1} h", age.0 as f64 / 3.6e6))
    });
    conditions.collect()
}

pub(super) fn backup_damaged(_: &Survey<'_>, backup: &Backup) -> Option<String> {
    (backup.state() == BackupState::Damaged).then(|| format!("{backup} is damaged"))
}

/// These objects keep working, because stopping them when someone leaves would cause an outage.
pub(super) fn absent_authors(Survey { state, .. }: &Survey<'_>) -> Vec<Condition> {
    fn of_kind<S: Kind>(state: &State) -> impl Iterator<Item = Condition> {
        state.store::<S>().iter().filter_map(|object| {
            let (id, name) = state.authors.get(&S::resource_id(object.meta.id))?;
            let is_gone = state.user(*id).is_none_or(|user| user.spec.disabled);
            is_gone.then(|| {
                Condition::of(
                    object,
                    format!("{object} was last saved by {name}, who is disabled or deleted"),
                )
            })
        })
    }
    let alerts = of_kind::<ReceiverSpec>(state).chain(of_kind::<SilenceSpec>(state));
    alerts
        .chain(of_kind::<InstanceGroupSpec>(state))
        .chain(of_kind::<RecoveryPlanSpec>(state))
        .collect()
}
