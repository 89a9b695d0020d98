//! A host with a valid certificate sends every message, with the ids of another site.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use novacron_api::vm::VmView;
use novacron_protocol::backup::catalog::BackupOutcome;
use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::schedule::{RunKey, RunReport, ScheduleRun};
use novacron_protocol::site::register::VoterId;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus};
use novacron_protocol::vm::{LocalOverride, StopMode, TargetState, VmState};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, HostReport, ToAgent};
use novacron_protocol::wire::authority::{HOST_AUTHORITY, Recipient};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::TelemetryRequest;
use novacron_protocol::{Generation, ImageId, ObjectId, Timestamp};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use novacron_transport::{Endpoint, EndpointOptions, Identity, IdentityStore, Session};
use serde_json::Value;

use crate::namespace::in_member_namespace;

const LIMIT: Duration = Duration::from_secs(120);
/// The protocol's golden files, which have a sample of every message.
const CALLS: &str = include_str!("../../../../protocol/tests/it/snapshots/it__golden__call.snap");
const MESSAGES: &str =
    include_str!("../../../../protocol/tests/it/snapshots/it__golden__agent.snap");

/// The position of h3, the only host of the site `edge`.
const ROGUE: usize = 2;

#[test]
fn host_gets_and_changes_nothing_of_another_site() -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let plan =
            Plan { name: "rogue".to_owned(), members: 1, hosts: 3, driver: Driver::Simulated };
        let mut lab = Lab::lay_out_for_test(plan)?;
        lab.assign_sites()?;
        lab.start()?;
        let fleet = lab.fleet();
        fleet.import_disk("secret", &lab.guest)?;
        fleet.import_linux("own", &lab.guest)?;
        fleet.cli.run_line("vm create victim --image secret --memory 64MiB --site central")?;
        fleet.cli.run_line("vm create till --image own --memory 64MiB --site edge")?;
        claim_labels(&mut lab)?;
        // This ends once the host has accepted its latest desired set. An outdated one excuses any report.
        fleet.cli.run_line("vm stop till --force")?;
        lab.hosts[ROGUE].agent.kill()?;

        let snapshot = || {
            let list = |kind| fleet.cli.json::<Value>(&[kind, "list"]);
            let vm = fleet.vm("victim")?;
            anyhow::Ok((vm.meta.etag, vm.state, list("backup")?, list("operation")?))
        };
        let (before, mut refused) = (snapshot()?, BTreeSet::new());
        in_member_namespace(&mut lab, |lab| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(Box::pin(trespass(lab, &mut refused)))
        })?;
        wait::for_true("the audit records", LIMIT, || {
            let log = fleet.cli.run_line("audit list -A --limit 1000")?;
            let is_audited = |message: &&str| {
                log.lines().any(|it| {
                    it.contains("denied") && it.split_whitespace().any(|word| word == *message)
                })
            };
            let missing = Vec::from_iter(refused.iter().copied().filter(|it| !is_audited(it)));
            ensure!(missing.is_empty(), "no record of {missing:?} in\n{log}");
            Ok(true)
        })?;
        ensure!(snapshot()? == before, "the state was {before:?}, and is {:?}", snapshot()?);
        lab.take_down()
    })
}

/// Puts another site and a new label into the configuration of the host.
fn claim_labels(lab: &mut Lab) -> Result<()> {
    let (fleet, config) = (lab.fleet(), lab.dir().join("h3/agent.toml"));
    let text = std::fs::read_to_string(&config)?
        .replace(r#"site = "edge""#, r#"site = "central", disk = "ceph""#);
    std::fs::write(config, text)?;
    lab.hosts[ROGUE].configure("")?;
    wait::for_true("doctor to name the label", LIMIT, || {
        Ok(fleet.cli.run_line("doctor")?.contains("no effect: disk=ceph"))
    })?;
    ensure!(fleet.host("h3")?.meta.labels.to_string() == "rack=r3,site=edge");
    fleet.cli.run_line("host label h3 --reported --remove rack")?;
    let labels = fleet.host("h3")?.meta.labels;
    ensure!(
        (labels.value("disk"), labels.value("site")) == (Some("ceph"), Some("edge")),
        "{labels}"
    );
    Ok(())
}

/// Sends the messages, and adds the names of those that the member must have audited to `refused`.
async fn trespass(lab: &Lab, refused: &mut BTreeSet<&'static str>) -> Result<()> {
    let fleet = lab.fleet();
    let (victim, own) = (fleet.vm("victim")?, fleet.vm("till")?);
    let identity = IdentityStore::new(Identity::load(lab.hosts[ROGUE].data())?);
    let endpoint = Endpoint::bind("0.0.0.0:0".parse()?, identity, EndpointOptions::default())?;
    let subnet = lab.network.subnet;
    let member = Box::pin(endpoint.connect((subnet.member_address(1), 7410).into(), None)).await?;
    let h1 = Some(Peer::Host(fleet.host("h1")?.meta.id));
    let other_host = Box::pin(endpoint.connect((subnet.host_address(1), 7412).into(), h1)).await?;

    let own_blob = CallRequest::Blob { digest: image_of(&own)?.0 };
    ensure!(matches!(call(&member, &own_blob).await?, CallResponse::Blob { .. }));
    let mut sent = BTreeSet::new();
    for bytes in samples(CALLS, "request/") {
        let mut request: CallRequest = codec::decode(&bytes, FRAME_BYTES_MAX)?;
        let authority = request.authority();
        sent.insert(authority.message);
        if authority.recipient != Recipient::Hosts {
            let response = call(&other_host, &request).await?;
            ensure!(
                matches!(response, CallResponse::Rejected(CallRejection::Forbidden(_))),
                "{request:?}: {response:?}"
            );
        }
        if aim_at(&mut request, &victim)? {
            let response = call(&member, &request).await?;
            let is_ignored = matches!(request, CallRequest::ScheduleRuns(_));
            ensure!(
                is_ignored || matches!(response, CallResponse::Rejected(_)),
                "{request:?}: {response:?}"
            );
            refused.insert(authority.message);
        }
    }

    send_reports(&member, &victim).await?;
    refused.extend(["Report", "Replicas", "vote"]);
    for bytes in samples(MESSAGES, "from-agent/") {
        let message: FromAgent = codec::decode(&bytes, FRAME_BYTES_MAX)?;
        member.send(TrafficClass::Command, &message).await?;
        sent.insert(message.authority().message);
    }
    ensure!(
        HOST_AUTHORITY.iter().all(|row| sent.contains(row.message)),
        "only {sent:?} have samples"
    );
    // A member closes the session at a malformed message, after it has handled the earlier ones.
    member.send(TrafficClass::Command, &u8::MAX).await?;
    tokio::time::timeout(LIMIT, member.closed()).await?;
    Ok(())
}

/// Makes `request` name `victim` or its image. Returns `false` for a request that any host may make.
fn aim_at(request: &mut CallRequest, victim: &VmView) -> Result<bool> {
    let id = victim.meta.id;
    match request {
        CallRequest::RenewCertificate { .. }
        | CallRequest::ExistingVms { .. }
        | CallRequest::StorageKeys
        | CallRequest::Telemetry(TelemetryRequest::Push | TelemetryRequest::Spans(_)) => {
            return Ok(false);
        }
        CallRequest::Blob { digest } | CallRequest::DeltaBlob { digest, .. } => {
            *digest = image_of(victim)?.0;
        }
        CallRequest::SitePeers { image } => *image = image_of(victim)?,
        CallRequest::AutoConvergeAllowed { vm } | CallRequest::Evacuate { vm } => *vm = id,
        CallRequest::RecordBackup(report) => {
            report.request.origin.vm = id;
            report.outcome = BackupOutcome::Failed { reason: "forged".to_owned() };
        }
        CallRequest::ScheduleRuns(reports) => {
            let run =
                ScheduleRun::pending(RunKey { due: Timestamp(1), vm: Some(id), manual: false });
            reports.push(RunReport { schedule: ObjectId::from_uuid(id.as_uuid()), run });
        }
        _ => {}
    }
    Ok(true)
}

/// Reports on `victim` and asks for a vote on its host, as an agent with the latest desired set.
async fn send_reports(member: &Session, victim: &VmView) -> Result<()> {
    let sample = |name| {
        let bytes = samples(MESSAGES, name).next().context("no sample")?;
        anyhow::Ok(codec::decode::<FromAgent>(&bytes, FRAME_BYTES_MAX)?)
    };
    member.send(TrafficClass::Lease, &sample("from-agent/heartbeat")?).await?;
    let generation = loop {
        let (_, bytes) = tokio::time::timeout(LIMIT, member.recv()).await??;
        if let ToAgent::Desired(signed) = codec::decode(&bytes, FRAME_BYTES_MAX)? {
            break signed.decode()?.generation;
        }
    };
    let FromAgent::Propose(mut proposal) = sample("from-agent/propose")? else {
        bail!("not a proposal")
    };
    let (vm, host) = (victim.meta.id, victim.host.as_ref().context("no host")?.id);
    let record = &mut proposal.record;
    record.host = host;
    record.voters.truncate(1);
    record.voters[0].id = VoterId::Host(host);
    record.vms.clear();
    proposal.value = None;
    ensure!(proposal.is_valid());
    let (target, stop_mode) = (TargetState::Stopped, StopMode::Force);
    let report = HostReport {
        generation,
        vms: vec![ObservedVm::new(vm, Generation(1), VmState::Failed)],
        overrides: vec![(vm, LocalOverride { target, stop_mode, revision: Generation(1) })],
        site: Default::default(),
    };
    let replica = ObservedReplica { vm, status: ReplicaStatus::Receiver(Some(Timestamp(1))) };
    for message in [
        FromAgent::Report(report),
        FromAgent::Replicas(vec![replica]),
        FromAgent::Propose(proposal),
    ] {
        member.send(TrafficClass::Command, &message).await?;
    }
    Ok(())
}

fn image_of(vm: &VmView) -> Result<ImageId> {
    vm.spec.image.context("the VM has no image")
}

async fn call(session: &Session, request: &CallRequest) -> Result<CallResponse> {
    Ok(Box::pin(session.call(TrafficClass::Command, request)).await?.0)
}

/// Returns the encoded samples of a golden file whose names begin with `prefix`.
fn samples<'a>(golden: &'a str, prefix: &'a str) -> impl Iterator<Item = Vec<u8>> + 'a {
    let lines = golden.lines().filter(move |line| line.starts_with(prefix));
    lines.filter_map(|line| line.split_once(": ")).map(|(_, hex)| {
        (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
            .collect()
    })
}
