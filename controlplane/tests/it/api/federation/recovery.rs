//! Recovery plans between two clusters that exchange their reports over real links.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::Timestamp;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus};
use serde_json::json;

use super::super::fixture::eventually;
use super::{audit_log, peered};

#[test]
fn standby_takes_over_only_by_force_and_has_the_image_and_user_data() {
    let (east, west) = peered();
    let host = west.host("w1");
    let mut inventory = west.state().host(host).unwrap().status.inventory.clone().unwrap();
    inventory.address = Some(([127, 0, 0, 1], 7412).into());
    west.propose(HostCommand::SetInventory { host, inventory }.into());
    let mut body = east.vm_body("db", east.image("os"));
    body["spec"]["disks"] = json!([{ "name": "data", "size": 1 << 20 }]);
    body["spec"]["cloud_init"] = json!({ "user_data": "#!/bin/sh\necho secret" });
    east.post("/vms", body.clone()).expect(202);
    let plan = json!({ "name": "shop", "spec": { "peer": "west", "vms": [{ "name": "db" }] } });
    let problem = east.post("/recovery-plans", plan.clone()).problem();
    assert_eq!(problem.errors[0].pointer, "/spec/vms/0/name", "{problem:?}");
    east.call("DELETE", "/vms/db", None).expect(202);
    body["spec"]["replicate"] = json!("1m");
    east.post("/vms", body).expect(202);
    let created = east.post("/recovery-plans", plan).expect(201).json;
    let vm = serde_json::from_value(created["vms"][0]["id"].clone()).unwrap();

    eventually(|| west.state().recovery_plan_of(vm).map(drop));
    assert_eq!(west.get("/recovery-plans/shop").json["role"], "standby");
    let status = ReplicaStatus::Receiver(Some(Timestamp(1_700_000_000_000)));
    let replicas = vec![ObservedReplica { vm, status }];
    west.propose(HostCommand::ObserveReplicas { host, replicas }.into());
    eventually(|| east.get("/vms/db").json["replica"]["at"].as_str().map(drop));
    let problem = || west.get("/recovery-plans/shop").json["problem"].to_string();
    eventually(|| problem().contains("older than twice its interval of 1m").then_some(()));

    // The owner answers a planned failover, and its VM has no host.
    let refused = west.post("/recovery-plans/shop/failover", json!({})).expect(409);
    assert!(refused.problem().detail.contains("has no host"), "{}", refused.json);
    let plan =
        west.post("/recovery-plans/shop/failover", json!({ "force": true })).expect(200).json;
    assert_eq!((&plan["role"], &plan["failed_over"]), (&json!("owner"), &json!(true)));
    assert_eq!(west.get("/vms/db/user-data").json["user_data"], "#!/bin/sh\necho secret");
    eventually(|| (east.get("/vms/db").status == 404).then_some(()));
    assert!(audit_log(&west).contains("recovery-plan.taken-over"));
    assert!(audit_log(&east).contains("recovery-plan.given-up"));
}
