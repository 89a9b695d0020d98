//! The combined view: what a peer shares, who sees it, and what remains of a dead peer.

use futures_util::future::join_all;
use novacron_controlplane_core::command::{AlertCommand, NewVm, StartPolicy, VmCommand};
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::limits::SUMMARY_LIST_BYTES_MAX;
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::{ByteCount, Labels, OperationId, VcpuCount, VmId};
use serde_json::{Value, json};
use uuid::Uuid;

use super::peer;
use crate::api::fixture::{TestMember, eventually};

/// Waits until `member` has read all its peers.
pub(super) fn wait_for_summaries(member: &TestMember) {
    eventually(|| {
        let clusters = member.get("/federation/clusters").expect(200).json["items"].take();
        let is_read = |it: &Value| it["reachable"] == true && it["age_ms"].is_u64();
        clusters.as_array().unwrap().iter().all(is_read).then_some(())
    });
}

/// Reads all pages of a list as the user of `token`. Returns `cluster/field` for each item.
fn list(member: &TestMember, token: &str, target: &str, field: &str) -> Vec<String> {
    let (mut all, mut next) = (Vec::new(), Some(target.to_owned()));
    while let Some(page) = next {
        let page = member.request("GET", &page).bearer(token).send(None).expect(200).json;
        let items = page["items"].as_array().unwrap().iter();
        all.extend(items.map(|it| format!("{}/{}", it["cluster"], it[field]).replace('"', "")));
        next = page["next_page_token"].as_str().map(|it| format!("{target}&page_token={it}"));
    }
    all
}

fn create_in(member: &TestMember, project: &str, name: &str) -> Value {
    let body = member.vm_body(name, member.image_in(project, name));
    member.post(&format!("/vms?project={project}"), body).expect(202).json["vm"]["id"].take()
}

fn fire(member: &TestMember, alerts: &[(&str, Value)]) {
    let alert = |(summary, labels): &(&str, Value)| {
        let alert = json!({
            "rule": "test", "severity": "info", "labels": labels, "summary": summary,
            "started_at": "2027-01-01T00:00:00Z",
        });
        serde_json::from_value(alert).unwrap()
    };
    let (rule, fired) = ("test".parse().unwrap(), alerts.iter().map(alert).collect());
    member.propose(Command::Alert(AlertCommand::Transition { rule, fired, resolved: Vec::new() }));
}

#[test]
fn the_view_has_only_what_the_peer_shares_and_the_caller_may_read() {
    let [east, west] = ["east", "west"].map(TestMember::named);
    east.project("shop", json!({}));
    west.project("shop", json!({}));
    west.project("hidden", json!({}));
    let prices = json!({ "vcpu_hour": "0.02" });
    west.post("/host-groups", json!({ "name": "all", "spec": { "prices": prices } })).expect(201);
    east.host("e1");
    create_in(&east, "default", "own");
    let db = west.create_vm("db", west.image("tiny"));
    west.run_vm(db, west.host("w1"), VmState::Running);
    let (cart, secret) = (create_in(&west, "shop", "cart"), create_in(&west, "hidden", "secret"));
    let alerts = [
        ("host", json!({ "host": "w1" })),
        ("cart", json!({ "vm_id": cart })),
        ("secret", json!({ "vm_id": secret, "host": "w1" })),
        ("schedule", json!({ "project": "hidden", "schedule": "nightly" })),
    ];
    fire(&west, &alerts);
    peer(&east, &west, &["default", "shop"], "operator");
    wait_for_summaries(&east);

    let admin = |target, field| list(&east, &east.admin, target, field);
    let all = "/federation/vms?all_projects=true&limit=1";
    assert_eq!(admin(all, "name"), ["east/own", "west/db", "west/cart"]);
    assert_eq!(admin("/federation/vms", "name"), ["east/own", "west/db"]);
    assert_eq!(admin("/federation/vms?state=running", "host"), ["west/w1"]);
    assert_eq!(admin("/federation/hosts?limit=1", "name"), ["east/e1", "west/w1"]);
    assert_eq!(admin("/federation/alerts", "summary"), ["west/host", "west/cart"]);
    let totals = east.get("/federation/clusters?all_projects=true").json["items"][1].take();
    assert_eq!([&totals["vms"], &totals["hosts"]["allocated"]["cpus"]], [2, 1], "{totals}");
    assert_eq!(totals["cost"]["hourly"], "0.02");

    let ann = east.project_user("ann", "shop", "viewer");
    assert_eq!(list(&east, &ann, all, "name"), ["west/cart"]);
    assert_eq!(list(&east, &ann, "/federation/alerts", "summary"), ["west/cart"]);
    let clusters = "/federation/clusters?all_projects=true";
    assert_eq!(list(&east, &ann, clusters, "vms"), ["east/0", "west/1"]);
    assert_eq!(list(&east, &ann, clusters, "hosts"), ["east/null", "west/null"]);
    east.request("GET", "/federation/hosts").bearer(&ann).send(None).expect(403);
    east.project("other", json!({}));
    let bob = east.project_user("bob", "other", "admin");
    assert_eq!(list(&east, &bob, clusters, "vms"), ["east/0"]);
    // A peer must not learn about the peers of this cluster.
    west.get("/federation/vms?cluster=east").expect(403);

    east.call("DELETE", "/peers/west", None).expect(204);
    assert_eq!(admin(all, "name"), ["east/own"]);
}

#[test]
fn a_peer_whose_role_cannot_read_hosts_gets_neither_hosts_nor_their_alerts() {
    let [east, west] = ["east", "west"].map(TestMember::named);
    let spec = json!({ "rules": [{ "verbs": ["read"], "kinds": ["vms", "alerts"] }] });
    for member in [&east, &west] {
        member.post("/roles", json!({ "name": "lister", "spec": spec })).expect(201);
    }
    west.host("w1");
    west.create_vm("db", west.image("tiny"));
    fire(&west, &[("host", json!({ "host": "w1" }))]);
    peer(&east, &west, &["default"], "lister");
    wait_for_summaries(&east);
    assert_eq!(list(&east, &east.admin, "/federation/vms", "name"), ["west/db"]);
    for target in ["/federation/hosts", "/federation/alerts"] {
        assert_eq!(east.get(target).expect(200).json["items"], json!([]));
    }
}

#[test]
fn a_dead_peer_keeps_its_last_summary() {
    check_dead_peer(2);
}

mod long {
    #[test]
    fn a_summary_of_several_pages_is_complete() {
        super::check_dead_peer(super::SUMMARY_LIST_BYTES_MAX / 1000);
    }
}

/// Checks the list of a peer that dies with `count` VMs, whose summaries take over 1 kB each.
fn check_dead_peer(count: usize) {
    let [east, west] = ["east", "west"].map(TestMember::named);
    let pairs = Vec::from_iter((0..8).map(|n| format!("{n:a>60}={n:b>60}")));
    let labels = Labels::from_pairs(pairs.iter().map(String::as_str)).unwrap();
    let spec = VmSpec::new(VcpuCount(1), ByteCount::mib(512), west.image("tiny"));
    let creations = (0..count).map(|n| {
        let command = VmCommand::Create(NewVm {
            id: VmId::from_uuid(Uuid::new_v4()),
            name: format!("vm-{n}").parse().unwrap(),
            spec: Box::new(VmSpec { labels: labels.clone(), ..spec.clone() }),
            start: StartPolicy::Start,
            operation: OperationId::from_uuid(Uuid::new_v4()),
        });
        Envelope::system(west.clock.timestamp(), command.into())
    });
    for batch in Vec::from_iter(creations).chunks(200) {
        let proposals = join_all(batch.iter().map(|it| west.cluster.propose(it.clone())));
        west.runtime
            .block_on(proposals)
            .into_iter()
            .for_each(|it| _ = it.unwrap().applied.unwrap());
    }
    peer(&east, &west, &["default"], "viewer");
    wait_for_summaries(&east);

    west.disconnect();
    let first = || east.get("/federation/vms?limit=1").expect(200).json["items"][0].take();
    let age = eventually(|| Some(first()).filter(|it| it["reachable"] == false))["age_ms"].take();
    let vms = list(&east, &east.admin, "/federation/vms?limit=1000", "reachable");
    assert_eq!(vms, vec!["west/false"; count]);
    assert!(first()["age_ms"].as_u64() > age.as_u64());
}
