//! Tests of the audit log's content, visibility, retention and exports.

use std::io::Read as _;
use std::net::{SocketAddr, TcpListener};

use novacron_api::identity::audit::AuditPage;
use novacron_controlplane::audit::{AuditMaintenance, forward_to_syslog};
use novacron_controlplane::peers::PeerSessions;
use novacron_controlplane_core::Command;
use novacron_controlplane_core::audit::{AuditEntry, AuditRetention};
use novacron_controlplane_core::command::AuditCommand;
use novacron_protocol::Millis;
use novacron_protocol::identity::audit::{AuditRecord, AuditResult, ChainLink};
use serde_json::json;

use crate::api::fixture::{TestMember, TestResponse, eventually};

fn search(member: &TestMember, token: &str, filter: &str) -> Vec<AuditRecord> {
    let request = member.request("GET", &format!("/audit?all_projects=true&{filter}"));
    let page = request.bearer(token).send(None).expect(200).json;
    serde_json::from_value::<AuditPage>(page).unwrap().items
}

/// Waits for the audit record of the request that got `response`.
fn record_of(member: &TestMember, response: &TestResponse) -> AuditRecord {
    let filter = format!("request={}", response.header("x-request-id").unwrap());
    eventually(|| search(member, &member.admin, &filter).pop())
}

fn append(member: &TestMember, count: usize) {
    let entry = AuditEntry::system(member.clock.timestamp(), "test", "two\nlines".to_owned());
    member.propose(Command::Audit(AuditCommand::Append(vec![entry; count])));
}

fn start_forwarding(member: &TestMember, server: SocketAddr) {
    let (archive, cluster) = (member.audit.clone(), member.cluster.clone());
    member.runtime.spawn(forward_to_syslog(archive, cluster, member.clock, server.into()));
}

/// Verifies JSON records that start at the beginning of the log, and returns the last position.
fn end_of<'a>(records: impl Iterator<Item = &'a str>) -> ChainLink {
    records.fold(ChainLink::default(), |link, json| {
        link.follow(&serde_json::from_str::<AuditRecord>(json).unwrap()).unwrap()
    })
}

#[test]
fn changes_failures_and_refusals_are_recorded_but_reads_are_not() {
    let member = TestMember::start();
    let body = member.vm_body("web", member.image("kernel"));
    let (olga, vera) = (member.user("olga", "operator"), member.user("vera", "viewer"));
    let post = |token: &str, path: &str| {
        member.request("POST", path).bearer(token).send(Some(body.clone()))
    };
    post(&olga, "/vms?dry_run=true").expect(200);
    member.request("GET", "/vms").bearer(&olga).send(None).expect(200);

    let created = post(&olga, "/vms").expect(202);
    let (record, id) = (record_of(&member, &created), created.json["vm"]["id"].as_str().unwrap());
    assert_eq!((record.actor.as_str(), record.result), ("user olga", AuditResult::Success));
    assert_eq!(record.address, Some(member.address.ip()));
    assert_eq!(record.action, "POST /api/v1/vms");
    assert_eq!(record.object, Some(format!("vm/{id}")));
    assert_eq!(search(&member, &member.admin, &format!("object={id}")), [record]);

    assert_eq!(record_of(&member, &post(&olga, "/vms").expect(409)).result, AuditResult::Failed);
    let forbidden = record_of(&member, &post(&vera, "/vms").expect(403));
    assert_eq!((forbidden.actor.as_str(), forbidden.result), ("user vera", AuditResult::Denied));
    let unknown = record_of(&member, &post("nonsense", "/vms").expect(401));
    assert_eq!(search(&member, &member.admin, "result=denied"), [unknown, forbidden]);
    assert_eq!(search(&member, &member.admin, "actor=olga").len(), 2);

    let invalid = member.post("/vms", json!({ "name": "db", "spec": { "cpus": "a password" } }));
    assert_eq!(record_of(&member, &invalid).detail, "invalid-request");
}

#[test]
fn a_project_auditor_sees_only_that_project() {
    let member = TestMember::start();
    member.project("other", json!({}));
    member.image_in("other", "foreign");
    let own = member.image("own");
    let token = member.project_user("ada", "default", "auditor");
    let images = search(&member, &token, "object=image");
    assert_eq!(
        Vec::from_iter(images.into_iter().filter_map(|it| it.object)),
        [format!("image/{own}")]
    );
    assert!(search(&member, &token, "object=user").is_empty());
    assert!(!search(&member, &member.admin, "object=user").is_empty());
    for path in ["/audit/export", "/audit/verify"] {
        member.request("GET", path).bearer(&token).send(None).expect(403);
    }
}

#[test]
fn archived_records_are_exported_until_they_expire() {
    let member = TestMember::start();
    let maintenance = |bytes| AuditMaintenance {
        archive: member.audit.clone(),
        cluster: member.cluster.clone(),
        peers: PeerSessions::default(),
        clock: member.clock,
        retention: AuditRetention { age: Millis(u64::MAX), bytes },
    };
    append(&member, 400);
    member.runtime.spawn(maintenance(u64::MAX).run(member.data.clone()));
    eventually(|| (member.state().audit().archived().sequence == 128).then_some(()));
    let head = member.state().audit().head();
    let export = member.get("/audit/export").expect(200);
    assert_eq!(end_of(String::from_utf8_lossy(&export.body).lines()), head);
    assert_eq!(record_of(&member, &export).result, AuditResult::Success);

    member.runtime.block_on(maintenance(0).expire(member.clock.timestamp())).unwrap();
    let verified = member.get("/audit/verify").expect(200).json;
    assert_eq!(verified["anchor"]["sequence"], 128);
    assert!(verified["problem"].is_null(), "{verified}");
    assert_eq!(search(&member, &member.admin, "before=130").len(), 1);
    assert_eq!(search(&member, &member.admin, "limit=1")[0].detail, "deleted records 1 to 128");
}

#[test]
fn syslog_forwarding_repeats_a_batch_that_the_server_did_not_read() {
    let member = TestMember::start();
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    server.set_nonblocking(true).unwrap();
    let accept = || eventually(|| server.accept().ok()).0;
    append(&member, 2);
    start_forwarding(&member, server.local_addr().unwrap());
    // Closing a socket with unread data resets the connection.
    accept().read_exact(&mut [0]).unwrap();
    let mut text = std::io::read_to_string(accept()).unwrap();
    append(&member, 1);
    accept().read_to_string(&mut text).unwrap();
    let records = text.lines().map(|line| line.split_once(" novacron - audit - ").unwrap().1);
    assert_eq!(end_of(records), member.state().audit().head());
}

mod integrations {
    use std::{fs, process};

    use super::*;

    struct Rsyslog(process::Child);

    impl Drop for Rsyslog {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    #[test]
    fn rsyslog_parses_forwarded_records() {
        let (member, dir) = (TestMember::start(), tempfile::tempdir().unwrap());
        let [config, port, log] = ["config", "port", "log"].map(|name| dir.path().join(name));
        let text = format!(
            r#"module(load="imtcp")
            input(type="imtcp" address="127.0.0.1" port="0" listenPortFileName={port:?})
            template(name="message" type="string" string="%msg%\n")
            authpriv.info action(type="omfile" file={log:?} template="message")
            "#
        );
        fs::write(&config, text).unwrap();
        let mut command = process::Command::new("rsyslogd");
        let _server = Rsyslog(command.args(["-n", "-iNONE", "-f"]).arg(config).spawn().unwrap());
        let port: u16 = eventually(|| fs::read_to_string(&port).ok()?.trim().parse().ok());
        append(&member, 3);
        start_forwarding(&member, SocketAddr::from(([127, 0, 0, 1], port)));
        eventually(|| (member.state().audit().forwarded() == 3).then_some(()));
        let text =
            eventually(|| fs::read_to_string(&log).ok().filter(|it| it.matches('\n').count() == 3));
        assert_eq!(end_of(text.lines()), member.state().audit().head());
    }
}
