//! The health checks of `GET /cluster/doctor`: the conditions of resources, and advice on the
//! cluster as a whole.

use std::collections::BTreeMap;

use novacron_api::cluster::ClusterView;
use novacron_api::cluster::doctor::{self, CheckGrade, DoctorView, Finding, names};
use novacron_controlplane_core::State;
use novacron_controlplane_core::conditions::{Condition, ConditionType, Urgency};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;

use super::overview::problems;
use crate::api::request::RequestContext;

/// Maximum number of resources that one finding describes.
const DESCRIBED_MAX: usize = 3;
/// The release series in `docs/reference/support.md`.
const TESTED_SERIES: [(&str, [&str; 3]); 2] =
    [("QEMU", ["7.2", "10.0", "11.1"]), ("libvirt", ["9.0", "11.3", "12.8"])];

pub(super) fn examine(ctx: &RequestContext, state: &State, cluster: &ClusterView) -> DoctorView {
    let may_read = |kind| ctx.caller.may(state, Verb::Read, kind, None);
    let mut findings = vec![doctor::leader(&[cluster])];
    findings.extend(doctor::leader_tasks(&[cluster]));
    let conditions = problems::visible_conditions(ctx, state, &|_| true);
    for group in conditions.chunk_by(|(first, _), (second, _)| first.access == second.access) {
        let (access, before) = (group[0].0.access, findings.len());
        findings.extend(group.iter().filter_map(|(kind, found)| finding(kind, found)));
        match access {
            _ if !may_read(access) => continue,
            AccessKind::Members => findings.extend(redundancy(state)),
            AccessKind::Hosts => {
                findings.extend(capacity(state).into_iter().chain(clocks(ctx, state)));
            }
            _ => {}
        }
        if findings.len() == before {
            findings.push(Finding::ok(&access.to_string(), "no problems"));
        }
    }
    let alerts = problems::other_alerts(ctx, state, &|_| true);
    if !alerts.is_empty() {
        let text = describe(alerts.into_iter().map(|alert| alert.message));
        findings.push(Finding::warn("alerts", text, "run `novacron alert list`"));
    }
    if may_read(AccessKind::Hosts) {
        findings.extend(untested_versions(state));
        let agents = state
            .hosts()
            .filter_map(|host| Some(host.status.inventory.as_ref()?.agent_version.clone()));
        findings.push(doctor::releases("this member", agents));
    }
    DoctorView { findings }
}

fn finding(kind: &ConditionType, found: &[Condition]) -> Option<Finding> {
    let hint = Some(problems::hint(kind, found.first()?));
    let text = describe(found.iter().map(|Condition { project, message, .. }| {
        match project.as_ref().and_then(unless_default) {
            Some(project) => format!("in project {project}, {message}"),
            None => message.clone(),
        }
    }));
    let grade = if kind.urgency == Urgency::Failure { CheckGrade::Fail } else { CheckGrade::Warn };
    Some(Finding { check: kind.access.to_string(), grade, text, hint })
}

fn describe(messages: impl ExactSizeIterator<Item = String>) -> String {
    let more = messages.len().checked_sub(DESCRIBED_MAX).filter(|more| *more > 0);
    let parts = messages.take(DESCRIBED_MAX).chain(more.map(|more| format!("and {more} more")));
    Vec::from_iter(parts).join("; ")
}

fn redundancy(state: &State) -> Option<Finding> {
    let voters = state.members().filter(|member| member.status.role == MemberRole::Voter).count();
    let text = format!("{voters} voter(s) cannot tolerate a member failure");
    (voters < 3).then(|| Finding::warn("members", text, "add members with `novacron member add`"))
}

/// Checks that some host accepts new VMs.
fn capacity(state: &State) -> Option<Finding> {
    let hosts = || state.hosts().filter(|host| !host.is_witness());
    let (text, hint) = match hosts().next() {
        None => (
            "no host has joined",
            "`novacron token create --role host`, then `novacron-agent join` on the host",
        ),
        Some(_) if hosts().all(|host| host.spec.cordon.is_some()) => {
            ("every host is cordoned, so new VMs cannot be placed", "`novacron host uncordon NAME`")
        }
        Some(_) => return None,
    };
    Some(Finding::warn("hosts", text.to_owned(), hint))
}

/// Reports the nodes that cannot connect because this member's certificate is not valid at their time.
fn clocks(ctx: &RequestContext, state: &State) -> Option<Finding> {
    let nodes = ctx.api.peers.wrong_clocks().into_iter().filter_map(|address| {
        let mut hosts = state
            .hosts()
            .filter(|host| host.address().is_some_and(|own| own.ip() == address))
            .peekable();
        match hosts.peek() {
            None => Some(format!("the node at {address}")),
            Some(_) => {
                hosts.find(|host| !host.is_connected()).map(|host| format!("{host} at {address}"))
            }
        }
    });
    let nodes = Some(names(nodes)).filter(|nodes| !nodes.is_empty())?;
    let text = format!(
        "the clock is wrong on {nodes}: it takes this member's certificate for expired or not yet valid"
    );
    Some(Finding::warn("hosts", text, "set that clock, and keep it synchronized with NTP"))
}

/// Reports the versions of QEMU and libvirt with which NovaCron has not been tested.
fn untested_versions(state: &State) -> impl Iterator<Item = Finding> {
    let mut users: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for host in state.hosts() {
        for version in
            host.status.inventory.iter().flat_map(|inventory| untested_in(&inventory.hypervisor))
        {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untested_release_series_are_named() {
        assert_eq!(untested_in("QEMU 10.0.13 via libvirt 11.30.0 (kvm)"), ["libvirt 11.30.0"]);
        assert_eq!(untested_in("QEMU 8.2.2 via libvirt 9.0.0 (tcg)"), ["QEMU 8.2.2"]);
        assert!(untested_in("simulated").is_empty());
    }
}
