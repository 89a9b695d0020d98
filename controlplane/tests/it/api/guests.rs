//! Tests of cloud-init and firmware checks, forced stops and guest access through the API.

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{HostId, VmId};
use serde_json::{Value, json};

use crate::api::fixture::TestMember;

/// Starts a member with the running VM `web`.
fn running() -> (TestMember, HostId, VmId) {
    let member = TestMember::start();
    let (host, image) = (member.host("h1"), member.image("kernel"));
    let vm = member.create_vm("web", image);
    member.run_vm(vm, host, VmState::Running);
    (member, host, vm)
}

fn spec_with(member: &TestMember, cloud_init: Value) -> Value {
    let mut spec = member.get("/vms/web").json["spec"].clone();
    spec["cloud_init"] = cloud_init;
    spec
}

#[test]
fn doubtful_cloud_init_is_accepted_with_a_warning() {
    let member = TestMember::start();
    let mut body = member.vm_body("web", member.image("kernel"));
    for (field, text, expected) in [
        ("user_data", "#cloud-config\npackages: [vim]", None),
        ("user_data", "#cloud-config\n", None),
        ("user_data", "version: v1alpha1\nmachine:\n  type: worker", None),
        ("user_data", "#cloud-config\npackages: [vim", Some("not valid YAML")),
        ("user_data", "# cloud-config\npackages: [vim]", Some("no header")),
        ("user_data", "#!/bin/sh\ntrue", None),
        ("user_data", "packages: [vim]", Some("no header")),
        ("network_config", "ethernets: {e: {routes: [{to: default}]}}", Some("0.0.0.0/0")),
        ("network_config", "ethernets: {e: {routes: [{on-link: true}]}}", Some("networkd")),
    ] {
        body["spec"]["cloud_init"] = json!({ field: text });
        let reply = member.post("/vms?dry_run=true", body.clone()).expect(200);
        let warning = reply.json["warnings"][0].as_str();
        assert_eq!(warning.is_some(), expected.is_some(), "{text}: {warning:?}");
        assert!(warning.unwrap_or("").contains(expected.unwrap_or("")), "{text}: {warning:?}");
    }
}

#[test]
fn plan_warns_that_a_new_ssh_key_replaces_the_host_keys() {
    let (member, ..) = running();
    let warnings = |cloud_init| {
        let spec = Some(spec_with(&member, cloud_init));
        member.call("PUT", "/vms/web/spec?dry_run=true", spec).expect(200).json["warnings"].clone()
    };
    assert_eq!(warnings(json!({})), Value::Null);
    let added = warnings(json!({ "ssh_keys": ["ssh-ed25519 AAAAC3NzaC1lZDI1NTE5"] }));
    assert!(added[0].as_str().unwrap().contains("SSH host keys"));
}

#[test]
fn clone_never_inherits_a_static_address_or_mac_match() {
    let (member, host, vm) = running();
    let fixed =
        "ethernets: {e: {addresses: [192.0.2.5/24], nameservers: {addresses: [192.0.2.1]}}}";
    for config in [
        "config: [{type: physical, subnets: [{type: static, address: 192.0.2.5}]}]",
        "ethernets: {e: {match: {macaddress: '52:54:00:12:34:56'}, dhcp4: true}}",
        fixed,
    ] {
        let spec = spec_with(&member, json!({ "network_config": config }));
        member.call("PUT", "/vms/web/spec", Some(spec)).expect(202);
        member.run_vm(vm, host, VmState::Running);
        let refused = member.post("/vms/web/clone", json!({ "name": "copy" })).expect(409);
        assert!(refused.problem().detail.contains("address"), "{config}");
    }
    let other = fixed.replace(".5/", ".6/");
    for (name, config, stored) in [("a", &*other, json!(other)), ("b", "", Value::Null)] {
        let body = json!({ "name": name, "network_config": config });
        let clone = member.post("/vms/web/clone", body).expect(202);
        assert_eq!(clone.json["vm"]["spec"]["cloud_init"]["network_config"], stored);
    }
}

#[test]
fn secure_boot_is_enabled_only_if_the_first_uefi_start_enrolled_keys() {
    for (has_keys, status) in [(true, 202), (false, 422)] {
        let (member, host, vm) = running();
        for (firmware, secure_boot, status) in [
            ("uefi", has_keys, 202),
            ("uefi", false, 202),
            ("bios", false, 202),
            ("uefi", true, status),
        ] {
            let mut spec = member.get("/vms/web").json["spec"].clone();
            spec["firmware"] = json!(firmware);
            spec["secure_boot"] = json!(secure_boot);
            member.call("PUT", "/vms/web/spec", Some(spec)).expect(status);
            member.run_vm(vm, host, VmState::Running);
        }
    }
}

#[test]
fn forced_stop_is_named_in_the_operation_and_its_event() {
    let (member, host, vm) = running();
    let stop = member.post("/vms/web/stop", json!({})).expect(202);
    let generation = member.state().vm(vm).unwrap().status.revision;
    let seen = ObservedVm { forced_off: true, ..ObservedVm::new(vm, generation, VmState::Stopped) };
    for _ in 0..2 {
        member.propose(HostCommand::Observe { host, generation, vms: vec![seen.clone()] }.into());
    }
    let metrics = String::from_utf8(member.get("/metrics").body).unwrap();
    assert!(metrics.contains("\nnovacron_vm_forced_stops_total 1\n"), "{metrics}");
    let id = stop.json["operation"]["id"].as_str().unwrap();
    let ended = member.get(&format!("/operations/{id}"));
    assert_eq!(ended.json["status"], "done");
    assert_eq!(ended.json["reason"], ObservedVm::FORCED_OFF);
    assert!(member.state().events().iter().any(|event| event.message.contains("forced off")));
}

#[test]
fn guest_access_is_audited_and_a_retry_runs_no_program() {
    let (member, ..) = running();
    let viewer = member.user("vera", "viewer");
    member.request("GET", "/vms/web/file?path=/etc/motd").bearer(&viewer).send(None).expect(403);
    member.get("/vms/web/file?path=motd").expect(422);
    let exec = || {
        let request = member.request("POST", "/vms/web/exec").header("idempotency-key", "one");
        request.send(Some(json!({ "program": "echo", "args": ["secret"] }))).problem().detail
    };
    // The host has no session, so each request fails after it is audited.
    assert!(!exec().contains("earlier attempt"));
    assert!(exec().contains("earlier attempt"));
    member.get("/vms/web/file?path=/etc/motd&offset=7");
    member.get("/vms/web/file?path=/etc/motd&offset=9");
    let state = member.state();
    let actions = state.events().iter().filter_map(|it| it.message.split_once("request to "));
    assert_eq!(actions.map(|it| it.1).collect::<Vec<_>>(), ["run echo", "read /etc/motd"]);
}

#[test]
fn export_needs_an_operator_and_each_attempt_is_audited() {
    let (member, ..) = running();
    let viewer = member.user("vera", "viewer");
    member.request("POST", "/vms/web/export").bearer(&viewer).send(None).expect(403);
    member.request("POST", "/vms/web/export?only=seed.iso").send(None).expect(422);
    for _ in 0..2 {
        member.request("POST", "/vms/web/export").header("idempotency-key", "one").send(None);
    }
    let state = member.state();
    assert_eq!(
        state.events().iter().filter(|it| it.message.contains("export its disks")).count(),
        2
    );
}

#[test]
fn plan_and_clone_announce_their_side_effects() {
    let (member, host, vm) = running();
    let mut spec = spec_with(&member, json!({ "user_data": "#cloud-config\nhostname: web" }));
    (spec["tpm"], spec["delete_protection"]) = (json!(true), json!(true));
    spec["disks"] = json!([{ "name": "data", "size": "1GiB" }]);
    spec["replicate"] = json!("15m");
    member.call("PUT", "/vms/web/spec", Some(spec.clone())).expect(202);
    member.run_vm(vm, host, VmState::Running);
    let generation = member.state().vm(vm).unwrap().status.revision;
    let seen =
        ObservedVm { has_snapshots: true, ..ObservedVm::new(vm, generation, VmState::Running) };
    member.propose(HostCommand::Observe { host, generation, vms: vec![seen] }.into());
    for (field, value, expected) in [
        ("networks", json!([{}, {}]), "null"),
        ("firmware", json!("uefi"), "BIOS and UEFI"),
        ("machine", json!("pc"), "rename its NICs"),
        ("secure_boot", json!(true), "boot measurements"),
        ("tpm", json!(false), "loses its TPM"),
        ("networks", json!([{ "mac": "52:54:00:12:34:56" }]), "another MAC"),
        ("disks", json!([{ "name": "renamed", "size": "1GiB" }]), "cannot revert"),
        ("root", json!({ "cache": "unsafe" }), "corrupt"),
        ("replicate", Value::Null, "replication stops"),
        ("delete_protection", json!(false), "delete protection"),
    ] {
        let mut edited = spec.clone();
        edited[field] = value;
        let plan = member.call("PUT", "/vms/web/spec?dry_run=true", Some(edited)).expect(200);
        assert!(plan.json["warnings"].to_string().contains(expected), "{field}: {}", plan.json);
    }
    let clone = member.post("/vms/web/clone", json!({ "name": "copy" })).expect(202);
    let warnings = clone.json["warnings"].to_string();
    assert!(warnings.contains("same hostname") && warnings.contains("TPM"), "{warnings}");
}
