//! The report of `novacron doctor`, and its checks of this machine's clock and context file.

use novacron_api::cluster::ClusterView;
use novacron_api::cluster::doctor::{CheckGrade, Finding};
use novacron_api::member::MemberView;
use novacron_client::Endpoint;
use serde_json::{Value, json};

use crate::commands::cluster;
use crate::error::CliError;
use crate::output::table::{Colour, Tone};
use crate::sanitize::one_line;

/// The results of all `novacron doctor` checks, in the order in which they ran.
#[derive(Debug, Default)]
pub(super) struct DoctorReport {
    findings: Vec<Finding>,
}

/// Clock skew above which `doctor` warns.
const CLOCK_SKEW_MAX_MS: u64 = 5_000;

/// Reports an error as a failed check.
pub(super) fn failure(check: &'static str, error: CliError) -> Finding {
    Finding::fail(check, error.to_string(), error.hint_text())
}

fn render_finding(finding: &Finding, colour: Colour) -> String {
    let grade = match finding.grade {
        CheckGrade::Ok => Tone::Good.paint("ok  ", colour),
        CheckGrade::Warn => Tone::Warn.paint("warn", colour),
        CheckGrade::Fail => Tone::Bad.paint("fail", colour),
    };
    let line = format!("{grade}  {:<12} {}\n", finding.check, one_line(&finding.text));
    match &finding.hint {
        Some(hint) => format!("{line}      {:<12} hint: {}\n", "", one_line(hint)),
        None => line,
    }
}

impl DoctorReport {
    pub(super) fn push(&mut self, finding: Finding) {
        self.findings.push(finding);
    }

    pub(super) fn extend(&mut self, findings: impl IntoIterator<Item = Finding>) {
        self.findings.extend(findings);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.findings.iter().any(|finding| finding.grade == CheckGrade::Fail)
    }

    pub(super) fn to_value(&self) -> Value {
        json!(self.findings)
    }

    pub(super) fn render(&self, colour: Colour) -> String {
        let lines: String =
            self.findings.iter().map(|finding| render_finding(finding, colour)).collect();
        let count = |grade| self.findings.iter().filter(|finding| finding.grade == grade).count();
        let summary = match (count(CheckGrade::Fail), count(CheckGrade::Warn)) {
            (0, 0) => "all checks passed".to_owned(),
            (0, warnings) => format!("no failures, {warnings} warning(s)"),
            (failures, warnings) => format!("{failures} failure(s), {warnings} warning(s)"),
        };
        format!("{lines}\n{summary}\n")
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

#[cfg(test)]
mod tests {
    use novacron_api::cluster::doctor::{leader, leader_tasks, releases};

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

    fn render(findings: Vec<Finding>) -> String {
        let mut report = DoctorReport::default();
        report.extend(findings);
        report.render(Colour::Never)
    }

    #[test]
    fn task_is_reported_once_it_has_failed_for_a_minute() {
        let texts = |failing_for_ms: u64| {
            let mut cluster = cluster(Some(1), "0.2.0");
            let task =
                json!({ "name": "alerts", "failing_for_ms": failing_for_ms, "error": "no data" });
            cluster.leader_tasks = vec![serde_json::from_value(task).unwrap()];
            Vec::from_iter(leader_tasks(&[&cluster]).into_iter().map(|finding| finding.text))
        };
        assert!(texts(59_000).is_empty());
        assert_eq!(texts(61_000), ["the leader's task alerts has failed for 61 s: no data"]);
    }

    #[test]
    fn healthy_cluster_passes_all_checks() {
        let own = cluster(Some(1), env!("CARGO_PKG_VERSION"));
        let url: Endpoint = "https://10.0.0.1:7411".parse().unwrap();
        let mut findings = vec![endpoint(&url, &own, -900), leader(&[&own, &own])];
        findings.push(coverage(&[member(1, "voter")], std::slice::from_ref(&url)));
        findings.push(releases("this CLI", [own.version.clone()]));
        assert!(findings.iter().all(|finding| finding.grade == CheckGrade::Ok), "{findings:?}");
        assert!(render(findings).ends_with("\nall checks passed\n"));
    }

    #[test]
    fn every_problem_has_a_hint() {
        let own = cluster(Some(1), "0.0.8");
        let lost = cluster(None, "0.0.8");
        let url: Endpoint = "https://10.0.0.1:7411".parse().unwrap();
        let two = [member(1, "voter"), member(2, "learner")];
        let findings = vec![
            endpoint(&url, &own, 61_000),
            endpoint(&url, &own, -7_000),
            leader(&[&own, &lost]),
            leader(&[&lost]),
            coverage(&two, std::slice::from_ref(&url)),
            releases("this CLI", ["0.0.8", "0.0.9"].map(str::to_owned)),
        ];
        assert!(findings.iter().all(|finding| finding.hint.is_some()), "{findings:?}");
        let text = render(findings).replace(env!("CARGO_PKG_VERSION"), "[release]");
        insta::assert_snapshot!(text, @r"
        warn  endpoint     https://10.0.0.1:7411 is m1, whose clock is 61 s ahead of this machine's
                           hint: synchronize both clocks with NTP; certificate validation depends on them
        warn  endpoint     https://10.0.0.1:7411 is m1, whose clock is 7 s behind this machine's
                           hint: synchronize both clocks with NTP; certificate validation depends on them
        warn  leader       leader is m1, but some reachable members disagree
                           hint: an election may be in progress; retry in a few seconds
        fail  leader       no reachable member knows a leader; the cluster is read-only
                           hint: a quorum of members must be running and able to reach each other over UDP
        warn  failover     the context file has 1 endpoint(s) for 2 members
                           hint: add the missing endpoints with `novacron cluster endpoints --save`
        warn  releases     this CLI is release [release], but other components run 0.0.8, 0.0.9
                           hint: an upgrade may be in progress; adjacent releases are compatible

        1 failure(s), 5 warning(s)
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
}
