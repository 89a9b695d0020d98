//! Tests of migration to a peer. They stand in for the agents by proposing their reports.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{HostId, VmId};
use serde_json::{Value, json};

use super::peered;
use crate::api::fixture::{TestMember, eventually};

const USER_DATA: &str = "#cloud-config\npassword: hunter2\n";

/// Adds a host that other hosts can reach.
fn reachable_host(member: &TestMember) -> HostId {
    let host = member.host("h1");
    let mut inventory = member.state().host(host).unwrap().status.inventory.clone().unwrap();
    inventory.address = Some(([192, 0, 2, 1], 7412).into());
    member.propose(HostCommand::SetInventory { host, inventory }.into());
    host
}

fn run_web(east: &TestMember) -> (VmId, HostId) {
    let (host, mut body) = (reachable_host(east), east.vm_body("web", east.image("os")));
    body["spec"]["cloud_init"] = json!({ "user_data": USER_DATA });
    east.post("/vms", body).expect(202);
    let vm = east.state().vms().next().unwrap().meta.id;
    east.run_vm(vm, host, VmState::Running);
    (vm, host)
}

/// Starts the migration of `web`, and returns the path of its operation.
fn migrate(east: &TestMember) -> String {
    let started = east.post("/vms/web/migrate", json!({ "to_cluster": "west" })).expect(202);
    format!("/operations/{}", started.json["operation"]["id"].as_str().unwrap())
}

fn await_phase(member: &TestMember, phase: &str) {
    let has_phase = |vm: Value| vm["cluster_migration"]["phase"] == phase;
    eventually(|| has_phase(member.get("/vms/web").json).then_some(()));
}

fn hand_over(east: &TestMember, vm: VmId, host: HostId) {
    await_phase(east, "transferring");
    let generation = east.state().vm(vm).unwrap().status.revision;
    let report = ObservedVm {
        migration_outcome: Some(MigrationOutcome::Completed { attempt: 1 }),
        ..ObservedVm::new(vm, generation, VmState::Running)
    };
    east.propose(HostCommand::Observe { host, generation, vms: vec![report] }.into());
}

/// Returns `east` and `west` when `web` has been handed over to `west`, but has not arrived.
pub(crate) fn handed_over() -> (TestMember, TestMember) {
    let (east, west) = peered();
    let ((vm, from), _) = (run_web(&east), reachable_host(&west));
    migrate(&east);
    hand_over(&east, vm, from);
    await_phase(&west, "received");
    (east, west)
}

#[test]
fn vm_arrives_with_its_id_image_and_user_data() {
    let (east, west) = peered();
    let ((vm, from), to) = (run_web(&east), reachable_host(&west));
    let operation = migrate(&east);
    hand_over(&east, vm, from);
    await_phase(&west, "received");
    west.run_vm(vm, to, VmState::Running);
    eventually(|| (east.get(&operation).json["status"] == "done").then_some(()));
    east.get("/vms/web").expect(404);
    let arrived = west.get("/vms/web").expect(200).json;
    assert_eq!((&arrived["id"], &arrived["cluster_migration"]), (&json!(vm), &Value::Null));
    assert_eq!(west.get("/vms/web/user-data").expect(200).json["user_data"], USER_DATA);
    assert_eq!(west.state().vm(vm).unwrap().spec.cloud_init.user_data, None);
    let audit = || west.get("/audit?all_projects=true").json.to_string();
    eventually(|| audit().contains("VM web is migrating from peer east").then_some(()));
}

#[test]
fn refusal_fails_the_operation_with_the_peers_reason() {
    let (east, _west) = peered();
    run_web(&east);
    for (body, status) in [
        (json!({ "to_cluster": "north" }), 422),
        (json!({ "mappings": { "pools": { "-": "ssd" } } }), 422),
        (json!({ "to_cluster": "west", "to": "h1" }), 422),
    ] {
        east.post("/vms/web/migrate", body).expect(status);
    }
    let operation = migrate(&east);
    let failed =
        eventually(|| Some(east.get(&operation).json).filter(|it| it["status"] == "failed"));
    assert_eq!(failed["reason"], "migration to cluster west aborted: the peer has no hosts");
}

#[test]
fn operator_resolves_a_migration_to_a_dead_peer() {
    let (east, west) = peered();
    let ((vm, from), _) = (run_web(&east), reachable_host(&west));
    migrate(&east);
    await_phase(&east, "transferring");
    let resolve = || east.post("/vms/web/migration/resolve", json!({ "owner": "here" }));
    resolve().expect(409);
    west.post("/vms/web/migration/resolve", json!({ "owner": "here" })).expect(409);
    west.disconnect();
    hand_over(&east, vm, from);
    east.post("/vms/web/start", json!({})).expect(409);
    resolve().expect(204);
    assert_eq!(east.get("/vms/web").expect(200).json["target"], "stopped");
    let audit = || east.get("/audit?all_projects=true").json.to_string();
    eventually(|| audit().contains("declared to belong here").then_some(()));
}

#[test]
fn migration_to_a_peer_needs_the_permissions_connect_and_delete() {
    let (east, _west) = peered();
    run_web(&east);
    for (name, verbs, status) in [
        ("no-connect", json!(["read", "write", "delete"]), 403),
        ("no-delete", json!(["read", "write", "connect"]), 403),
        ("both", json!(["read", "write", "connect", "delete"]), 202),
    ] {
        let spec = json!({ "rules": [{ "verbs": verbs, "kinds": ["vms"] }] });
        east.post("/roles", json!({ "name": name, "spec": spec })).expect(201);
        let token = east.project_user(name, "default", name);
        let request = east.request("POST", "/vms/web/migrate").bearer(&token);
        request.send(Some(json!({ "to_cluster": "west" }))).expect(status);
    }
}
