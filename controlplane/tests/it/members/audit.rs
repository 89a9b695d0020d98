//! Tests of the audit log's replication between real member processes.

use serde_json::{Value, json};

use super::fixture::{MemberFleet, eventually};

/// Waits until member `number` has the whole audit log, and returns the end of its hash chain.
fn verified_head(fleet: &MemberFleet, number: u8) -> Value {
    fleet.client.only(fleet.api(number));
    eventually("an intact audit log", || {
        let verified = fleet.client.call("GET", "/audit/verify", None);
        assert_eq!(verified["anchor"]["sequence"], 0);
        verified["problem"].is_null().then(|| verified["head"].clone())
    })
}

#[test]
fn the_audit_log_survives_replacing_the_only_member_and_the_loss_of_each_archive() {
    let mut fleet = MemberFleet::begin();
    // Enough records that the oldest leave the Raft state.
    let policy = json!({ "remove_dead_after_ms": 10_000_000_000_u64 });
    for _ in 0..400 {
        fleet.client.call("PUT", "/cluster/autopilot", Some(&policy));
    }
    fleet.add(2, Some(1));
    fleet.add(3, None);
    fleet.add(4, None);
    let head = [2, 3, 4].map(|number| verified_head(&fleet, number))[2].clone();
    let path = format!("/audit?all_projects=true&limit=1000&before={}", head["sequence"]);
    let records = fleet.client.call("GET", &path, None);
    assert!(records["items"].as_array().unwrap().len() >= 400);
    for (lost, other) in [(2, 3), (3, 4), (4, 2)] {
        fleet.kill(lost);
        fleet.delete_audit_archive(lost);
        fleet.client.only(fleet.api(other));
        assert_eq!(fleet.client.call("GET", &path, None), records);
        fleet.start(lost);
        verified_head(&fleet, lost);
    }
}
