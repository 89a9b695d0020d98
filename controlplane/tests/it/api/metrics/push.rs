//! Tests of what a member accepts from agents, over real QUIC sessions.

use std::time::Duration;

use novacron_controlplane::telemetry::Telemetry;
use novacron_hde::telemetry::BatchEncoder;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    BatchBuilder, Metric, MetricKind, SeriesKey, Tier, TimeSpan,
};
use novacron_protocol::{HostId, Timestamp, VmId};
use novacron_transport::telemetry::PushChannel;
use novacron_transport::{
    Endpoint, EndpointOptions, Identity, IdentityStore, IncomingPeer, KeyRequest, SessionError,
};
use serde_json::{Value, json};

use crate::api::fixture::TestMember;

/// Pushes one message as `host`, and waits until the member has handled it.
fn push(member: &TestMember, host: HostId, message: &[u8]) -> Result<(), SessionError> {
    let (key, authority) = (KeyRequest::generate().unwrap(), &member.authority);
    let certificate = authority.sign_host(key.csr(), host, Duration::from_secs(3600)).unwrap();
    let identity = key.into_identity(&certificate, authority.certificate()).unwrap();
    member.runtime.block_on(async {
        let [agent, server] = [identity, Identity::load(&member.data).unwrap()].map(|identity| {
            let (address, store) = ("127.0.0.1:0".parse().unwrap(), IdentityStore::new(identity));
            Endpoint::bind(address, store, EndpointOptions::default()).unwrap()
        });
        let (dialled, accepted) =
            tokio::join!(Box::pin(agent.connect(server.local_addr(), None)), server.accept());
        let Some(IncomingPeer::Session(accepted)) = accepted else { panic!("no session") };
        let dialled = dialled.unwrap();
        let serve = async {
            let call = accepted.accept_call().await.unwrap();
            member.telemetry.serve_push(&accepted, host, call).await.unwrap();
        };
        let send = async {
            let (mut channel, ..) = PushChannel::open(&dialled, TrafficClass::Telemetry).await?;
            channel.send(message).await?;
            channel.finish().await
        };
        tokio::join!(serve, send).1
    })
}

fn row(at: Timestamp, series: &[(&str, Option<VmId>)]) -> Vec<u8> {
    let mut row = BatchBuilder::default();
    for &(name, vm) in series {
        let metric = Metric::new(name, &[], MetricKind::Gauge, 0).unwrap();
        row.push(SeriesKey { metric, vm }, 1);
    }
    let span = TimeSpan { after: Timestamp(at.0 - 1000), through: at };
    BatchEncoder::default().encode(&row.finish(span).unwrap()).unwrap()
}

fn stored_samples(member: &TestMember, host: HostId) -> usize {
    let batches = member.telemetry.store.read(Peer::Host(host), Tier::Raw, TimeSpan::ALL, 100);
    batches.unwrap().iter().map(|batch| batch.values().len()).sum()
}

fn errors(member: &TestMember) -> Vec<(&'static str, u64)> {
    member.telemetry.errors().into_iter().filter(|(_, count)| *count > 0).collect()
}

#[test]
fn a_host_cannot_report_on_a_member_or_on_another_hosts_vm() {
    let member = TestMember::start();
    let (own, other) = (member.host("h1"), member.host("h2"));
    let vm = member.create_vm("web", member.image("kernel"));
    member.run_vm(vm, own, VmState::Running);
    let series = [("load", None), ("cpus", Some(vm)), ("novacron_member_disk_avail_bytes", None)];
    push(&member, own, &row(member.clock.timestamp(), &series[..2])).unwrap();
    push(&member, other, &row(member.clock.timestamp(), &series)).unwrap();
    assert_eq!([own, other].map(|host| stored_samples(&member, host)), [2, 1]);
    assert_eq!(errors(&member), [("foreign-series", 1)]);
}

#[test]
fn future_malformed_and_repeated_rows_are_not_stored() {
    let member = TestMember::start();
    let (host, now) = (member.host("h1"), member.clock.timestamp());
    push(&member, host, &row(Timestamp(now.0 + 86_400_000), &[("load", None)])).unwrap_err();
    for _ in 0..2 {
        push(&member, host, &row(now, &[("load", None)])).unwrap();
    }
    push(&member, host, b"not a batch").unwrap_err();
    assert_eq!(stored_samples(&member, host), 1);
    assert_eq!(errors(&member), [("clock", 1), ("malformed", 1)]);
}

/// Opens the member's history again, with `section` as its `[telemetry]` configuration.
fn reopen(member: &mut TestMember, section: &Value) {
    let config = serde_json::from_value(json!({
        "data_dir": member.data,
        "listen": "127.0.0.1:7410",
        "api_listen": member.address,
        "telemetry": section,
    }));
    member.telemetry.store.flush().unwrap();
    let (cluster, peers) = (member.cluster.clone(), member.telemetry.peers.clone());
    member.telemetry = Telemetry::open(&config.unwrap(), cluster, peers, member.clock);
    member.runtime.block_on(member.telemetry.catch_up());
}

/// Pushes one sample that is `age_s` old.
fn push_aged(member: &TestMember, host: HostId, age_s: u64) -> Result<(), SessionError> {
    let at = Timestamp(member.clock.timestamp().0 - age_s * 1000);
    push(member, host, &row(at, &[("load", None)]))
}

#[test]
fn below_the_disk_reserve_history_is_deleted_and_samples_are_refused() {
    let mut member = TestMember::start();
    let host = member.host("h1");
    push_aged(&member, host, 10).unwrap();
    reopen(&mut member, &json!({ "reserve_mib": u32::MAX }));
    assert_eq!(stored_samples(&member, host), 1);
    assert!(member.telemetry.maintain().unwrap());
    let refusal = push_aged(&member, host, 0).unwrap_err().to_string();
    assert!(refusal.contains("disk is full"), "{refusal}");
    assert_eq!(member.telemetry.store.stats().disk_bytes, 0);
    assert!(member.telemetry.readers().is_empty());
}

#[test]
fn a_host_above_its_rate_is_delayed_and_loses_nothing() {
    let mut member = TestMember::start();
    let host = member.host("h1");
    // A row with a new layout costs 33 samples, or two seconds. The burst allows one second.
    reopen(&mut member, &json!({ "samples_per_second": 16 }));
    let started = member.clock.now();
    for age_s in [10, 0] {
        push_aged(&member, host, age_s).unwrap();
    }
    assert!(member.clock.now() >= started + Duration::from_secs(1));
    assert_eq!(stored_samples(&member, host), 2);
}

#[test]
fn a_member_that_cannot_open_its_history_refuses_samples_and_is_no_reader() {
    let mut member = TestMember::start();
    let file = member.data.join("file");
    std::fs::write(&file, "not a directory").unwrap();
    reopen(&mut member, &json!({ "directory": file }));
    let refusal = push_aged(&member, member.host("h1"), 0).unwrap_err().to_string();
    assert!(refusal.contains("could not be opened"), "{refusal}");
    assert!(member.telemetry.readers().is_empty());
}

#[test]
fn a_restart_with_the_clock_years_ahead_expires_nothing() {
    let mut member = TestMember::start();
    let (host, age_s) = (member.host("h1"), 1000 * 86_400);
    push_aged(&member, host, age_s).unwrap();
    let stopped_ms = member.clock.timestamp().0 - age_s * 1000;
    for (saved, samples) in [(stopped_ms.to_string(), 1), (String::new(), 0)] {
        std::fs::write(member.data.join("telemetry/retention-clock"), saved).unwrap();
        reopen(&mut member, &json!({ "reserve_mib": 0 }));
        while member.telemetry.maintain().unwrap() {}
        assert_eq!(stored_samples(&member, host), samples);
    }
}
