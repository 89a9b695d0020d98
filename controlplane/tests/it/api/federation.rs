//! Tests with several in-process clusters that are peered over loopback.

mod forwarding;
mod image;
pub(super) mod migration;
mod peering;
mod placement;
mod recovery;
mod view;

use serde_json::json;

use super::fixture::{TestMember, eventually};

/// Starts the clusters `east` and `west`, each an operator in the other's default project.
pub(crate) fn peered() -> (TestMember, TestMember) {
    let (east, west) = (TestMember::named("east"), TestMember::named("west"));
    peer(&east, &west, &["default"], "operator");
    (east, west)
}

/// Peers two clusters under their own names and with the same grant, and waits for both links.
pub(crate) fn peer(a: &TestMember, b: &TestMember, projects: &[&str], role: &str) {
    let name = |member: &TestMember| member.state().cluster().unwrap().name.clone();
    let mut spec = json!({ "projects": projects, "role": role, "accept_migrations": true });
    let created = a.post("/peer-tokens", json!({ "name": name(b), "spec": spec })).expect(201);
    spec["token"] = created.json["token"].clone();
    b.post("/peers", json!({ "name": name(a), "spec": spec })).expect(201);
    for (from, to) in [(a, b), (b, a)] {
        eventually(|| from.federation.links.status(to.cluster_id()).reachable.then_some(()));
    }
}

/// Returns the newest records of a cluster's audit log, one JSON object per line.
fn audit_log(member: &TestMember) -> String {
    let page = member.get("/audit?all_projects=true").expect(200).json;
    page["items"].as_array().unwrap().iter().map(|record| format!("{record}\n")).collect()
}
