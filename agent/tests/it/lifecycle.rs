//! Host and VM lifecycle tests, observed from the leader's side.

use std::cell::Cell;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Instant;

use novacron_agent::config::Config;
use novacron_agent::control::join::{HostJoinError, JoinMode, join};
use novacron_protocol::host::HypervisorHealth;
use novacron_protocol::vm::{TargetState, VmState};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::{Bitrate, ClusterId, Generation, VcpuCount};
use novacron_transport::{CloseReason, Identity};
use uuid::Uuid;

use crate::agent::{Running, config, desired_vm, enrol};
use crate::member::{Agent, HOST, Member};

/// Returns the URI of an empty libvirt test hypervisor.
fn libvirt(dir: &std::path::Path) -> String {
    let file = dir.join("node.xml");
    std::fs::write(&file, "<node/>").unwrap();
    format!("test://{}", file.display())
}

/// Test fixture: a fake control-plane member, and the configuration and directory of a host that
/// joined it.
struct Site {
    member: Member,
    config: Config,
    _dir: tempfile::TempDir,
}

/// Joins a host to a fake control plane, starts the host's agent and accepts the agent's session.
async fn connect() -> (Site, Running, Agent) {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), "sim://");
    enrol(&config, &member).await;
    let running = Running::start(config.clone());
    let agent = member.accept(1).await;
    (Site { member, config, _dir: dir }, running, agent)
}

#[tokio::test]
async fn rejoin_keeps_host_identity_and_renews_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), "sim://");
    let joined = enrol(&config, &member).await;
    let serial = || Identity::load(&config.data_dir).unwrap().serial();
    let first = serial();

    let token = member.token();
    let (other, ()) =
        tokio::join!(join(&config, &token, JoinMode::Rejoin), member.accept_join(HOST + 1));
    assert!(matches!(other, Err(HostJoinError::OtherHost { .. })), "{other:?}");
    assert_eq!(serial(), first, "the identity is unchanged");

    let (back, ()) =
        tokio::join!(join(&config, &token, JoinMode::Rejoin), member.accept_join(HOST));
    assert_eq!(back.unwrap(), joined);
    assert_ne!(serial(), first);

    let elsewhere = JoinToken { cluster: ClusterId::from_uuid(Uuid::nil()), ..member.token() };
    let elsewhere = join(&config, &elsewhere, JoinMode::Rejoin).await;
    assert!(matches!(elsewhere, Err(HostJoinError::OtherCluster)), "{elsewhere:?}");

    let _running = Running::start(config);
    member.accept(1).await;
}

#[tokio::test]
async fn bandwidth_cap_is_announced_to_members() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let mut config = config(dir.path(), "sim://");
    config.link_caps = Some("8Mbit/s; 1GB/day".parse().unwrap());
    enrol(&config, &member).await;
    let running = Running::start(config.clone());
    let agent = member.accept(1).await;
    let rate_limit = |message| match message {
        FromAgent::RateMax(rate) => Some(rate),
        _ => None,
    };
    assert_eq!(agent.receive(rate_limit).await, Some(Bitrate::mbit(8)));
    running.stop();
}

#[tokio::test]
async fn a_host_joins_and_tells_its_leader_about_itself() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), "sim://?cpus=3&memory=8GiB");
    let joined = enrol(&config, &member).await;
    assert_eq!(joined.name.as_str(), "h1");
    let again = join(&config, &member.token(), JoinMode::First).await;
    assert!(matches!(again, Err(HostJoinError::Already { .. })), "{again:?}");

    let running = Running::start(config);
    let agent = member.accept(1).await;
    let inventory = agent
        .receive(|message| match message {
            FromAgent::Inventory(inventory) => Some(inventory),
            _ => None,
        })
        .await;
    assert_eq!((inventory.name.as_str(), inventory.hypervisor.as_str()), ("h1", "simulated"));
    assert_eq!(inventory.capacity.cpus, VcpuCount(12));
    assert_eq!(inventory.address.unwrap().ip().to_string(), "127.0.0.1");
    assert_eq!(inventory.labels.value("rack"), Some("r1"));
    let heartbeat = agent
        .receive(|message| match message {
            FromAgent::Heartbeat(heartbeat) => Some(heartbeat),
            _ => None,
        })
        .await;
    assert_eq!(heartbeat.hypervisor, HypervisorHealth::Ready);
    running.stop();
}

#[tokio::test]
async fn vm_follows_desired_state_on_libvirt() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), &libvirt(dir.path()));
    enrol(&config, &member).await;
    let running = Running::start(config);
    let agent = member.accept(1).await;

    let mut vm = desired_vm(1);
    agent.desire(1, &[vm.clone()]).await;
    agent.report(1, |vm| vm.state == VmState::Running).await;
    // libvirt's test driver reports no usage of domains, and missing values must not become zeros.
    agent.batch(|_| true).await;
    let batch = agent.batch(|_| true).await;
    assert!(batch.layout().iter().all(|key| key.vm.is_none()));
    assert!(batch.layout().iter().any(|key| key.metric.name == "novacron_agent_spool_bytes"));

    for (generation, target, state) in [
        (2, TargetState::Stopped, VmState::Stopped),
        (3, TargetState::Running, VmState::Running),
        (4, TargetState::Absent, VmState::Absent),
    ] {
        vm.target = target;
        vm.revision = Generation(generation);
        agent.desire(generation, &[vm.clone()]).await;
        let report = agent.report(generation, |vm| vm.state == state).await;
        assert_eq!(report.vms[0].revision, vm.revision);
    }
    agent.desire(3, &[desired_vm(1)]).await;
    agent.desire(5, &[]).await;
    let generation = agent
        .receive(|message| match message {
            FromAgent::Report(report) if report.vms.is_empty() => Some(report.generation),
            _ => None,
        })
        .await;
    assert_eq!(generation, Generation(5), "a lower generation is refused");
    running.stop();
}

#[tokio::test]
async fn burst_of_changes_is_coalesced_into_few_reports() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let config = config(dir.path(), "sim://?cpus=1000&memory=1TiB");
    enrol(&config, &member).await;
    let running = Running::start(config);
    let agent = member.accept(1).await;
    let vms: Vec<_> = (0..100).map(desired_vm).collect();
    agent.desire(1, &vms).await;
    let (began, reports) = (Instant::now(), Cell::new(0));
    agent
        .receive(|message| match message {
            FromAgent::Report(report) => {
                reports.set(reports.get() + 1);
                let all = report.vms.iter().all(|vm| vm.state == VmState::Running);
                (all && report.vms.len() == vms.len()).then_some(())
            }
            _ => None,
        })
        .await;
    // The agent's rate limit depends on its number of VMs: with 100, it sends at most one status
    // report per 10 ms. Allow three extra reports for the start of the test, when it had fewer VMs.
    let most = began.elapsed().as_millis() / 10 + 3;
    assert!(reports.get() <= most, "{} reports, not {most}", reports.get());
    running.stop();
}

#[tokio::test]
async fn host_without_replicas_reports_empty_list() {
    let (_site, running, agent) = connect().await;
    let reported = agent
        .receive(|message| match message {
            FromAgent::Replicas(replicas) => Some(replicas),
            _ => None,
        })
        .await;
    assert_eq!(reported, []);
    running.stop();
}

#[tokio::test]
async fn agent_restart_touches_no_vm() {
    let (site, running, agent) = connect().await;
    let mut vm = desired_vm(1);
    agent.desire(1, &[vm.clone()]).await;
    agent.report(1, |vm| vm.state == VmState::Running).await;
    vm.restarts = 1;
    vm.revision = Generation(2);
    agent.desire(2, &[vm]).await;
    agent.report(2, |vm| vm.state == VmState::Running && vm.restarts == 1).await;
    running.stop();

    let domains = site.config.data_dir.join("simulated.bin");
    let untouched = std::fs::metadata(&domains).unwrap().modified().unwrap();
    let running = Running::start(site.config);
    let agent = site.member.accept(1).await;
    let report = agent.report(2, |_| true).await;
    assert_eq!((report.vms[0].state, report.vms[0].restarts), (VmState::Running, 1));
    agent.batch(|batch| batch.layout().iter().any(|key| key.vm == Some(desired_vm(1).id))).await;
    assert_eq!(std::fs::metadata(&domains).unwrap().modified().unwrap(), untouched);
    running.stop();
}

#[tokio::test]
async fn reconnected_leader_receives_full_state() {
    let (site, running, agent) = connect().await;
    agent.desire(1, &[desired_vm(1)]).await;
    agent.report(1, |vm| vm.state == VmState::Running).await;

    agent.session.close(CloseReason::ShuttingDown);
    let agent = site.member.accept(2).await;
    let report = agent.report(1, |_| true).await;
    assert_eq!(report.vms[0].state, VmState::Running);
    agent.receive(|message| matches!(message, FromAgent::Inventory(_)).then_some(())).await;
    running.stop();
}

#[tokio::test]
async fn a_console_is_read_from_its_end() {
    let (site, running, agent) = connect().await;
    let vm = desired_vm(1).id;
    let request = CallRequest::ConsoleTail { vm, bytes_max: 6 };
    let (none, _) = agent.session.call(TrafficClass::Console, &request).await.unwrap();
    assert!(matches!(none, CallResponse::Rejected(CallRejection::NotFound(_))), "{none:?}");
    let vm_dir = site.config.vms_dir().join(vm.to_string());
    std::fs::create_dir_all(&vm_dir).unwrap();
    std::fs::write(vm_dir.join("console.log"), "booting\nlogin:").unwrap();
    let (tail, _) = agent.session.call(TrafficClass::Console, &request).await.unwrap();
    assert_eq!(tail, CallResponse::Console(b"login:".to_vec()));
    let (refused, _) = agent
        .session
        .call(TrafficClass::Command, &CallRequest::RenewCertificate { csr: Vec::new() })
        .await
        .unwrap();
    assert!(matches!(refused, CallResponse::Rejected(_)), "{refused:?}");
    running.stop();
}

#[tokio::test]
async fn unreachable_hypervisor_is_reported_without_vm_states() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start();
    let uri = format!("qemu+unix:///system?socket={}/none", dir.path().display());
    let config = config(dir.path(), &uri);
    enrol(&config, &member).await;
    let running = Running::start(config);
    let agent = member.accept(1).await;
    agent.desire(1, &[desired_vm(1)]).await;
    agent
        .receive(|message| match message {
            FromAgent::Heartbeat(heartbeat) => (heartbeat.hypervisor
                == HypervisorHealth::Unreachable
                && heartbeat.generation == Generation(1))
            .then_some(()),
            FromAgent::Report(report) => panic!("report sent without a hypervisor: {report:?}"),
            _ => None,
        })
        .await;
    running.stop();
}

#[tokio::test]
async fn local_overrides_are_applied_and_reported() {
    let (site, running, agent) = connect().await;
    agent.desire(1, &[desired_vm(1)]).await;
    agent.report(1, |vm| vm.state == VmState::Running).await;

    let ask = |request: &'static str| {
        let socket = site.config.data_dir.join("local.sock");
        tokio::task::spawn_blocking(move || {
            let mut stream = UnixStream::connect(socket).unwrap();
            writeln!(stream, "{request}").unwrap();
            let mut response = String::new();
            BufReader::new(stream).read_line(&mut response).unwrap();
            response
        })
    };
    let refused = ask("drop everything").await.unwrap();
    assert!(refused.contains("invalid request"), "{refused}");
    let refused = ask(r#"{"start":{"vm":"vm9"}}"#).await.unwrap();
    assert!(refused.contains("no VM"), "{refused}");
    let reset = ask(r#"{"reset":{"vm":"vm1"}}"#).await.unwrap();
    assert!(reset.contains(r#""overridden":false"#), "{reset}");
    let refused = ask(r#"{"resume":{"vm":"vm1"}}"#).await.unwrap();
    assert!(refused.contains("vm1 is running"), "{refused}");
    ask(r#"{"pause":{"vm":"vm1"}}"#).await.unwrap();
    agent.report(1, |vm| vm.state == VmState::Paused).await;
    ask(r#"{"resume":{"vm":"vm1"}}"#).await.unwrap();
    agent.report(1, |vm| vm.state == VmState::Running).await;
    let accepted = ask(r#"{"stop":{"vm":"vm1","how":{"mode":"force"}}}"#).await.unwrap();
    assert!(accepted.contains(r#""overridden":true"#), "{accepted}");
    let report = agent.report(1, |vm| vm.state == VmState::Stopped).await;
    let (vm, order) = report.overrides[0];
    assert_eq!(
        (vm, order.target, order.revision),
        (desired_vm(1).id, TargetState::Stopped, Generation(1))
    );
    running.stop();
}
