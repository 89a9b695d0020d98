//! Global placement, and the reservations that it makes.

use novacron_controlplane_core::resources::federation::reservation::ReservationSpec;
use serde_json::{Value, json};

use super::peer;
use super::view::wait_for_summaries;
use crate::api::fixture::{TestMember, eventually};

/// Starts a cluster with one host of 8 CPUs and 16 GiB, on which a vCPU costs `price`.
fn cluster(name: &str, price: &str) -> TestMember {
    let member = TestMember::named(name);
    let spec = json!({ "prices": { "vcpu_hour": price } });
    member.post("/host-groups", json!({ "name": "all", "spec": spec })).expect(201);
    member.host("h1");
    member.image("tiny");
    member
}

/// Starts the clusters `east` and `west`, of which `west` is the cheaper one.
fn clusters() -> (TestMember, TestMember) {
    let (east, west) = (cluster("east", "0.04"), cluster("west", "0.01"));
    peer(&east, &west, &["default"], "operator");
    wait_for_summaries(&east);
    (east, west)
}

/// A VM of which only one fits on a host.
fn large_vm(member: &TestMember, name: &str) -> Value {
    let mut body = member.vm_body(name, member.state().images().next().unwrap().meta.id);
    body["spec"]["memory"] = json!(10_u64 << 30);
    body
}

fn held(member: &TestMember) -> usize {
    member.state().store::<ReservationSpec>().len()
}

#[test]
fn the_best_cluster_reserves_room_until_the_vm_is_created() {
    let (east, west) = clusters();
    let place = |query: &str, name| {
        east.post(&format!("/federation/placements?{query}"), large_vm(&east, name))
    };
    let ranking = place("dry_run=true", "web").expect(200).json;
    let [best, other] = [0, 1].map(|at| &ranking["clusters"][at]);
    assert_eq!([&ranking["cluster"], &best["cost"]["hourly"]], ["west", "0.01"], "{ranking}");
    assert!(best["score"].as_u64() > other["score"].as_u64() && other["refusal"].is_null());
    assert_eq!((held(&east), held(&west)), (0, 0));

    // A repeated request must not hold the room twice.
    for _ in 0..2 {
        assert_eq!(place("prefer=cost", "web").expect(200).json["cluster"], "west");
    }
    assert_eq!((held(&east), held(&west)), (0, 1));
    assert_eq!(west.get("/projects/default").json["usage"]["vms"], 1);
    let second = place("prefer=cost", "db").expect(200).json;
    assert_eq!(second["cluster"], "east");
    assert!(second["clusters"][1]["refusal"].as_str().unwrap().contains("memory"), "{second}");
    let problem = place("prefer=cost", "cache").problem();
    assert_eq!(problem.code, "infeasible");
    assert!(problem.detail.contains("cluster east") && problem.detail.contains("cluster west"));

    let created = east.post("/vms?cluster=west", large_vm(&east, "web")).expect(202).json;
    assert_eq!((created["vm"]["host"]["name"].as_str(), held(&west)), (Some("h1"), 0));
    east.call("DELETE", "/reservations/db", None).expect(204);
    assert_eq!(place("prefer=cost", "web").problem().detail, "VM web exists in cluster west");
    assert_eq!(held(&east), 0);
    west.post("/federation/placements?cluster=east", large_vm(&west, "far")).expect(403);
}

/// West offers its only room to both requests, so one of them must fall back to east.
#[test]
fn concurrent_placements_get_one_cluster_each() {
    let (east, west) = clusters();
    std::thread::scope(|scope| {
        for body in ["web", "db"].map(|name| large_vm(&east, name)) {
            scope.spawn(|| east.post("/federation/placements?prefer=cost", body).expect(200));
        }
    });
    assert_eq!((held(&east), held(&west)), (1, 1));
}

#[test]
fn a_cluster_without_quota_or_without_a_link_is_passed_over() {
    let (east, west) = clusters();
    let manifest = json!({ "name": "default", "spec": { "quota": { "vms": 0 } } });
    west.call("PUT", "/projects/default", Some(manifest)).expect(200);
    let mut body = large_vm(&east, "web");
    body["spec"]["cloud_init"] = json!({ "user_data": "#cloud-config\n" });
    let refusal = || {
        let placed = east.post("/federation/placements?prefer=cost", body.clone()).expect(200).json;
        assert_eq!([&placed["cluster"], &placed["clusters"][1]["cluster"]], ["east", "west"]);
        placed["clusters"][1]["refusal"].as_str().unwrap().to_owned()
    };
    assert!(refusal().contains("quota"));
    west.disconnect();
    eventually(|| (refusal() == "it is unreachable").then_some(()));
    assert_eq!((held(&east), held(&west)), (1, 0));
}

#[test]
fn project_users_see_no_capacity_and_reserve_only_with_the_right_to_write() {
    let (east, _west) = clusters();
    let body = || Some(large_vm(&east, "web"));
    let ann = east.project_user("ann", "default", "operator");
    let placed = east.request("POST", "/federation/placements").bearer(&ann).send(body());
    let best = placed.expect(200).json["clusters"][0].take();
    assert!(best["score"].is_null() && best["free_permille"].is_null(), "{best}");
    let bob = east.project_user("bob", "default", "viewer");
    for target in ["/federation/placements", "/reservations", "/reservations?cluster=west"] {
        east.request("POST", target).bearer(&bob).send(body()).expect(403);
    }
    east.call("POST", "/reservations?ttl_ms=3600001", body()).expect(400);
}
