//! Tests of membership changes and recovery with real member processes.

mod audit;
mod divergence;
mod fixture;
mod formation;
mod quota;

use std::time::Duration;

use fixture::{AckedWrite, MemberFleet, WriteLoad, eventually, writes_done};
use serde_json::json;

/// Returns how many API writes per second the test clients send. The default suits CI; set
/// `NOVACRON_WRITES=500` for more load.
fn writes_per_second() -> u64 {
    std::env::var("NOVACRON_WRITES").map_or(40, |text| text.parse().unwrap())
}

/// Asserts that every acknowledged write was applied exactly once, and prints the longest gap
/// between writes.
fn check(fleet: &MemberFleet, written: &[AckedWrite]) {
    let (done, kept_after) = writes_done(&fleet.client);
    let is_kept = |write: &&AckedWrite| write.after >= kept_after;
    let wrong: Vec<_> = written
        .iter()
        .filter(is_kept)
        .filter(|write| done.get(&write.number) != Some(&1))
        .collect();
    assert!(wrong.is_empty(), "lost, or done twice: {wrong:?}");
    let gaps = written.windows(2).map(|pair| pair[1].at - pair[0].at);
    let longest = gaps.max().unwrap_or(Duration::MAX);
    let took = written.last().unwrap().at - written[0].at;
    println!(
        "{} writes in {took:.1?}, none failed, none lost; longest pause {longest:.0?}",
        written.len()
    );
}

#[test]
fn no_write_fails_while_members_are_added_removed_and_replaced() {
    let mut fleet = MemberFleet::begin();
    let load = WriteLoad::start(&fleet.client, writes_per_second());
    for number in 2..=5 {
        fleet.add(number, None);
    }
    for number in [5, 4] {
        fleet.remove(number);
    }
    for old in 1..=3 {
        fleet.add(old + 5, Some(old));
    }
    let page = fleet.client.call("GET", "/members", None);
    let voters: Vec<_> = page["items"].as_array().unwrap().iter().map(|one| &one["role"]).collect();
    assert_eq!(voters, ["voter"; 3]);
    check(&fleet, &load.stop());
}

#[test]
fn secret_survives_replacing_the_only_member_and_a_restore_during_rotation() {
    let mut fleet = MemberFleet::begin();
    let secret = json!({ "name": "db", "spec": { "value": "marker-4f1c" } });
    let revealed = |fleet: &MemberFleet| fleet.client.call("GET", "/secrets/db/value", None);
    fleet.client.call("POST", "/secrets", Some(&secret));
    fleet.add(2, Some(1));
    assert_eq!(revealed(&fleet), secret["spec"]);

    fleet.client.call("POST", "/keys/rotate?root=true", None);
    let (backup, key) = fleet.back_up(2);
    fleet.kill(2);
    fleet.restore(3, &backup, &key);
    eventually("the rotation to finish", || {
        (fleet.client.call("GET", "/keys", None)["keys"][0]["id"] == 2).then_some(())
    });
    assert_eq!(revealed(&fleet), secret["spec"]);
    assert!((1..=3).all(|number| !fleet.log_of(number).contains("marker-4f1c")));
}

#[test]
fn no_request_fails_during_leadership_transfer() {
    let mut fleet = MemberFleet::begin();
    fleet.add(2, None);
    fleet.add(3, None);
    let before = fleet.client.retries.load(std::sync::atomic::Ordering::Relaxed);
    let load = WriteLoad::start(&fleet.client, writes_per_second());
    let mut took = Vec::new();
    for to in [Some(2), Some(3), None, None, Some(1)] {
        let to = to.map(|number| fleet.id_of(number).unwrap());
        let done = fleet.client.call("POST", "/cluster/leadership", Some(&json!({ "to": to })));
        assert!(to.is_none_or(|to| done["to"]["id"] == to), "{done}");
        took.push(done["took_ms"].as_u64().unwrap());
        eventually("the new leader to be known", || {
            let leads = |one: &serde_json::Value| one["id"] == done["to"]["id"];
            fleet.members_seen().iter().find(|one| leads(one))?["leader"].as_bool()?.then_some(())
        });
    }
    let written = load.stop();
    let retries = fleet.client.retries.load(std::sync::atomic::Ordering::Relaxed) - before;
    println!("handed over after {took:?} ms");
    assert_eq!(retries, 0, "requests that needed a retry");
    check(&fleet, &written);
}

#[test]
fn background_tasks_run_only_on_the_leader_and_follow_it() {
    let mut fleet = MemberFleet::begin();
    fleet.add(2, None);
    let tasks_of = |number| {
        let (_, _, cluster) =
            fleet.client.once(fleet.api(number), "GET", "/cluster", None, "").ok()?;
        Some(cluster["leader_tasks"].as_array().cloned().unwrap_or_default())
    };
    let has_run = |number, name: &str| {
        let is_task =
            |task: &serde_json::Value| task["name"] == name && task["last_run_ago_ms"].is_u64();
        tasks_of(number)?.iter().any(is_task).then_some(())
    };
    eventually("the first leader's schedules", || has_run(1, "schedules"));
    fleet.client.call(
        "POST",
        "/cluster/leadership",
        Some(&json!({ "to": fleet.id_of(2).unwrap() })),
    );
    eventually("the second leader's schedules", || has_run(2, "schedules"));
    eventually("the first leader's tasks to end", || tasks_of(1).filter(Vec::is_empty));
}

#[test]
fn old_majority_exits_after_forced_recovery() {
    let mut fleet = MemberFleet::begin();
    fleet.add(2, None);
    fleet.add(3, None);
    let user = |name: &str| json!({ "name": name, "spec": { "role": "viewer" } });
    fleet.client.call("POST", "/users", Some(&user("ann")));
    let recover = |fleet: &MemberFleet, more: &[&str]| {
        let output = fleet.run(1, &[&["recover"], more].concat());
        let text = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8(text).unwrap())
    };
    const CONFIRMED: [&str; 2] = ["--accept-data-loss-in", "lab"];
    let (done, text) = recover(&fleet, &CONFIRMED);
    assert!(!done && text.contains("the member must be stopped"), "{text}");
    fleet.kill(1);
    fleet.client.remove(fleet.api(1));
    let (done, text) = recover(&fleet, &CONFIRMED);
    assert!(
        !done && text.contains("m2 is reachable") && text.contains("m3 is reachable"),
        "{text}"
    );
    fleet.kill(2);
    fleet.kill(3);
    let (done, text) = recover(&fleet, &[]);
    assert!(done && text.contains("No changes were made."), "{text}");
    let (done, text) = recover(&fleet, &["--accept-data-loss-in", "lob"]);
    assert!(!done && text.contains("the cluster is called lab, not lob"), "{text}");
    let (done, text) = recover(&fleet, &CONFIRMED);
    assert!(done && text.contains("m1 is the only voter of lab now"), "{text}");

    fleet.start(1);
    fleet.client.only(fleet.api(1));
    fleet.client.call("POST", "/users", Some(&user("bob")));
    // Restart members 2 and 3, which the recovery removed. They must exit, even though they form a
    // quorum of the old membership.
    for number in [2, 3] {
        fleet.start(number);
    }
    for number in [2, 3] {
        let status = fleet.wait_for_exit(number);
        assert_eq!(status.code(), Some(77), "{}", fleet.log_of(number));
        let again = fleet.run(number, &["run"]);
        let text = String::from_utf8(again.stderr).unwrap();
        assert!(again.status.code() == Some(77) && text.contains("was removed"), "{text}");
    }
    let members = fleet.members_seen();
    assert_eq!(members.len(), 1, "{members:?}");
    fleet.add(4, None);
    assert!(fleet.id_of(4).unwrap() > 100, "ids of lost members are not used again");
    let users = fleet.client.call("GET", "/users", None);
    let names: Vec<_> = users["items"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(names, ["admin", "ann", "bob"]);
    let events = fleet.client.call("GET", "/events?limit=1000", None);
    let kinds = events["items"].as_array().unwrap().iter();
    assert!(kinds.map(|event| &event["kind"]).any(|kind| kind == "cluster.recovered"));
}

#[test]
fn members_can_join_a_restored_cluster() {
    let mut fleet = MemberFleet::begin();
    fleet.client.call(
        "POST",
        "/users",
        Some(&json!({ "name": "ann", "spec": { "role": "viewer" } })),
    );
    let (backup, key) = fleet.back_up(1);
    fleet.kill(1);
    fleet.restore(2, &backup, &key);
    fleet.add(3, None);
    fleet.add(4, None);
    // Wait until members 3 and 4 both know that member 4 is a voter. Until then, they cannot form a
    // quorum without member 2.
    for number in [4, 3] {
        fleet.client.only(fleet.api(number));
        fleet.client.call("GET", "/members", None);
    }
    // Kill member 2, which was restored from the backup. The next write then needs both members 3
    // and 4 for a quorum.
    fleet.kill(2);
    fleet.client.call(
        "POST",
        "/users",
        Some(&json!({ "name": "bob", "spec": { "role": "viewer" } })),
    );
}

#[test]
fn member_refetches_damaged_blobs() {
    let mut fleet = MemberFleet::begin();
    // Wait until the member serves requests.
    fleet.client.call("GET", "/images", None);
    let blobs = fleet.client.import("tiny");
    fleet.add(2, None);
    eventually("both to hold the image", || {
        let image = fleet.client.call("GET", "/images/tiny", None);
        (image["holders"].as_array()?.len() == 2).then_some(())
    });
    fleet.kill(2);
    for blob in blobs {
        // Simulate corrupt image data by deleting its file. The effect is the same, because a
        // member deletes such a file when it detects corruption.
        std::fs::remove_file(fleet.blob(2, blob)).unwrap();
    }
    fleet.start(2);
    eventually("m2 to refetch all blobs", || {
        blobs.iter().all(|blob| fleet.blob(2, *blob).exists()).then_some(())
    });
}

#[test]
fn recover_admin_replaces_the_lost_token_and_is_audited() {
    let mut fleet = MemberFleet::begin();
    fleet.client.call("GET", "/users", None);
    let output = fleet.run(1, &["recover-admin"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8(output.stdout).unwrap();
    let path = stdout.lines().find_map(|line| line.strip_prefix("context ")).unwrap().trim();
    let context = std::fs::read_to_string(path).unwrap();
    let token = context.lines().find_map(|line| line.strip_prefix("token = ")).unwrap();

    let recovered = fleet.client_with(1, token.trim_matches('"'));
    recovered.call("GET", "/users", None);
    let audit = recovered.call("GET", "/audit?all_projects=true", None);
    assert!(audit.to_string().contains("recover-admin admin"));
    let refusal = fleet.client.try_call("GET", "/users", None, fixture::TIMEOUT).unwrap_err();
    assert!(refusal.contains("401"), "{refusal}");

    fleet.kill(1);
    let stopped = fleet.run(1, &["recover-admin"]);
    assert!(String::from_utf8_lossy(&stopped.stderr).contains("the member must be running"));
}
