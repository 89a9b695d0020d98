//! The health checks behind `GET /cluster/doctor` and `novacron doctor`. They perform no I/O.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::Millis;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{TargetState, VmStatus};
use serde::{Deserialize, Serialize};

use super::{ClusterView, LeaderTaskView};
use crate::backup::BackupView;
use crate::ha::HaView;
use crate::host::HostView;
use crate::image::ImageView;
use crate::member::{MemberRole, MemberView};
use crate::network::NetworkView;
use crate::schedule::ScheduleView;
use crate::vm::{ObservedView, VmView};

/// Maximum number of resource names in one finding.
const NAMES_MAX: usize = 5;
/// A task that has failed for less time may only have met an election.
const TASK_FAILURE_MIN: Millis = Millis(60_000);
/// The release series in `docs/reference/support.md`.
const TESTED_SERIES: [(&str, [&str; 3]); 2] =
    [("QEMU", ["7.2", "10.0", "11.1"]), ("libvirt", ["9.0", "11.3", "12.8"])];

/// Response to `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DoctorView {
    pub findings: Vec<Finding>,
}

/// Result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Finding {
    /// What was checked, such as `hosts`. A check can have several findings.
    pub check: String,
    pub grade: CheckGrade,
    pub text: String,
    /// How to fix the problem.
    pub hint: Option<String>,
}

/// Whether a health check passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum CheckGrade {
    Ok,
    Warn,
    Fail,
}

impl Finding {
    /// Reports a passed check.
    pub fn ok(check: &str, text: impl Into<String>) -> Self {
        Self { check: check.to_owned(), grade: CheckGrade::Ok, text: text.into(), hint: None }
    }

    /// Reports a problem that does not fail the check.
    pub fn warn(check: &str, text: String, hint: impl Into<String>) -> Self {
        Self { check: check.to_owned(), grade: CheckGrade::Warn, text, hint: Some(hint.into()) }
    }

    /// Reports a failed check.
    pub fn fail(check: &str, text: String, hint: Option<&str>) -> Self {
        Self {
            check: check.to_owned(),
            grade: CheckGrade::Fail,
            text,
            hint: hint.map(str::to_owned),
        }
    }
}

/// Joins names, truncating long lists: `a, b, c and 4 more`.
fn names(names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect();
    let shown = names.iter().take(NAMES_MAX).cloned().collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Checks that all reachable members agree on the leader.
pub fn leader(clusters: &[&ClusterView]) -> Finding {
    let ids: BTreeSet<_> = clusters.iter().map(|cluster| cluster.id).collect();
    if ids.len() > 1 {
        return Finding::fail(
            "leader",
            "the endpoints belong to different clusters".to_owned(),
            Some("use a separate context file for each cluster"),
        );
    }
    let known: Vec<_> = clusters.iter().filter_map(|cluster| cluster.leader.as_ref()).collect();
    let Some(first) = known.first() else {
        return Finding::fail(
            "leader",
            "no reachable member knows a leader; the cluster is read-only".to_owned(),
            Some("a quorum of members must be running and able to reach each other over UDP"),
        );
    };
    let agree = known.len() == clusters.len() && known.iter().all(|leader| leader.id == first.id);
    match agree {
        true if clusters.len() == 1 => Finding::ok("leader", format!("leader is {}", first.name)),
        true => {
            Finding::ok("leader", format!("leader is {}; all reachable members agree", first.name))
        }
        false => Finding::warn(
            "leader",
            format!("leader is {}, but some reachable members disagree", first.name),
            "an election may be in progress; retry in a few seconds",
        ),
    }
}

/// Reports the leader's background tasks that keep failing.
pub fn leader_tasks(clusters: &[&ClusterView]) -> Vec<Finding> {
    let finding = |task: &LeaderTaskView| {
        let (name, error) = (&task.name, task.error.as_ref()?);
        let seconds = task.failing_for_ms.filter(|time| *time >= TASK_FAILURE_MIN)?.0 / 1_000;
        let text = format!("the leader's task {name} has failed for {seconds} s: {error}");
        Some(Finding::warn("leader", text, "see the leader's log"))
    };
    clusters.iter().flat_map(|cluster| &cluster.leader_tasks).filter_map(finding).collect()
}

/// Checks that enough members vote and that the leader reaches them.
pub fn members(members: &[MemberView]) -> Vec<Finding> {
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter).count();
    let others = members.iter().filter(|member| member.role != MemberRole::Voter);
    let others: Vec<String> =
        others.map(|member| format!("{} is {}", member.meta.name, member.role)).collect();
    let mut findings = Vec::new();
    if others.is_empty() {
        findings.push(Finding::ok("members", format!("all {voters} members vote")));
    } else {
        let text = format!("{voters} of {} members vote; {}", members.len(), names(others));
        let hint = "a learner is promoted once it has caught up; check that it is running";
        findings.push(Finding::warn("members", text, hint));
    }
    if voters < 3 {
        let text = format!("{voters} voter(s) cannot tolerate a member failure");
        let hint = "add members with `novacron member add`";
        findings.push(Finding::warn("members", text, hint));
    }
    let unreachable = members.iter().filter(|member| member.unreachable_since.is_some());
    let unreachable: Vec<String> = unreachable.map(|member| member.meta.name.to_string()).collect();
    if let Some(first) = unreachable.first().cloned() {
        let text = format!("the leader cannot reach {}", names(unreachable));
        let hint = format!(
            "restart the member, or replace it with `novacron member add --replace {first}`"
        );
        findings.push(Finding::warn("members", text, hint));
    }
    findings
}

/// Checks that hosts are connected and that one accepts new VMs.
pub fn hosts(hosts: &[HostView]) -> Vec<Finding> {
    if hosts.is_empty() {
        let hint = "`novacron token create --role host`, then `novacron-agent join` on the host";
        return vec![Finding::warn("hosts", "no host has joined".to_owned(), hint)];
    }
    let in_state = |wanted: &[Connectivity], name: &dyn Fn(&HostView) -> String| -> Vec<String> {
        hosts.iter().filter(|host| wanted.contains(&host.connectivity)).map(name).collect()
    };
    let mut findings = Vec::new();
    let down = in_state(&[Connectivity::Down], &|host| host.meta.name.to_string());
    let unreachable = in_state(&[Connectivity::Joining, Connectivity::Disconnected], &|host| {
        format!("{} ({})", host.meta.name, host.connectivity)
    });
    if !down.is_empty() {
        let text = format!("{} of {} hosts are down: {}", down.len(), hosts.len(), names(down));
        findings.push(Finding::fail(
            "hosts",
            text,
            Some("restart the hosts, or remove them with `novacron host delete NAME --lost`"),
        ));
    }
    if !unreachable.is_empty() {
        let text = format!(
            "{} of {} hosts are unreachable: {}; their VMs may still be running",
            unreachable.len(),
            hosts.len(),
            names(unreachable)
        );
        let hint = "check that novacron-agent is running and can reach the members over UDP; if a host \
         is definitely powered off, run `novacron host confirm-down NAME`";
        findings.push(Finding::warn("hosts", text, hint));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("hosts", format!("all {} hosts are connected", hosts.len())));
    }
    let cordoned = hosts.iter().filter(|host| host.spec.cordon.is_some());
    let cordoned: Vec<String> = cordoned.map(|host| host.meta.name.to_string()).collect();
    if cordoned.len() == hosts.len() {
        let text = "every host is cordoned, so new VMs cannot be placed".to_owned();
        findings.push(Finding::warn("hosts", text, "`novacron host uncordon NAME`"));
    }
    findings.extend(hosts.iter().flat_map(cloud_host));
    findings.extend(untested_versions(hosts));
    findings
}

/// Reports the versions of QEMU and libvirt with which NovaCron has not been tested.
fn untested_versions(hosts: &[HostView]) -> impl Iterator<Item = Finding> {
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for host in hosts {
        for version in untested_in(host.hypervisor.as_deref().unwrap_or_default()) {
            users.entry(version).or_default().push(host.meta.name.to_string());
        }
    }
    users.into_iter().map(|(version, hosts)| {
        let text = format!("{version} is untested, and runs on {}", names(hosts));
        let tested = TESTED_SERIES.map(|(program, all)| format!("{program} {}", all.join(", ")));
        Finding::warn("versions", text, format!("NovaCron is tested with {}", tested.join(" and ")))
    })
}

/// Lists the untested programs in a description such as `QEMU 7.2.0 via libvirt 9.0.0 (kvm)`.
fn untested_in(hypervisor: &str) -> Vec<String> {
    let words: Vec<&str> = hypervisor.split(' ').collect();
    let ["QEMU", qemu, "via", "libvirt", libvirt, ..] = words[..] else { return Vec::new() };
    let untested = |((program, tested), version): ((&str, [&str; 3]), &str)| {
        let (series, _) = version.rsplit_once('.')?;
        (!tested.contains(&series)).then(|| format!("{program} {version}"))
    };
    TESTED_SERIES.into_iter().zip([qemu, libvirt]).filter_map(untested).collect()
}

/// Reports the VMs whose machine type is deprecated or missing on their host.
pub fn machine_types(vms: &[VmView], hosts: &[HostView]) -> Option<Finding> {
    let platforms: BTreeMap<_, _> =
        hosts.iter().filter_map(|host| Some((host.meta.id, host.platform.as_ref()?))).collect();
    let describe = |vm: &VmView| {
        let (machine, offer) = (&vm.pin.as_ref()?.machine, platforms.get(&vm.host.as_ref()?.id)?);
        (offer.deprecated_machines.contains(machine) || !offer.machines.contains(machine))
            .then(|| format!("{} ({machine})", vm.meta.name))
    };
    let outdated: Vec<String> = vms.iter().filter_map(describe).collect();
    (!outdated.is_empty()).then(|| {
        let text = format!("QEMU has deprecated or removed the machine type of {}", names(outdated));
        let hint = "remove any version from the VM's `machine`, run `novacron vm repin NAME`, and restart it";
        Finding::warn("versions", text, hint)
    })
}

/// Reports the networks that a host cannot set up.
pub fn networks(networks: &[NetworkView]) -> Vec<Finding> {
    let finding = |NetworkView { meta, status, .. }: &NetworkView| {
        let (name, first) = (&meta.name, status.failures.first()?);
        let text = format!(
            "network {name} has failed on {} host(s); {}: {}",
            status.hosts_failed, first.host, first.error
        );
        Some(Finding::fail("networks", text, Some(&format!("run `novacron network show {name}`"))))
    };
    networks.iter().filter_map(finding).collect()
}

/// Checks that a cloud host can use its account, and that each of its instances has a VM.
fn cloud_host(host: &HostView) -> Vec<Finding> {
    let Some(offer) = &host.cloud else { return Vec::new() };
    let (name, mut findings) = (&host.meta.name, Vec::new());
    if let Some(error) = &offer.error {
        let text = format!("cloud host {name} cannot list its instances: {error}");
        let hint = "check the host's credentials, and that its agent reaches the cloud's API";
        findings.push(Finding::fail("hosts", text, Some(hint)));
    }
    if !offer.stray_instances.is_empty() {
        let ids = names(offer.stray_instances.iter().map(ToString::to_string));
        let text = format!("cloud host {name} has instances that belong to no VM: {ids}");
        let hint = "terminate them in the cloud, or remove their tag `novacron:host`";
        findings.push(Finding::warn("hosts", text, hint));
    }
    findings
}

/// Checks for VMs that have failed, are kept from running or have not been assigned a host.
pub fn vms(vms: &[VmView]) -> Finding {
    let in_state = |state: VmStatus| -> Vec<String> {
        vms.iter().filter(|vm| vm.state == state).map(|vm| vm.meta.name.to_string()).collect()
    };
    let (failed, pending) = (in_state(VmStatus::Failed), in_state(VmStatus::Pending));
    if let Some(first) = failed.first().cloned() {
        let text = format!("{} of {} VMs have failed: {}", failed.len(), vms.len(), names(failed));
        return Finding::fail(
            "vms",
            text,
            Some(&format!("run `novacron vm show {first}` for the reason")),
        );
    }
    let is_blocked = |vm: &&VmView| {
        vm.target == TargetState::Running
            && vm.state != VmStatus::Running
            && matches!(vm.observed, ObservedView::Known { reason: Some(_), .. })
    };
    let blocked = Vec::from_iter(vms.iter().filter(is_blocked).map(|vm| vm.meta.name.to_string()));
    if let Some(first) = blocked.first().cloned() {
        let text = format!(
            "{} of {} VMs should run but do not: {}",
            blocked.len(),
            vms.len(),
            names(blocked)
        );
        return Finding::warn(
            "vms",
            text,
            format!("run `novacron vm show {first}` for the reason"),
        );
    }
    if let Some(first) = pending.first().cloned() {
        let text =
            format!("{} of {} VMs have no host: {}", pending.len(), vms.len(), names(pending));
        return Finding::warn(
            "vms",
            text,
            format!("run `novacron vm explain {first}` for the reason"),
        );
    }
    Finding::ok("vms", format!("all {} VMs are placed", vms.len()))
}

/// Checks that automatic failover is armed.
pub fn ha(ha: &HaView) -> Finding {
    match &ha.reason {
        None => Finding::ok("ha", "automatic failover is armed"),
        Some(reason) => {
            let text = format!("automatic failover is disarmed: {reason}");
            Finding::warn("ha", text, "run `novacron ha arm` after the maintenance")
        }
    }
}

/// Checks that a quorum of members stores each image.
pub fn images(images: &[ImageView]) -> Finding {
    let under_replicated = images.iter().filter(|image| !image.safe);
    let under_replicated: Vec<String> =
        under_replicated.map(|image| image.meta.name.to_string()).collect();
    match (images.len(), under_replicated.len()) {
        (0, _) => Finding::ok("images", "no images"),
        (all, 0) => {
            Finding::ok("images", format!("all {all} images are stored on a quorum of members"))
        }
        (all, count) => Finding::warn(
            "images",
            format!(
                "{count} of {all} images are not stored on a quorum of members: {}",
                names(under_replicated)
            ),
            "replication may be in progress; if this persists, check the members' disk space",
        ),
    }
}

/// Reports the schedules that are blocked, unless they are paused.
pub fn schedules(schedules: &[ScheduleView]) -> Option<Finding> {
    let blocked =
        Vec::from_iter(schedules.iter().filter(|it| it.problem.is_some() && !it.spec.paused));
    let first = &blocked.first()?.meta;
    let listed = names(blocked.iter().map(|it| format!("{}/{}", it.meta.project, it.meta.name)));
    let text = format!("{} schedule(s) are blocked: {listed}", blocked.len());
    let command = format!("novacron schedule show {} --project {}", first.name, first.project);
    Some(Finding::warn("schedules", text, format!("run `{command}` for the reason")))
}

/// Reports the backups that verification found damaged.
pub fn backups(backups: &[BackupView]) -> Option<Finding> {
    let damaged = Vec::from_iter(backups.iter().filter(|it| it.state == BackupState::Damaged));
    let listed = names(damaged.iter().map(|it| format!("{}/{}", it.meta.project, it.meta.name)));
    let text = format!("{} backup(s) are damaged: {listed}", damaged.len());
    let hint = "back their VMs up again with `novacron backup create VM --full`, then delete them";
    (!damaged.is_empty()).then(|| Finding::warn("backups", text, hint))
}

/// Checks that members and agents run the release of the calling `program`, such as "this CLI".
pub fn releases(program: &str, clusters: &[&ClusterView], hosts: &[HostView]) -> Finding {
    let own = env!("CARGO_PKG_VERSION");
    let members = clusters.iter().map(|cluster| cluster.version.clone());
    let agents = hosts.iter().filter_map(|host| host.agent_version.clone());
    let others: BTreeSet<String> = members.chain(agents).filter(|version| version != own).collect();
    match others.is_empty() {
        true => Finding::ok("releases", format!("all components run release {own}")),
        false => Finding::warn(
            "releases",
            format!("{program} is release {own}, but other components run {}", names(others)),
            "an upgrade may be in progress; adjacent releases are compatible",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untested_release_series_are_named() {
        assert_eq!(untested_in("QEMU 10.0.13 via libvirt 11.30.0 (kvm)"), ["libvirt 11.30.0"]);
        assert_eq!(untested_in("QEMU 8.2.2 via libvirt 9.0.0 (tcg)"), ["QEMU 8.2.2"]);
        assert!(untested_in("simulated").is_empty());
    }

    #[test]
    fn long_lists_of_names_are_cut() {
        let many = (1..=7).map(|id| format!("h{id}"));
        assert_eq!(names(many), "h1, h2, h3, h4, h5 and 2 more");
    }
}
