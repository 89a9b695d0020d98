//! Tests of whole commands against fake members, checking requests and output.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Mutex;

use novacron_api::{Problem, ProblemCode};
use novacron_protocol::Digest;
use novacron_protocol::storage::image::ImageManifest;
use serde_json::{Value, json};

use crate::client::fake::{FakeAuthority, FakeMember, FakeResponse, RecordedRequest};
use crate::commands::fixture::run;
use crate::testing::with_meta;

const VM: &str = "0192ab00-0000-7000-8000-000000000001";
const HOST: &str = "0192ab00-0000-7000-8000-000000000009";
const OPERATION: &str = "0192ab00-0000-7000-8000-0000000000aa";

pub(super) fn operation(kind: &str, subject: &str, status: &str) -> Value {
    with_meta(json!({
        "id": OPERATION, "kind": kind, "subject": { "kind": subject, "id": VM, "name": "web1" },
        "actor": "user ann", "status": status,
        "reason": (status == "failed").then_some("no host has the label zone=x"),
        "created_at": "2026-11-21T08:40:00.000Z", "deadline": "2026-11-21T08:55:00.000Z",
        "finished_at": null,
    }))
}

fn vm(state: &str) -> Value {
    with_meta(json!({
        "id": VM, "name": "web1",
        "spec": { "cpus": 1, "memory": 536_870_912, "image": "ab".repeat(32) },
        "target": "running",
        "host": { "id": "0192ab00-0000-7000-8000-000000000009", "name": "h1" },
        "observed": { "kind": "absent" }, "state": state, "operation": null,
        "created_at": "2026-11-21T08:40:00.000Z", "etag": 7,
    }))
}

fn image(id: &str, name: &str) -> Value {
    with_meta(json!({
        "id": id, "name": name, "size": 1, "files": [], "cmdline": "", "holders": [1],
        "safe": true, "created_at": "2026-11-21T08:40:00.000Z", "spec": { "manifest": "ab".repeat(32) },
    }))
}

fn not_found() -> FakeResponse {
    FakeResponse::problem(&Problem::new(ProblemCode::NotFound, "not found"))
}

/// Returns the method and path of each request that `member` received.
pub(super) fn request_lines(member: &FakeMember) -> Vec<String> {
    let line = |request: &RecordedRequest| format!("{} {}", request.method, &request.target[7..]);
    member.requests().iter().map(line).collect()
}

#[test]
fn cancel_is_acknowledged() {
    let authority = FakeAuthority::new();
    let member =
        authority.member(|_, _| FakeResponse::json(200, &operation("edit-vm", "vm", "cancelled")));
    let (text, _) = run(&authority, &[&member], &format!("operation cancel {OPERATION}"));
    assert!(text.starts_with(&format!("operation {OPERATION} is cancelled\n")), "{text}");
}

#[test]
fn schedule_options_must_fit_the_action() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| not_found());
    for (options, cause) in [
        ("start --all --keep 3", "start does not take --keep"),
        ("stop --all --repository nas", "stop does not take --repository"),
        ("prune --all", "prune does not take --all or --selector"),
        ("backup", "backup needs --all or --selector"),
        ("snapshot --all", "snapshot needs --keep"),
    ] {
        let line = format!("schedule create nightly {options} --cron @daily");
        let error = run(&authority, &[&member], &line).1.unwrap_err();
        assert_eq!(error.to_string(), format!("the action {cause}"));
    }
}

/// Starts a fake API server on which the operation that creates VM web1 ends with the status
/// `ending`.
fn creating(authority: &FakeAuthority, ending: &'static str) -> FakeMember {
    authority.member(move |number, request| match (request.method.as_str(), &request.target[7..]) {
        ("GET", "/images/tiny") => FakeResponse::json(200, &image(&"ab".repeat(32), "tiny")),
        ("POST", "/vms") => {
            let operation = operation("create-vm", "vm", "running");
            FakeResponse::json(202, &json!({ "operation": operation, "vm": vm("pending") }))
        }
        ("GET", target) if target.starts_with("/operations/") => {
            let status = if number < 4 { "running" } else { ending };
            FakeResponse::json(200, &operation("create-vm", "vm", status))
        }
        ("GET", _) => FakeResponse::json(200, &vm("running")),
        _ => not_found(),
    })
}

#[test]
fn creating_a_vm_resolves_the_image_and_waits_for_the_operation() {
    let authority = FakeAuthority::new();
    let member = creating(&authority, "done");
    let line = "vm create web1 --image tiny --memory 1GiB --disk 2GiB --label a=b --label c=d";
    let (text, outcome) = run(&authority, &[&member], line);
    assert_eq!(outcome, Ok(()));
    assert!(text.starts_with("web1 is running on h1 ("), "{text}");
    assert_eq!(
        request_lines(&member),
        [
            "GET /images/tiny".to_owned(),
            "POST /vms".to_owned(),
            format!("GET /operations/{OPERATION}?wait_ms=2000"),
            format!("GET /operations/{OPERATION}?wait_ms=2000"),
            format!("GET /operations/{OPERATION}?wait_ms=2000"),
            format!("GET /vms/{VM}"),
        ]
    );
    let body = member.requests()[1].json();
    assert_eq!(
        body,
        json!({
            "name": "web1", "start": "start",
            "spec": {
                "cpus": 1, "memory": 1_u64 << 30, "image": "ab".repeat(32), "disk": 2_u64 << 30,
                "labels": { "a": "b", "c": "d" }, "root": { "cache": "auto" },
            },
        })
    );
}

#[test]
fn a_failed_operation_fails_the_command_and_json_still_has_the_operation() {
    let authority = FakeAuthority::new();
    let member = creating(&authority, "failed");
    let (text, outcome) = run(&authority, &[&member], "vm create web1 --image tiny -o json");
    let value: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(value["status"], "failed");
    insta::assert_snapshot!(outcome.unwrap_err().render(str::to_owned).unwrap(), @r"
    error: create-vm web1 failed: no host has the label zone=x
    hint: run `novacron vm explain web1` for placement details
    ");
}

#[test]
fn detach_prints_only_the_operation_id() {
    let authority = FakeAuthority::new();
    let member = creating(&authority, "done");
    let (text, outcome) = run(&authority, &[&member], "vm create web1 --image tiny --detach");
    assert_eq!((text, outcome), (format!("{OPERATION}\n"), Ok(())));
    assert_eq!(request_lines(&member).len(), 2);
}

#[test]
fn vm_is_found_by_id_prefix() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, request| match &request.target[7..] {
        "/vms?limit=1000" => FakeResponse::json(200, &json!({ "items": [vm("running")] })),
        target if target.ends_with(VM) => FakeResponse::json(200, &vm("running")),
        _ => not_found(),
    });
    let (text, outcome) = run(&authority, &[&member], "vm show 0192ab -o yaml");
    assert_eq!(outcome, Ok(()));
    assert!(text.contains("\nname: web1\n") && text.contains(&format!("\nid: {VM}\n")), "{text}");
    // `vm show` also queries the guest agent of a running VM.
    let (get, guest) = (format!("GET /vms/{VM}"), format!("GET /vms/{VM}/guest"));
    assert_eq!(request_lines(&member), ["GET /vms/0192ab", "GET /vms?limit=1000", &get, &guest]);
}

#[test]
fn unknown_name_does_not_list_all_vms() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| not_found());
    let (_, outcome) = run(&authority, &[&member], "vm show typo");
    assert_eq!(outcome.unwrap_err().to_string(), "vm `typo` not found");
    assert_eq!(request_lines(&member), ["GET /vms/typo"]);
}

#[test]
fn edit_rejects_the_spec_file_of_another_vm() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| FakeResponse::json(200, &vm("running")));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("db1.toml");
    fs::write(&file, "name = 'db1'\nimage = 'tiny'\n").unwrap();
    let line = format!("vm edit web1 -f {}", file.display());
    let (_, outcome) = run(&authority, &[&member], &line);
    assert_eq!(outcome.unwrap_err().to_string(), "the file describes VM db1, not web1");
    assert_eq!(request_lines(&member), ["GET /vms/web1"]);
}

/// The test reruns itself in a child process. There, a fake `EDITOR` simulates Ctrl-C by sending
/// SIGINT to the test.
#[test]
fn ctrl_c_in_editor_is_ignored_and_temp_file_is_removed() {
    // The fake editor sends SIGINT to the test process, then waits until all of that process's
    // threads sleep again, which shows that the signal was handled.
    const EDITOR: &str =
        "kill -INT $PPID; while grep -q '^State:.[RD]' /proc/$PPID/task/*/status; do :; done; cat";
    const DRAFTS: &str = "NOVACRON_TEST_DRAFTS";
    let name = "ctrl_c_in_editor_is_ignored_and_temp_file_is_removed";
    if std::env::var_os(DRAFTS).is_none() {
        let drafts = tempfile::tempdir().unwrap();
        let ended = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", &format!("commands::tests::flows::{name}")])
            .env(DRAFTS, "1")
            .env("TMPDIR", drafts.path())
            .env("EDITOR", EDITOR)
            .env_remove("VISUAL")
            .output()
            .unwrap();
        assert!(ended.status.success(), "{}", String::from_utf8_lossy(&ended.stdout));
        let output = String::from_utf8_lossy(&ended.stdout).into_owned();
        assert!(output.contains("1 passed"), "{output}");
        let left: Vec<_> = fs::read_dir(drafts.path()).unwrap().collect();
        assert!(left.is_empty(), "{left:?}");
        return;
    }
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| FakeResponse::json(200, &vm("running")));
    let (text, outcome) = run(&authority, &[&member], "vm edit web1");
    assert_eq!((text.as_str(), outcome), ("web1 is unchanged\n", Ok(())));
}

#[test]
fn clone_sends_the_new_name_and_waits() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, request| match request.method.as_str() {
        "POST" => {
            let operation = operation("clone-vm", "vm", "done");
            FakeResponse::json(202, &json!({ "operation": operation, "vm": vm("placed") }))
        }
        _ => FakeResponse::json(200, &vm("stopped")),
    });
    let (text, outcome) = run(&authority, &[&member], "vm clone web1 web2 --stopped");
    assert_eq!(outcome, Ok(()));
    assert!(text.starts_with("web1 is stopped on h1 ("), "{text}");
    assert_eq!(request_lines(&member)[1], format!("POST /vms/{VM}/clone"));
    let body = member.requests()[1].json();
    assert_eq!(body, json!({ "name": "web2", "start": "leave-stopped" }));
}

#[test]
fn disk_detach_removes_only_the_named_disk() {
    let authority = FakeAuthority::new();
    let disk = |name: &str| json!({ "name": name, "size": 1_u64 << 30 });
    let disks = [disk("data"), disk("logs")];
    let vm = move || {
        let mut vm = vm("running");
        vm["spec"]["disks"] = json!(disks);
        vm
    };
    let member = authority.member(move |_, request| match request.method.as_str() {
        "PUT" if request.target.ends_with("dry_run=true") => {
            let change = json!({ "field": "disks/0", "from": "x", "to": null, "effect": "live" });
            FakeResponse::json(200, &json!({ "changes": [change] }))
        }
        "PUT" => {
            let operation = operation("edit-vm", "vm", "done");
            FakeResponse::json(202, &json!({ "operation": operation, "vm": vm() }))
        }
        _ => FakeResponse::json(200, &vm()),
    });
    let (_, outcome) = run(&authority, &[&member], "vm disk detach web1 missing");
    assert_eq!(outcome.unwrap_err().to_string(), "web1 has no disk `missing`");
    let (text, outcome) = run(&authority, &[&member], "vm disk detach web1 data");
    assert_eq!(outcome, Ok(()));
    assert!(text.starts_with("web1 is running on h1 ("), "{text}");
    let put = member.requests().into_iter().rfind(|request| request.method == "PUT").unwrap();
    assert_eq!(put.json()["disks"], json!([disk("logs")]));
    let (text, _) = run(&authority, &[&member], "vm disk list web1");
    insta::assert_snapshot!(text, @r"
    NAME   SIZE  BUS     TARGET  POOL  IOPS  BYTES/S
    root      -  virtio  -       -        -        -
    data  1 GiB  virtio  -       -        -        -
    logs  1 GiB  virtio  -       -        -        -
    ");
}

#[test]
fn an_edit_is_sent_again_when_only_the_state_of_its_vm_has_changed() {
    let authority = FakeAuthority::new();
    let member = authority.member(|nth, request| match request.method.as_str() {
        "PUT" if nth < 4 => {
            FakeResponse::problem(&Problem::new(ProblemCode::PreconditionFailed, "it has changed"))
        }
        "PUT" => FakeResponse::json(200, &json!({ "changes": [] })),
        _ => FakeResponse::json(200, &vm("failed")),
    });
    assert_eq!(run(&authority, &[&member], "vm resize web1 --cpus 2").1, Ok(()));
    assert_eq!(request_lines(&member).iter().filter(|line| line.starts_with("PUT")).count(), 2);
}

#[test]
fn volume_is_resolved_by_name_and_deleted_by_id() {
    let authority = FakeAuthority::new();
    let volume = with_meta(json!({
        "id": OPERATION, "name": "web1-data", "host": { "id": HOST, "name": "h2" },
        "spec": { "size": 1_u64 << 30, "host": "h2" },
    }));
    let member = authority.member(move |_, _| FakeResponse::json(200, &volume));
    let (text, outcome) = run(&authority, &[&member], "volume delete web1-data");
    assert_eq!(outcome, Ok(()));
    assert_eq!(text, "volume web1-data of 1 GiB on host h2 is deleted\n");
    assert!(
        request_lines(&member)
            .ends_with(&["DELETE /volumes", "GET /trash"].map(|it| format!("{it}/{OPERATION}")))
    );
}

#[test]
fn vm_delete_reports_deletion() {
    let authority = FakeAuthority::new();
    let member = authority.member(|number, request| match request.method.as_str() {
        "DELETE" => {
            let operation = operation("delete-vm", "vm", "done");
            FakeResponse::json(202, &json!({ "operation": operation, "vm": vm("deleting") }))
        }
        _ if number == 0 => FakeResponse::json(200, &vm("running")),
        _ => not_found(),
    });
    let (text, outcome) = run(&authority, &[&member], "vm delete web1");
    assert_eq!(outcome, Ok(()));
    assert!(text.starts_with("web1 is deleted ("), "{text}");
}

#[test]
fn raw_console_output_is_not_sanitized() {
    let authority = FakeAuthority::new();
    let member = authority.member(|number, _| match number {
        0 => FakeResponse::json(200, &vm("running")),
        _ => FakeResponse::Complete {
            status: 200,
            headers: Vec::new(),
            body: b"\x1b[1mok\r\n".into(),
        },
    });
    let (text, outcome) = run(&authority, &[&member], "vm console web1 --tail 4KiB --raw");
    assert_eq!((text.as_str(), outcome), ("\x1b[1mok\r\n", Ok(())));
    assert_eq!(request_lines(&member)[1], format!("GET /vms/{VM}/console?tail_bytes=4096"));
}

fn event(index: u64, ordinal: u32) -> Value {
    json!({
        "index": index, "ordinal": ordinal, "at": "2026-11-21T08:39:01.000Z", "kind": "vm.created",
        "object": { "kind": "vm", "id": VM }, "actor": "user ann", "message": format!("web{ordinal}"),
    })
}

#[test]
fn event_list_is_trimmed_to_the_limit() {
    let authority = FakeAuthority::new();
    let page = json!({ "items": [event(8, 1), event(8, 2)], "resume_after": 8, "more": false });
    let member = authority.member(move |_, _| FakeResponse::json(200, &page));
    let (text, outcome) = run(&authority, &[&member], "event list --limit 1");
    assert_eq!((text.lines().count(), text.contains("web2"), outcome), (2, true, Ok(())));
}

#[test]
fn a_listing_of_events_reads_every_page_after_an_index() {
    let authority = FakeAuthority::new();
    let member = authority.member(move |number, _| {
        let page = json!({ "items": [event(8 + number as u64, 1)], "resume_after": 8 + number,
                           "more": number == 0 });
        FakeResponse::json(200, &page)
    });
    let (text, outcome) = run(&authority, &[&member], "event list --audit --after 7");
    assert_eq!(outcome, Ok(()));
    insta::assert_snapshot!(text, @r"
    INDEX  AGE  EVENT       BY        MESSAGE
        8   1m  vm.created  user ann  web1
        9   1m  vm.created  user ann  web1
    ");
    assert_eq!(
        request_lines(&member),
        ["GET /events?after=7&limit=1000&audit=true", "GET /events?after=8&limit=1000&audit=true"]
    );
}

#[test]
fn a_token_is_printed_alone() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, _| {
        let token = with_meta(json!({
            "id": VM, "role": "host", "created_at": "2026-11-21T08:40:00.000Z", "owner": null,
            "expires_at": "2026-11-21T09:40:00.000Z", "uses_left": 3, "valid": true,
        }));
        FakeResponse::json(201, &json!({ "token": token, "text": "novacron1.abc" }))
    });
    let (text, outcome) = run(&authority, &[&member], "token create --role host --ttl 2h --uses 3");
    assert_eq!((text.as_str(), outcome), ("novacron1.abc\n", Ok(())));
    let body = member.requests()[0].json();
    assert_eq!(body, json!({ "role": "host", "ttl_ms": 7_200_000, "uses": 3 }));
}

#[test]
fn rejoin_token_names_the_host() {
    let authority = FakeAuthority::new();
    let host = with_meta(json!({
        "id": HOST, "name": "h7", "connectivity": "disconnected",
        "connectivity_since": "2026-11-01T08:40:00.000Z", "spec": { "cordon": null }, "agent_version": null,
        "hypervisor": null, "capacity": null,
        "allocated": { "cpus": 0, "memory": 0, "disk": 0 },
        "free": { "cpus": 0, "memory": 0, "disk": 0 }, "labels": {}, "vms": 3,
        "created_at": "2026-10-01T08:40:00.000Z", "etag": 7,
    }));
    let member = authority.member(move |_, request| match request.method.as_str() {
        "GET" => FakeResponse::json(200, &host),
        _ => {
            let token = with_meta(json!({
                "id": VM, "role": "host", "created_at": "2026-11-21T08:40:00.000Z",
                "owner": null, "expires_at": "2026-11-21T09:40:00.000Z", "uses_left": 1,
                "host": HOST, "valid": true,
            }));
            FakeResponse::json(201, &json!({ "token": token, "text": "novacron1.abc" }))
        }
    });
    let (text, outcome) = run(&authority, &[&member], "token create --role host --host h7");
    assert_eq!((text.as_str(), outcome), ("novacron1.abc\n", Ok(())));
    let requests = member.requests();
    assert_eq!(requests.last().unwrap().json()["host"], HOST);
}

#[test]
fn member_add_prints_join_instructions() {
    let authority = FakeAuthority::new();
    let old = with_meta(json!({
        "id": 2, "name": "m2", "role": "voter", "leader": false,
        "cluster_address": "10.0.0.2:7410", "api_address": "10.0.0.2:7411",
        "created_at": "2026-10-01T08:40:00.000Z", "unreachable_since": "2026-11-21T06:40:00.000Z",
    }));
    let member = authority.member(move |_, request| match &request.target[7..] {
        "/members/m2" => FakeResponse::json(200, &old),
        "/tokens" => {
            let token = with_meta(json!({
                "id": VM, "role": "member", "created_at": "2026-11-21T08:40:00.000Z",
                "owner": null, "expires_at": "2026-11-21T09:40:00.000Z", "uses_left": 1,
                "replaces": 2, "valid": true,
            }));
            FakeResponse::json(201, &json!({ "token": token, "text": "novacron1.abc" }))
        }
        _ => FakeResponse::json(200, &json!({ "items": [old] })),
    });
    let (text, outcome) = run(&authority, &[&member], "member add --replace m2");
    assert_eq!(outcome, Ok(()));
    insta::assert_snapshot!(text, @r"
    Set the new machine's addresses in /etc/novacron/controlplane.toml, then run as root:

      runuser -u novacron -- novacron-controlplane join novacron1.abc
      systemctl start novacron-controlplane

    The token can be used once within 1h. The member joins as a learner. Once it has caught up, it replaces m2, which is removed permanently.
    ");
    assert_eq!(member.requests().last().unwrap().json()["replaces"], 2);
    let (text, _) = run(&authority, &[&member], "member list");
    insta::assert_snapshot!(text, @r"
    ID  NAME  ROLE   LAST SEEN  LEADER  API            CLUSTER ADDRESS  AGE
     2  m2    voter  2h ago     -       10.0.0.2:7411  10.0.0.2:7410    51d

    m2 is unreachable. Restart the member, or replace it with `novacron member add --replace m2`.
    1 voter(s) tolerate 0 failure(s); add 2 more to tolerate 1: `novacron member add`.
    ");
}

/// Starts a fake API server that verifies and stores image blobs. It drops the connection on upload
/// number `fails_at` and on every later upload.
fn storing(
    authority: &FakeAuthority,
    known: BTreeSet<Digest>,
    fails_at: Option<usize>,
) -> (FakeMember, std::sync::Arc<Mutex<BTreeSet<Digest>>>) {
    let blobs = std::sync::Arc::new(Mutex::new(known));
    let store = blobs.clone();
    let uploads = Mutex::new(0);
    let member = authority.member(move |_, request| {
        let target = &request.target[7..];
        match (request.method.as_str(), target) {
            ("POST", "/blobs/missing") => {
                let asked: Vec<Digest> =
                    serde_json::from_value(request.json()["digests"].clone()).unwrap();
                let blobs = store.lock().unwrap();
                let missing: Vec<_> =
                    asked.iter().filter(|digest| !blobs.contains(digest)).collect();
                FakeResponse::json(200, &json!({ "missing": missing }))
            }
            ("PUT", target) => {
                let mut uploads = uploads.lock().unwrap();
                *uploads += 1;
                if fails_at.is_some_and(|at| *uploads >= at) {
                    return FakeResponse::HangUp;
                }
                let content = zstd::decode_all(&request.body[..]).unwrap();
                let digest: Digest = target.strip_prefix("/blobs/").unwrap().parse().unwrap();
                assert_eq!(Digest::of(&content), digest);
                assert_eq!(request.header("content-type"), Some("application/zstd"));
                assert!(store.lock().unwrap().insert(digest), "duplicate upload");
                FakeResponse::json(201, &json!({ "digest": digest, "size": content.len() }))
            }
            ("POST", "/images") => {
                let body = request.json();
                let manifest: Digest =
                    serde_json::from_value(body["spec"]["manifest"].clone()).unwrap();
                assert!(
                    store.lock().unwrap().contains(&manifest),
                    "image created before its manifest was uploaded"
                );
                let operation = operation("import-image", "image", "done");
                let image = image(&manifest.to_string(), "tiny");
                FakeResponse::json(202, &json!({ "operation": operation, "image": image }))
            }
            _ => not_found(),
        }
    });
    (member, blobs)
}

/// Writes a disk image of three 1 MiB chunks, two of them identical, followed by a partial chunk.
fn disk(dir: &std::path::Path) -> (String, Vec<u8>) {
    let mut content = vec![7; 2 << 20];
    content.extend((0..(1 << 20) + 77).map(|at: u32| (at % 251) as u8));
    // Both identical chunks get the MBR signature, which identifies a raw disk.
    for chunk in [0, 1 << 20] {
        content[chunk + 510..][..2].copy_from_slice(&[0x55, 0xaa]);
    }
    let path = dir.join("disk.img");
    fs::write(&path, &content).unwrap();
    (path.to_str().unwrap().to_owned(), content)
}

#[test]
fn import_uploads_each_distinct_blob_once() {
    let authority = FakeAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (path, content) = disk(dir.path());
    let (member, blobs) = storing(&authority, BTreeSet::new(), None);
    let (text, outcome) = run(&authority, &[&member], &format!("image import tiny --disk {path}"));
    assert_eq!(outcome, Ok(()));
    assert!(text.starts_with("imported image tiny, 3.0 MiB ("), "{text}");
    assert_eq!(blobs.lock().unwrap().len(), 4, "three different chunks and the manifest");
    let last = member.requests().pop().unwrap().json();
    let manifest: Digest = serde_json::from_value(last["spec"]["manifest"].clone()).unwrap();
    let put = member
        .requests()
        .into_iter()
        .find(|request| request.target == format!("/api/v1/blobs/{manifest}"));
    let manifest =
        ImageManifest::from_blob(&zstd::decode_all(&put.unwrap().body[..]).unwrap()).unwrap();
    assert_eq!(manifest.files[0].file.digest, Digest::of(&content));
}

#[test]
fn repeated_import_uploads_only_missing_blobs() {
    let authority = FakeAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (path, content) = disk(dir.path());
    let line = format!("image import tiny --disk {path}");
    // Give the fake API server the disk's first chunk. It panics if that chunk is uploaded again.
    let there = BTreeSet::from([Digest::of(&content[..1 << 20])]);
    let (member, blobs) = storing(&authority, there, None);
    assert_eq!(run(&authority, &[&member], &line).1, Ok(()));
    assert_eq!(blobs.lock().unwrap().len(), 4);
    assert_eq!(run(&authority, &[&member], &line).1, Ok(()));
    let puts = member.requests().iter().filter(|request| request.method == "PUT").count();
    assert_eq!(puts, 3, "two chunks and the manifest, all in the first import");
}

#[test]
fn import_fails_over_to_the_next_member() {
    let authority = FakeAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = disk(dir.path());
    let (failing, _) = storing(&authority, BTreeSet::new(), Some(2));
    let (member, blobs) = storing(&authority, BTreeSet::new(), None);
    let line = format!("image import tiny --disk {path}");
    assert_eq!(run(&authority, &[&failing, &member], &line).1, Ok(()));
    assert_eq!(blobs.lock().unwrap().len(), 4);
}

#[test]
fn importing_the_same_image_is_idempotent() {
    let authority = FakeAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = disk(dir.path());
    let line = format!("image import tiny --disk {path}");
    let (first, _) = storing(&authority, BTreeSet::new(), None);
    run(&authority, &[&first], &line).1.unwrap();
    let manifest = first.requests().pop().unwrap().json()["spec"]["manifest"].clone();
    let id = manifest.as_str().unwrap().to_owned();
    let member = authority.member(move |number, _| match number {
        0 => FakeResponse::json(200, &image(&id, "tiny")),
        _ => FakeResponse::json(200, &json!({ "items": [] })),
    });
    let (text, outcome) = run(&authority, &[&member], &line);
    assert_eq!((text.as_str(), outcome), ("image tiny is already imported\n", Ok(())));
}

#[test]
fn name_conflict_is_reported_before_uploading() {
    let authority = FakeAuthority::new();
    let dir = tempfile::tempdir().unwrap();
    let (path, _) = disk(dir.path());
    let member = authority.member(|_, _| FakeResponse::json(200, &image(&"cd".repeat(32), "tiny")));
    let line = format!("image import tiny --disk {path}");
    let failure = run(&authority, &[&member], &line).1.unwrap_err();
    assert_eq!(failure.to_string(), "image tiny already exists with different content");
    assert_eq!(request_lines(&member), ["GET /images/tiny"]);
}

#[test]
fn doctor_continues_after_an_unreachable_endpoint() {
    let authority = FakeAuthority::new();
    let member = authority.member(|_, request| {
        let target = &request.target[7..];
        let list = |items: Value| FakeResponse::json(200, &json!({ "items": items }));
        match target.split('?').next().unwrap_or_default() {
            "/cluster" => FakeResponse::json(
                200,
                &json!({
                    "id": VM, "name": "lab", "created_at": "2026-11-21T08:40:00.000Z",
                    "leader": { "id": 1, "name": "m1" }, "term": 1,
                    "member": { "id": 1, "name": "m1" }, "committed": 1, "applied": 1,
                    "counts": { "members": 1, "voters": 1, "hosts": 0, "hosts_connected": 0,
                                "vms": 0, "vms_running": 0, "images": 0, "operations_open": 0 },
                    "version": env!("CARGO_PKG_VERSION"),
                }),
            ),
            "/cluster/doctor" => {
                let finding =
                    json!({ "check": "hosts", "grade": "warn", "text": "no host has joined" });
                FakeResponse::json(200, &json!({ "findings": [finding] }))
            }
            "/auth/whoami" => {
                let at = "2026-11-21T08:40:00.000Z";
                let user = with_meta(json!({ "id": VM, "created_at": at, "spec": {} }));
                FakeResponse::json(200, &json!({ "user": user, "groups": [], "scope": {} }))
            }
            _ => list(json!([])),
        }
    });
    let gone =
        FakeMember { endpoint: FakeAuthority::closed_endpoint(), requests: Default::default() };
    let (text, outcome) = run(&authority, &[&gone, &member], "doctor");
    let text = text.replace(&gone.endpoint.to_string(), "[gone]");
    let grades: Vec<&str> = text.lines().filter_map(|line| line.split("  ").next()).collect();
    assert!(text.contains("fail  endpoint     [gone]: connection refused"), "{text}");
    assert!(text.contains("ok    leader       leader is m1"), "{text}");
    assert!(text.contains("warn  hosts        no host has joined"), "{text}");
    assert!(grades.contains(&"ok") && outcome.unwrap_err().exit_code() == 1);
    let (json, _) = run(&authority, &[&member], "doctor -o json");
    let value: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(value[0]["check"], "context");
    assert_eq!(value[0]["grade"], "ok");
}
