//! The response of `GET /cluster/doctor`, and the checks that `novacron doctor` repeats for each member.

use std::collections::BTreeSet;

use novacron_protocol::Millis;
use serde::{Deserialize, Serialize};

use super::{ClusterView, LeaderTaskView};

/// Maximum number of resource names in one finding.
const NAMES_MAX: usize = 5;
/// A task that has failed for less time may only have met an election.
const TASK_FAILURE_MIN: Millis = Millis(60_000);

/// Response to `GET /cluster/doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DoctorView {
    pub findings: Vec<Finding>,
}

/// Result of one health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Finding {
    /// What was checked, such as `hosts`. A check can have several findings.
    pub check: String,
    pub grade: CheckGrade,
    pub text: String,
    /// How to fix the problem.
    pub hint: Option<String>,
}

/// Whether a health check passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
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
pub fn names(names: impl IntoIterator<Item = String>) -> String {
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

/// Checks that all `versions` are the release of the calling `program`, such as "this CLI".
pub fn releases(program: &str, versions: impl IntoIterator<Item = String>) -> Finding {
    let own = env!("CARGO_PKG_VERSION");
    let others: BTreeSet<String> = versions.into_iter().filter(|version| version != own).collect();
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
    fn long_lists_of_names_are_cut() {
        let many = (1..=7).map(|id| format!("h{id}"));
        assert_eq!(names(many), "h1, h2, h3, h4, h5 and 2 more");
    }
}
