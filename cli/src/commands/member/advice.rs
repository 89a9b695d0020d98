//! Recommended operator actions, derived from the member list.

use novacron_api::member::{MemberRole, MemberView};

/// Formats recommendations for display below a table.
pub(super) fn paragraph(advice: &[String]) -> String {
    let lines: String = advice.iter().map(|line| format!("{line}\n")).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}

pub(super) fn on_members(members: &[MemberView]) -> Vec<String> {
    let mut advice: Vec<String> = on_unreachable_voter(members).into_iter().collect();
    for member in members {
        let name = &member.meta.name;
        match member.role {
            MemberRole::Joining | MemberRole::Learner if member.unreachable_since.is_some() => {
                advice.push(format!(
                    "{name} has joined but is unreachable: start novacron-controlplane on it, \
                     or run `novacron member delete {name}`."
                ));
            }
            MemberRole::Leaving => advice.push(format!(
                "{name} is leaving and will be removed once the other members have a quorum \
                 without it."
            )),
            _ => {}
        }
    }
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter).count();
    let learns = members.iter().any(|member| member.role < MemberRole::Voter);
    if !learns && (voters < 3 || voters.is_multiple_of(2)) {
        let (spare, next) = (voters.saturating_sub(1) / 2, (voters + 1) | 1);
        advice.push(format!(
            "{voters} voter(s) tolerate {spare} failure(s); add {} more to tolerate {}: \
             `novacron member add`.",
            next.max(3) - voters,
            (next.max(3) - 1) / 2
        ));
    }
    advice
}

/// Recommends an action for voters that the leader cannot reach.
pub(super) fn on_unreachable_voter(members: &[MemberView]) -> Option<String> {
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter);
    let unreachable: Vec<&str> = voters
        .filter(|member| member.unreachable_since.is_some())
        .map(|member| member.meta.name.as_str())
        .collect();
    let first = unreachable.first()?;
    let are = if unreachable.len() == 1 { "is" } else { "are" };
    Some(format!(
        "{} {are} unreachable. Restart the member, or replace it with `novacron member add \
         --replace {first}`.",
        unreachable.join(", ")
    ))
}

/// Returns advice for the operator if the CLI cannot reach some Raft voters. The advice depends on
/// whether the other voters still form a quorum.
pub(super) fn on_failed_probes(unreachable: &[&str], voters: usize) -> Option<String> {
    let first = unreachable.first()?;
    let names = unreachable.join(", ");
    if unreachable.len() * 2 < voters {
        return Some(format!(
            "Cannot reach {names}; the cluster still has a quorum. Restart the member, or \
             replace it with `novacron member add --replace {first}`."
        ));
    }
    Some(format!(
        "{} of {voters} voters are unreachable ({names}): the cluster has no quorum and is \
         read-only. VMs keep running, except those with an `ha` policy or `on_disconnect: \
         fence`, which stop. Restart the members. Only if their disks are lost, run `runuser \
         -u novacron -- novacron-controlplane recover` on a surviving member to preview a \
         forced recovery.",
        unreachable.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::with_meta;
    use serde_json::json;

    fn member(id: u32, role: &str, unreachable: bool) -> MemberView {
        serde_json::from_value(with_meta(json!({
            "id": id, "name": format!("m{id}"), "role": role, "leader": id == 1,
            "cluster_address": "10.0.0.1:7410", "api_address": format!("10.0.0.{id}:7411"),
            "created_at": "2026-11-20T08:40:01.000Z",
            "unreachable_since": unreachable.then_some("2026-11-21T08:40:01.000Z"),
        })))
        .unwrap()
    }

    #[test]
    fn three_reachable_voters_need_no_action() {
        let healthy = [1, 2, 3].map(|id| member(id, "voter", false));
        assert_eq!(on_members(&healthy), Vec::<String>::new());
        assert_eq!(paragraph(&on_members(&healthy)), "");
        assert_eq!(on_failed_probes(&[], 3), None);
    }

    #[test]
    fn every_problem_has_a_recommended_command() {
        let four = [
            member(1, "voter", false),
            member(2, "voter", true),
            member(3, "learner", true),
            member(4, "leaving", false),
        ];
        let advice = [
            on_members(&four),
            on_members(&[member(1, "voter", false)]),
            on_members(&[1, 2, 3, 4].map(|id| member(id, "voter", false))),
            on_failed_probes(&["m3"], 3).into_iter().collect(),
            on_failed_probes(&["m2", "m3"], 3).into_iter().collect(),
        ];
        insta::assert_snapshot!(advice.concat().join("\n"), @r"
        m2 is unreachable. Restart the member, or replace it with `novacron member add --replace m2`.
        m3 has joined but is unreachable: start novacron-controlplane on it, or run `novacron member delete m3`.
        m4 is leaving and will be removed once the other members have a quorum without it.
        1 voter(s) tolerate 0 failure(s); add 2 more to tolerate 1: `novacron member add`.
        4 voter(s) tolerate 1 failure(s); add 1 more to tolerate 2: `novacron member add`.
        Cannot reach m3; the cluster still has a quorum. Restart the member, or replace it with `novacron member add --replace m3`.
        2 of 3 voters are unreachable (m2, m3): the cluster has no quorum and is read-only. VMs keep running, except those with an `ha` policy or `on_disconnect: fence`, which stop. Restart the members. Only if their disks are lost, run `runuser -u novacron -- novacron-controlplane recover` on a surviving member to preview a forced recovery.
        ");
    }
}
