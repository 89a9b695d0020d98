//! The health checks of `novacron doctor`. They evaluate API responses and perform no I/O.

use std::collections::BTreeSet;

use novacron_protocol::api::cluster::ClusterView;
use novacron_protocol::api::ha::HaView;
use novacron_protocol::api::host::HostView;
use novacron_protocol::api::image::ImageView;
use novacron_protocol::api::member::{MemberRole, MemberView};
use novacron_protocol::api::vm::{VmStatus, VmView};
use novacron_protocol::host::Connectivity;
use serde_json::{Value, json};

use crate::commands::cluster;
use crate::context::Endpoint;
use crate::error::CliError;
use crate::output::table::{Colour, Tone};
use crate::sanitize::one_line;

/// Result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub(super) struct Finding {
    check: &'static str,
    grade: Severity,
    text: String,
    hint: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Ok,
    Warn,
    Fail,
}

/// The results of all `novacron doctor` checks, in the order in which they ran.
#[derive(Debug, Default)]
pub(super) struct DoctorReport {
    findings: Vec<Finding>,
}

/// Clock skew above which `doctor` warns.
const CLOCK_SKEW_MAX_MS: u64 = 5_000;
/// Maximum number of resource names listed in one line of `novacron doctor` output.
const NAMES_MAX: usize = 5;

impl Finding {
    pub(super) fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Self { check, grade: Severity::Ok, text: text.into(), hint: None }
    }

    pub(super) fn warn(check: &'static str, text: String, hint: impl Into<String>) -> Self {
        Self { check, grade: Severity::Warn, text, hint: Some(hint.into()) }
    }

    pub(super) fn fail(check: &'static str, text: String, hint: Option<&str>) -> Self {
        Self { check, grade: Severity::Fail, text, hint: hint.map(str::to_owned) }
    }

    pub(super) fn failure(check: &'static str, failure: CliError) -> Self {
        let hint = failure.hint_text().map(str::to_owned);
        Self { check, grade: Severity::Fail, text: failure.to_string(), hint }
    }

    fn render(&self, colour: Colour) -> String {
        let grade = match self.grade {
            Severity::Ok => Tone::Good.paint("ok  ", colour),
            Severity::Warn => Tone::Warn.paint("warn", colour),
            Severity::Fail => Tone::Bad.paint("fail", colour),
        };
        let line = format!("{grade}  {:<9} {}\n", self.check, one_line(&self.text));
        match &self.hint {
            Some(hint) => format!("{line}      {:<9} hint: {}\n", "", one_line(hint)),
            None => line,
        }
    }
}

impl DoctorReport {
    pub(super) fn push(&mut self, finding: Finding) {
        self.findings.push(finding);
    }

    pub(super) fn extend(&mut self, findings: Vec<Finding>) {
        self.findings.extend(findings);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.findings.iter().any(|finding| finding.grade == Severity::Fail)
    }

    pub(super) fn to_value(&self) -> Value {
        json!(self.findings)
    }

    pub(super) fn render(&self, colour: Colour) -> String {
        let lines: String = self.findings.iter().map(|finding| finding.render(colour)).collect();
        let count = |grade| self.findings.iter().filter(|finding| finding.grade == grade).count();
        let summary = match (count(Severity::Fail), count(Severity::Warn)) {
            (0, 0) => "all checks passed".to_owned(),
            (0, warnings) => format!("no failures, {warnings} warning(s)"),
            (failures, warnings) => format!("{failures} failure(s), {warnings} warning(s)"),
        };
        format!("{lines}\n{summary}\n")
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

pub(super) fn endpoint(endpoint: &Endpoint, cluster: &ClusterView, ahead_ms: i64) -> Finding {
    let member = &cluster.member.name;
    if ahead_ms.unsigned_abs() > CLOCK_SKEW_MAX_MS {
        let seconds = ahead_ms.unsigned_abs() / 1000;
        let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
        return Finding::warn(
            "endpoint",
            format!(
                "{endpoint} is {member}, whose clock is {seconds} s {direction} this machine's"
            ),
            "synchronize both clocks with NTP; certificate validation depends on them",
        );
    }
    let text = format!("{endpoint} is {member} of {}, release {}", cluster.name, cluster.version);
    Finding::ok("endpoint", text)
}

/// Checks that all reachable members agree on the leader.
pub(super) fn leader(clusters: &[&ClusterView]) -> Finding {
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

pub(super) fn members(members: &[MemberView]) -> Vec<Finding> {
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

/// Checks that the context file lists every member, so that the CLI can fail over.
pub(super) fn coverage(members: &[MemberView], endpoints: &[Endpoint]) -> Finding {
    let all = cluster::endpoints(members);
    if endpoints.len() >= all.len() || all.iter().all(|endpoint| endpoints.contains(endpoint)) {
        return Finding::ok("failover", "the context file has an endpoint for each member");
    }
    Finding::warn(
        "failover",
        format!("the context file has {} endpoint(s) for {} members", endpoints.len(), all.len()),
        "add the missing endpoints with `novacron cluster endpoints --save`",
    )
}

pub(super) fn hosts(hosts: &[HostView]) -> Vec<Finding> {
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
            Some("restart the hosts, or remove them with `novacron host remove NAME --lost`"),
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
    findings
}

/// Checks for VMs that have failed or have not been assigned a host.
pub(super) fn vms(vms: &[VmView]) -> Finding {
    let in_state = |state: VmStatus| -> Vec<String> {
        vms.iter().filter(|vm| vm.state == state).map(|vm| vm.meta.name.to_string()).collect()
    };
    let (failed, pending) = (in_state(VmStatus::Failed), in_state(VmStatus::Pending));
    if let Some(first) = failed.first().cloned() {
        let text = format!("{} of {} VMs have failed: {}", failed.len(), vms.len(), names(failed));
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

pub(super) fn ha(ha: &HaView) -> Finding {
    match &ha.reason {
        None => Finding::ok("ha", "automatic failover is armed"),
        Some(reason) => {
            let text = format!("automatic failover is disarmed: {reason}");
            Finding::warn("ha", text, "run `novacron ha arm` after the maintenance")
        }
    }
}

pub(super) fn images(images: &[ImageView]) -> Finding {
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

/// Checks that members, agents and the CLI run the same release.
pub(super) fn releases(clusters: &[&ClusterView], hosts: &[HostView]) -> Finding {
    let own = env!("CARGO_PKG_VERSION");
    let members = clusters.iter().map(|cluster| cluster.version.clone());
    let agents = hosts.iter().filter_map(|host| host.agent_version.clone());
    let others: BTreeSet<String> = members.chain(agents).filter(|version| version != own).collect();
    match others.is_empty() {
        true => Finding::ok("releases", format!("all components run release {own}")),
        false => Finding::warn(
            "releases",
            format!("this CLI is release {own}, but other components run {}", names(others)),
            "an upgrade may be in progress; adjacent releases are compatible",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::with_meta;

    fn cluster(leader: Option<u32>, version: &str) -> ClusterView {
        serde_json::from_value(json!({
            "id": "0192ab00-0000-7000-8000-000000000001", "name": "lab",
            "created_at": "2026-11-20T08:40:01.000Z",
            "leader": leader.map(|id| json!({ "id": id, "name": format!("m{id}") })),
            "term": 4, "member": { "id": 1, "name": "m1" }, "committed": 120, "applied": 119,
            "counts": { "members": 3, "voters": 2, "hosts": 3, "hosts_connected": 3, "vms": 6,
                        "vms_running": 5, "images": 1, "operations_open": 0 },
            "version": version,
        }))
        .unwrap()
    }

    fn member(id: u32, role: &str) -> MemberView {
        serde_json::from_value(with_meta(json!({
            "id": id, "name": format!("m{id}"), "role": role, "leader": id == 1,
            "cluster_address": "10.0.0.1:7410", "api_address": format!("10.0.0.{id}:7411"),
            "created_at": "2026-11-20T08:40:01.000Z",
        })))
        .unwrap()
    }

    fn host(id: u32, connectivity: &str, cordon: Option<&str>) -> HostView {
        let amounts = json!({ "cpus": 1, "memory": 1, "disk": 1 });
        serde_json::from_value(with_meta(json!({
            "id": format!("0192ab00-0000-7000-8000-0000000000{id:02}"), "name": format!("h{id}"),
            "connectivity": connectivity, "connectivity_since": "2026-11-21T08:37:00.000Z",
            "spec": { "cordon": cordon }, "agent_version": "0.0.9", "hypervisor": null, "capacity": null,
            "allocated": amounts, "free": amounts, "labels": {}, "vms": 0,
            "created_at": "2026-11-20T08:37:00.000Z", "etag": 1,
        })))
        .unwrap()
    }

    fn render(findings: Vec<Finding>) -> String {
        let mut report = DoctorReport::default();
        report.extend(findings);
        report.render(Colour::Never)
    }

    #[test]
    fn healthy_cluster_passes_all_checks() {
        let own = cluster(Some(1), env!("CARGO_PKG_VERSION"));
        let url: Endpoint = "https://10.0.0.1:7411".parse().unwrap();
        let three = [member(1, "voter"), member(2, "voter"), member(3, "voter")];
        let mut findings = vec![endpoint(&url, &own, -900), leader(&[&own, &own])];
        findings.extend(members(&three));
        findings.push(releases(&[&own], &[]));
        assert!(findings.iter().all(|finding| finding.grade == Severity::Ok), "{findings:?}");
        assert!(render(findings).ends_with("\nall checks passed\n"));
    }

    #[test]
    fn every_problem_has_a_hint() {
        let own = cluster(Some(1), "0.0.8");
        let lost = cluster(None, "0.0.8");
        let url: Endpoint = "https://10.0.0.1:7411".parse().unwrap();
        let two = [member(1, "voter"), member(2, "learner")];
        let mut findings = vec![
            endpoint(&url, &own, 61_000),
            endpoint(&url, &own, -7_000),
            leader(&[&own, &lost]),
            leader(&[&lost]),
            coverage(&two, std::slice::from_ref(&url)),
            releases(&[&own], &[host(1, "connected", None)]),
        ];
        findings.extend(members(&two));
        findings.extend(hosts(&[]));
        findings.extend(hosts(&[
            host(1, "down", Some("x")),
            host(2, "disconnected", Some("x")),
            host(3, "joining", Some("x")),
        ]));
        assert!(findings.iter().all(|finding| finding.hint.is_some()), "{findings:?}");
        let text = render(findings).replace(env!("CARGO_PKG_VERSION"), "[release]");
        insta::assert_snapshot!(text, @r"
        warn  endpoint  https://10.0.0.1:7411 is m1, whose clock is 61 s ahead of this machine's
                        hint: synchronize both clocks with NTP; certificate validation depends on them
        warn  endpoint  https://10.0.0.1:7411 is m1, whose clock is 7 s behind this machine's
                        hint: synchronize both clocks with NTP; certificate validation depends on them
        warn  leader    leader is m1, but some reachable members disagree
                        hint: an election may be in progress; retry in a few seconds
        fail  leader    no reachable member knows a leader; the cluster is read-only
                        hint: a quorum of members must be running and able to reach each other over UDP
        warn  failover  the context file has 1 endpoint(s) for 2 members
                        hint: add the missing endpoints with `novacron cluster endpoints --save`
        warn  releases  this CLI is release [release], but other components run 0.0.8, 0.0.9
                        hint: an upgrade may be in progress; adjacent releases are compatible
        warn  members   1 of 2 members vote; m2 is learner
                        hint: a learner is promoted once it has caught up; check that it is running
        warn  members   1 voter(s) cannot tolerate a member failure
                        hint: add members with `novacron member add`
        warn  hosts     no host has joined
                        hint: `novacron token create --role host`, then `novacron-agent join` on the host
        fail  hosts     1 of 3 hosts are down: h1
                        hint: restart the hosts, or remove them with `novacron host remove NAME --lost`
        warn  hosts     2 of 3 hosts are unreachable: h2 (disconnected), h3 (joining); their VMs may still be running
                        hint: check that novacron-agent is running and can reach the members over UDP; if a host is definitely powered off, run `novacron host confirm-down NAME`
        warn  hosts     every host is cordoned, so new VMs cannot be placed
                        hint: `novacron host uncordon NAME`

        2 failure(s), 10 warning(s)
        ");
    }

    #[test]
    fn warnings_do_not_fail_the_report() {
        let mut report = DoctorReport::default();
        report.push(Finding::warn("x", String::new(), ""));
        assert!(!report.has_failed());
        report.push(Finding::fail("x", String::new(), None));
        assert!(report.has_failed());
        assert_eq!(report.to_value()[1]["grade"], "fail");
    }

    #[test]
    fn long_lists_of_names_are_cut() {
        let many = (1..=7).map(|id| format!("h{id}"));
        assert_eq!(names(many), "h1, h2, h3, h4, h5 and 2 more");
    }
}
