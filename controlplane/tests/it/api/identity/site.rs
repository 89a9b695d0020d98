//! Tests of the permissions on sites, and of roles in one site.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{AlertCommand, BackupCommand, HostCommand};
use novacron_protocol::backup::catalog::{
    BackupConsistency, BackupDisk, BackupMetadata, BackupOutcome, BackupReport, BackupStatistics,
    DesiredBackup,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    BatchBuilder, Metric, MetricKind, SeriesKey, Tier, TimeSpan,
};
use novacron_protocol::{ByteCount, HostId, ImageId, Timestamp, VmId};
use serde_json::{Value, json};

use super::requests::{Targets, samples};
use crate::api::fixture::{TestMember, TestResponse, eventually};

fn send(member: &TestMember, token: &str, line: &str, body: Option<Value>) -> TestResponse {
    let (method, path) = line.split_once(' ').unwrap();
    member.request(method, path).bearer(token).send(body)
}

fn manifest(name: &str, spec: &Value) -> Value {
    json!({ "name": name, "spec": spec })
}

#[test]
fn only_admins_change_sites_and_move_hosts_between_them() {
    let member = TestMember::start();
    member.host("h1");
    member.post("/sites", manifest("a", &json!({}))).expect(201);
    let operator = member.cluster_user("ann", "operator");
    let call = |line, body| send(&member, &operator, line, body);
    let moved = || Some(manifest("h1", &json!({ "site": "a" })));
    call("GET /sites/a", None).expect(200);
    call("POST /sites", Some(manifest("b", &json!({})))).expect(403);
    call("PUT /sites/a", Some(manifest("a", &json!({})))).expect(403);
    call("PUT /hosts/h1", moved()).expect(403);
    member.call("PUT", "/hosts/h1", moved()).expect(200);
    call("PUT /hosts/h1", moved()).expect(200);
}

#[test]
fn devices_and_interfaces_of_a_host_need_more_than_write_hosts() {
    let member = TestMember::start();
    member.host("h1");
    let rules = json!([{ "verbs": ["read", "write"], "kinds": ["hosts"] }]);
    member.post("/roles", manifest("racks", &json!({ "rules": rules }))).expect(201);
    let ann = member.cluster_user("ann", "racks");
    let device = json!({ "name": "a", "source": { "folder": "/srv/a" }, "projects": ["default"] });
    for (spec, kind) in [
        (json!({ "devices": [device] }), "host-devices"),
        (json!({ "interfaces": [{ "name": "br0", "link": { "kind": "bridge" } }] }), "networks"),
    ] {
        let refused = send(&member, &ann, "PUT /hosts/h1", Some(manifest("h1", &spec))).expect(403);
        assert!(refused.problem().detail.contains(kind));
    }
    send(&member, &ann, "PUT /hosts/h1", Some(manifest("h1", &json!({ "cordon": "x" }))))
        .expect(200);
}

/// Builds the sites `near` and `far`. Each has a host, a VM, a network and a pool of its own name.
fn two_sites() -> (TestMember, ImageId) {
    let member = TestMember::start();
    let image = member.image("tiny");
    for site in ["near", "far"] {
        member.post("/sites", manifest(site, &json!({}))).expect(201);
        let (host, labels) = (member.host(site), json!({ "site": site }));
        member.call("PUT", &format!("/hosts/{site}"), Some(manifest(site, &labels))).expect(200);
        member.run_vm(member.create_vm(site, image), host, VmState::Running);
        let network = json!({ "link": { "type": "vxlan" }, "host_selector": labels });
        member.post("/networks", manifest(site, &network)).expect(201);
        let backend = json!({ "kind": "shared-directory", "path": "/mnt/vms" });
        let pool = json!({ "backend": backend, "host_labels": labels });
        member.post("/pools", manifest(site, &pool)).expect(201);
    }
    (member, image)
}

fn site_binding(user: &str, role: &str, site: &str) -> Value {
    let spec = json!({ "subject": { "kind": "user", "name": user }, "role": role, "site": site });
    manifest(&format!("{user}-{site}"), &spec)
}

/// Creates a user with `role` in the site `near`, and returns their token.
fn site_user(member: &TestMember, name: &str, role: &str) -> String {
    let token = member.unbound_user(name);
    member.post("/bindings", site_binding(name, role, "near")).expect(201);
    token
}

/// The site's part of the permission matrix. Any change to it is a change to users' permissions.
#[test]
fn a_role_in_a_site_opens_only_these_routes_and_nothing_of_another_site() {
    let (member, image) = two_sites();
    let ann = site_user(&member, "ann", "admin");
    let targets = Targets { project: "default", image, object: &|_| "far".to_owned() };
    let mut open = Vec::new();
    for sample in samples(&member, &targets).into_iter().filter(|it| it.permission.contains(' ')) {
        let TestResponse { status, body, .. } = sample.send(&member, &ann);
        let text = String::from_utf8_lossy(&body);
        match status {
            403 => continue,
            404 => assert!(sample.route.contains('{'), "{sample:?}: {text}"),
            _ => assert!(status == 200 && !text.contains("far"), "{sample:?}: {status} {text}"),
        }
        open.push(format!("{} {}", sample.method, sample.route));
    }
    insta::assert_snapshot!(open.join("\n"), @r"
    GET /backups
    GET /backups/{backup}
    POST /backups/{backup}/restore
    GET /events
    GET /hosts
    GET /hosts/{host}
    POST /hosts/{host}/confirm-down
    POST /hosts/{host}/cordon
    POST /hosts/{host}/drain
    POST /hosts/{host}/uncordon
    GET /networks
    GET /networks/{network}
    GET /operations
    GET /operations/{operation}
    GET /pools
    GET /pools/{pool}
    GET /repositories
    GET /repositories/{repository}
    GET /sites
    GET /sites/{site}
    GET /sites/{site}/uplink
    GET /vm-search
    GET /vms
    GET /vms/{vm}
    PUT /vms/{vm}
    POST /vms/{vm}/backups
    GET /vms/{vm}/console
    GET /vms/{vm}/exec
    POST /vms/{vm}/exec
    GET /vms/{vm}/explain
    GET /vms/{vm}/file
    PUT /vms/{vm}/file
    GET /vms/{vm}/guest
    POST /vms/{vm}/migrate
    GET /vms/{vm}/migration
    POST /vms/{vm}/pause
    POST /vms/{vm}/reset
    POST /vms/{vm}/restart
    POST /vms/{vm}/resume
    GET /vms/{vm}/screenshot
    GET /vms/{vm}/serial
    PUT /vms/{vm}/spec
    POST /vms/{vm}/start
    POST /vms/{vm}/stop
    GET /vms/{vm}/tcp
    GET /vms/{vm}/vnc
    ");
}

#[test]
fn the_operator_of_a_site_operates_it_and_cannot_cross_into_another() {
    let (member, _) = two_sites();
    let (ann, bob) = (site_user(&member, "ann", "operator"), site_user(&member, "bob", "viewer"));
    let call = |line: &str, body| send(&member, &ann, line, body);
    for plural in ["sites", "hosts", "vms", "networks", "pools"] {
        for query in ["", "?all_projects=true"] {
            let items =
                call(&format!("GET /{plural}{query}"), None).expect(200).json["items"].take();
            assert_eq!((&items[0]["name"], &items[1]), (&json!("near"), &Value::Null), "{plural}");
        }
        call(&format!("GET /{plural}/near"), None).expect(200);
        let far = member.get(&format!("/{plural}/far")).expect(200).json["id"].take();
        call(&format!("GET /{plural}/{}", far.as_str().unwrap()), None).expect(404);
    }
    for query in ["", "?all_projects=true"] {
        let found = call(&format!("GET /vm-search{query}"), None).expect(200).json;
        assert_eq!((&found["total"], &found["items"][0]["name"]), (&json!(1), &json!("near")));
    }
    call("POST /vms/near/migrate", Some(json!({ "to": "far" }))).expect(404);
    call("POST /vms/near/start?cluster=west", None).expect(403);
    call("PUT /hosts/near", Some(manifest("near", &json!({ "site": "far" })))).expect(403);
    call("POST /bindings", Some(site_binding("ann", "operator", "far"))).expect(403);
    send(&member, &bob, "POST /vms/near/stop", None).expect(403);

    for (vm, status) in [("near", 200), ("far", 404)] {
        let token = if vm == "near" { &ann } else { &member.admin };
        let stop = send(&member, token, &format!("POST /vms/{vm}/stop"), None).expect(202).json;
        let operation = stop["operation"]["id"].as_str().unwrap();
        call(&format!("GET /operations/{operation}"), None).expect(status);
    }
    call("POST /hosts/near/drain", Some(json!({ "across_sites": true }))).expect(403);
    let drain = call("POST /hosts/near/drain", None).expect(202).json;
    call(&format!("GET /operations/{}", drain["operation"]["id"].as_str().unwrap()), None)
        .expect(200);
    assert!(call("GET /events", None).expect(200).json.to_string().contains("VM near"));

    // Reading a site does not lend it the permissions of another.
    member.post("/bindings", site_binding("ann", "viewer", "far")).expect(201);
    call("GET /vms/far", None).expect(200);
    call("POST /vms/far/start", None).expect(403);
    member.call("DELETE", "/bindings/ann-far", None).expect(204);

    member
        .call("PUT", "/hosts/near", Some(manifest("near", &json!({ "site": "far" }))))
        .expect(200);
    call("GET /vms/near", None).expect(404);
    member.call("DELETE", "/sites/near", None).expect(409);
}

#[test]
fn the_admin_of_a_project_cannot_grant_or_see_a_role_in_a_site() {
    let (member, _) = two_sites();
    let ann = member.project_user("ann", "default", "admin");
    site_user(&member, "bob", "viewer");
    send(&member, &ann, "POST /bindings", Some(site_binding("ann", "viewer", "near"))).expect(403);
    send(&member, &ann, "GET /bindings/bob-near", None).expect(404);
}

/// Returns the host and the VM that [`two_sites`] has put in `site`.
fn ids_in(member: &TestMember, site: &str) -> (HostId, VmId) {
    let state = member.state();
    let vm = state.vms().find(|vm| vm.meta.name.as_str() == site).unwrap();
    (vm.status.host.unwrap(), vm.meta.id)
}

/// Moves the host `near`, and its VM with it, to the site `far`.
fn leave_site(member: &TestMember) {
    let moved = manifest("near", &json!({ "site": "far" }));
    member.call("PUT", "/hosts/near", Some(moved)).expect(200);
}

#[test]
fn filter_by_host_does_not_reveal_the_hosts_of_other_sites() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "viewer");
    for path in ["/vms", "/vm-search"] {
        for (host, count) in [("near", 1), ("far", 0), ("nowhere", 0)] {
            let found = send(&member, &ann, &format!("GET {path}?host={host}"), None).expect(200);
            assert_eq!(found.json["items"].as_array().unwrap().len(), count, "{path} {host}");
        }
        member.get(&format!("{path}?host=nowhere")).expect(404);
    }
}

#[test]
fn a_role_in_a_site_reads_the_metrics_of_its_hosts_and_vms() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "viewer");
    let [(near, near_vm), (far, far_vm)] = ["near", "far"].map(|site| ids_in(&member, site));
    let now = member.clock.timestamp().0;
    // Each host also has history of the VM that is now in the other site.
    for (host, values) in [(near, [1, 2, 4]), (far, [8, 16, 32])] {
        let mut row = BatchBuilder::default();
        for (vm, value) in [None, Some(near_vm), Some(far_vm)].into_iter().zip(values) {
            let name = if vm.is_some() { "novacron_vm_cpus" } else { "novacron_host_cpus" };
            let metric = Metric::new(name, &[("sample", "a")], MetricKind::Gauge, 0).unwrap();
            row.push(SeriesKey { metric, vm }, value);
        }
        let span = TimeSpan { after: Timestamp(now - 20_000), through: Timestamp(now - 10_000) };
        let batch = row.finish(span).unwrap();
        member.telemetry.store.append(Peer::Host(host), Tier::Raw, &batch).unwrap();
    }
    eventually(|| member.telemetry.readers().pop());
    let query = |metric: &str| {
        let line = format!("GET /metrics/query?since_ms=3600000&aggregate=sum&metric={metric}");
        send(&member, &ann, &line, None)
    };
    let sum = |metric: &str| query(metric).expect(200).json["series"][0]["values"][0].clone();
    assert_eq!(sum("novacron_host_cpus"), 1.0);
    assert_eq!(sum("novacron_vm_cpus"), 2.0);
    assert_eq!(sum("novacron_vm_cpus&all_projects=true"), 2.0);
    assert_eq!(sum("novacron_vm_cpus&project=other"), Value::Null);
    query("novacron_member_cpus").expect(403);

    leave_site(&member);
    assert_eq!(sum("novacron_host_cpus"), Value::Null);
    assert_eq!(sum("novacron_vm_cpus"), Value::Null);
}

/// Completes the backup that `accepted` has started, with the data disks `disks`. Returns its path.
fn complete_backup(member: &TestMember, accepted: &Value, disks: &[&str]) -> String {
    let (state, id) = (member.state(), accepted["backup"]["id"].as_str().unwrap());
    let backup = state.backup(id.parse().unwrap()).unwrap();
    let (spec, host) = (&backup.spec, backup.status.job.unwrap().host);
    let disk = |name: &&str| BackupDisk::new(name.parse().ok(), ByteCount::gib(1));
    let metadata = Box::new(BackupMetadata {
        origin: spec.origin.clone(),
        taken_at: spec.origin.started_at,
        sequence: None,
        point: spec.manifest,
        spec: state.vm(spec.origin.vm).unwrap().spec.clone(),
        pin: None,
        addresses: [].into(),
        boot: None,
        disks: disks.iter().map(disk).collect(),
        disk_ids: DiskIds::default(),
        consistency: BackupConsistency::Crash,
    });
    let (manifest, repository, origin) = (spec.manifest, spec.repository, spec.origin.clone());
    let request = DesiredBackup {
        manifest,
        repository,
        origin,
        parent: None,
        parent_sequence: None,
        full: false,
    };
    let outcome = BackupOutcome::Complete {
        metadata,
        statistics: BackupStatistics::default(),
        stored: Default::default(),
    };
    let report = Box::new(BackupReport { request, outcome });
    member.propose(BackupCommand::Record { host, report }.into());
    format!("/backups/{id}")
}

#[test]
fn the_operator_of_a_site_backs_up_its_vms_and_restores_them_in_place() {
    let (member, _) = two_sites();
    let (ann, bob) = (site_user(&member, "ann", "operator"), site_user(&member, "bob", "viewer"));
    let call = |line: &str, body| send(&member, &ann, line, body);
    for (name, site) in
        [("main", None), ("other", None), ("near", Some("near")), ("far", Some("far"))]
    {
        let location = json!({ "kind": "s3", "url": format!("http://s3.example/{name}") });
        let secrets = json!({ "access_key_id": "id", "secret_access_key": "key" });
        let spec = json!({
            "location": location, "secrets": secrets, "default": name == "main", "site": site,
        });
        member.post("/repositories", manifest(name, &spec)).expect(201);
    }
    let start = |body: Value| call("POST /vms/near/backups", Some(body));
    start(json!({ "repository": "other" })).expect(404);
    start(json!({ "repository": "far" })).expect(404);
    start(json!({ "protected": true })).expect(403);
    call("POST /vms/far/backups", None).expect(404);
    send(&member, &bob, "POST /vms/near/backups", None).expect(403);

    let accepted = start(json!({})).expect(202).json;
    let operation = accepted["operation"]["id"].as_str().unwrap();
    call(&format!("GET /operations/{operation}"), None).expect(200);
    let shared = complete_backup(&member, &accepted, &[]);
    let accepted = start(json!({ "repository": "near" })).expect(202).json;
    let local = complete_backup(&member, &accepted, &["detached"]);
    let far = complete_backup(&member, &member.post("/vms/far/backups", json!({})).json, &[]);
    let listed = || call("GET /backups", None).expect(200).json["items"].as_array().unwrap().len();
    assert_eq!(listed(), 2);

    call("POST /vms/near/stop", None).expect(202);
    let (host, vm) = ids_in(&member, "near");
    member.run_vm(vm, host, VmState::Stopped);
    let restore =
        |path: &str, to: &Value| call(&format!("POST {path}/restore"), Some(json!({ "to": to })));
    let in_place = json!({ "type": "in-place" });
    restore(&far, &in_place).expect(404);
    restore(&local, &in_place).expect(403);
    restore(&shared, &json!({ "type": "new-vm", "name": "copy" })).expect(403);
    call(&format!("DELETE {shared}"), None).expect(403);
    restore(&shared, &in_place).expect(202);

    leave_site(&member);
    assert_eq!(listed(), 0);
    start(json!({})).expect(404);
    restore(&shared, &in_place).expect(404);
    // The VM's new site gets its backups, except for those in the repository of the old site.
    member.post("/bindings", site_binding("bob", "viewer", "far")).expect(201);
    send(&member, &bob, &format!("GET {shared}"), None).expect(200);
    send(&member, &bob, &format!("GET {local}"), None).expect(404);
}

#[test]
fn the_operator_of_a_site_cannot_restore_over_a_disk_that_reuses_a_name() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "operator");
    let location = json!({ "kind": "s3", "url": "http://s3.example/main" });
    let secrets = json!({ "access_key_id": "id", "secret_access_key": "key" });
    let repository = json!({ "location": location, "secrets": secrets, "default": true });
    member.post("/repositories", manifest("main", &repository)).expect(201);
    let accepted = member.post("/vms/near/backups", json!({})).expect(202).json;
    let backup = complete_backup(&member, &accepted, &["data"]);

    let mut spec = member.get("/vms/near").expect(200).json["spec"].take();
    spec["disks"] = json!([{ "name": "data", "size": 1 << 30 }]);
    member.call("PUT", "/vms/near/spec", Some(spec)).expect(202);
    let body = Some(json!({ "to": { "type": "in-place" } }));
    let refused = send(&member, &ann, &format!("POST {backup}/restore"), body).expect(403);
    let detail = refused.problem().detail;
    assert!(detail.contains("disk data, which the VM no longer has"), "{detail}");
}

#[test]
fn the_operator_of_a_site_edits_a_vm_but_attaches_and_places_nothing() {
    let (member, image) = two_sites();
    let (ann, bob) = (site_user(&member, "ann", "operator"), site_user(&member, "bob", "viewer"));
    let edit = |token: &str, vm: &str, field: &str, value: Value| {
        let mut spec = member.get(&format!("/vms/{vm}")).expect(200).json["spec"].take();
        spec[field] = value;
        send(&member, token, &format!("PUT /vms/{vm}/spec"), Some(spec))
    };
    for (field, value) in [
        ("networks", json!([{ "network": "near" }])),
        ("disks", json!([{ "name": "data", "size": 1 << 30, "pool": "far" }])),
        ("cdroms", json!([{ "image": image }])),
        ("cloud_init", json!({ "user_data": "#cloud-config" })),
        ("labels", json!({ "tier": "trusted" })),
        ("host_labels", json!({ "site": "far" })),
        ("placement", json!({ "across_sites": true })),
    ] {
        let detail = edit(&ann, "near", field, value).expect(403).problem().detail;
        assert!(detail.contains(&format!("cannot change `{field}`")), "{detail}");
    }
    edit(&ann, "near", "cloud_init", json!({ "user_data_secret": "any" })).expect(403);
    let mut labelled = manifest("near", &member.get("/vms/near").json["spec"]);
    labelled["labels"] = json!({ "tier": "trusted" });
    send(&member, &ann, "PUT /vms/near", Some(labelled)).expect(403);
    send(&member, &ann, "POST /vms", Some(member.vm_body("new", image))).expect(403);
    edit(&bob, "near", "cpus", json!(2)).expect(403);
    edit(&ann, "far", "cpus", json!(2)).expect(404);

    edit(&ann, "near", "cpus", json!(2)).expect(202);
    assert_eq!(member.get("/vms/near").json["spec"]["cpus"], 2);
    leave_site(&member);
    edit(&ann, "near", "cpus", json!(1)).expect(404);
}

#[test]
fn can_i_counts_the_roles_in_the_site_that_it_names() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "operator");
    for (query, allowed) in [
        ("verb=write&kind=vms&site=near", true),
        ("verb=write&kind=backups&site=near", true),
        ("verb=delete&kind=vms&site=near", false),
        ("verb=write&kind=vms&site=far", false),
        ("verb=write&kind=vms", false),
    ] {
        let answer = send(&member, &ann, &format!("GET /auth/can-i?{query}"), None).expect(200);
        assert_eq!(answer.json["allowed"], allowed, "{query}");
    }
}

/// Fires an alert for each site of [`two_sites`], for its host and for its VM, and two of no site.
fn fire_alerts(member: &TestMember) {
    let alert = |summary: &str, labels: Value| {
        let alert = json!({
            "rule": "test", "severity": "critical", "labels": labels, "summary": summary,
            "started_at": "2027-01-01T00:00:00Z",
        });
        serde_json::from_value(alert).unwrap()
    };
    let mut fired = vec![
        alert("hidden", json!({ "member": "m1" })),
        alert("hidden", json!({ "site": "near", "project": "other" })),
    ];
    for (site, summary) in [("near", "shown"), ("far", "hidden")] {
        fired.push(alert(summary, json!({ "site": site })));
        fired.push(alert(summary, json!({ "site": site, "host": site })));
        fired.push(alert(summary, json!({ "vm_id": ids_in(member, site).1 })));
    }
    let rule = "test".parse().unwrap();
    member.propose(Command::Alert(AlertCommand::Transition { rule, fired, resolved: Vec::new() }));
}

/// Counts the alerts of [`fire_alerts`] in `json` that belong to the site `near`, and the others.
fn count_alerts(json: &Value) -> [usize; 2] {
    ["shown", "hidden"].map(|summary| json.to_string().matches(summary).count())
}

#[test]
fn a_role_in_a_site_sees_the_alerts_of_the_site_and_their_events() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "operator");
    fire_alerts(&member);
    for line in ["GET /alerts", "GET /events?limit=1000"] {
        let found = send(&member, &ann, line, None).expect(200).json;
        assert_eq!(count_alerts(&found), [3, 0], "{line}: {found}");
    }
}

#[test]
fn the_overview_has_the_vms_and_problems_of_the_sites_of_its_user() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "operator");
    fire_alerts(&member);
    let hosts = ["near", "far"].map(|site| (ids_in(&member, site).0, Connectivity::Disconnected));
    member.propose(HostCommand::SetConnectivity { hosts: hosts.into() }.into());
    let overview = send(&member, &ann, "GET /overview", None).expect(200).json;
    assert_eq!(overview["vms"]["total"], 1);
    assert_eq!(count_alerts(&overview["problems"]), [3, 0], "{overview}");
    let problems = overview["problems"].to_string();
    assert!(
        problems.contains("host near is unreachable") && !problems.contains("far"),
        "{problems}"
    );
}

#[test]
fn a_placement_is_explained_with_only_the_hosts_of_the_sites_of_the_user() {
    let (member, _) = two_sites();
    let ann = site_user(&member, "ann", "viewer");
    let explained = send(&member, &ann, "GET /vms/near/explain", None).expect(200).json;
    assert_eq!(explained["hosts"][0]["host"]["name"], "near");
    assert!(!explained.to_string().contains("far"), "{explained}");
}
