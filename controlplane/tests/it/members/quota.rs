//! Tests that a quota holds when several members accept requests at once.

use std::sync::Barrier;
use std::thread;

use serde_json::json;

use super::fixture::{MemberFleet, eventually};

#[test]
fn two_hundred_concurrent_creates_through_three_members_fill_the_quota_exactly() {
    const CREATES: u8 = 200;
    const QUOTA: usize = 37;
    let mut fleet = MemberFleet::begin();
    let client = fleet.client.clone();
    let project = json!({ "name": "shop", "spec": { "quota": { "vms": QUOTA } } });
    client.call("POST", "/projects", Some(&project));
    let image = json!({ "name": "tiny", "spec": { "manifest": client.import("tiny")[1] } });
    let image = client.call("POST", "/images?project=shop", Some(&image));
    let spec = json!({ "cpus": 1, "memory": 512 << 20, "image": image["image"]["id"] });
    fleet.add(2, None);
    fleet.add(3, None);
    let (members, start) = ([1, 2, 3].map(|n| fleet.api(n)), Barrier::new(CREATES.into()));
    let create = &|n: u8| {
        let (member, name) = (members[usize::from(n % 3)], format!("web-{n}"));
        let body = json!({ "name": name, "spec": spec });
        start.wait();
        let (status, _, reply) = eventually("a definite response", || {
            let reply = client.once(member, "POST", "/vms?project=shop", Some(&body), &name);
            reply.ok().filter(|(status, ..)| ![429, 503].contains(status))
        });
        assert!(status == 202 || reply["code"] == "quota-exceeded", "{reply}");
        usize::from(status == 202)
    };
    let accepted: usize = thread::scope(|scope| {
        let all: Vec<_> = (0..CREATES).map(|n| scope.spawn(move || create(n))).collect();
        all.into_iter().map(|thread| thread.join().unwrap()).sum()
    });
    assert_eq!(accepted, QUOTA);
    for member in members {
        client.only(member);
        let vms = client.call("GET", "/vms?project=shop&limit=1000", None);
        assert_eq!(vms["items"].as_array().unwrap().len(), QUOTA);
    }
}
