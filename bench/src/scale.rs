//! `scale`: measures a control plane that manages 5,000 hosts and 50,000 VMs.
//!
//! The benchmark registers the hosts and VMs by sending ordinary commands to the leader over QUIC.
//! No agents are connected; the `fleet` benchmark measures the load that agents cause. VM list
//! queries and Raft snapshots are measured under 1,000 writes per second. Finally, the benchmark
//! times the restart of one member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, NewToken, NewVm, Redemption, StartPolicy, VmCommand,
};
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::vm::{ObservedVm, VmSpec, VmState};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, Digest, Generation, HostId, ImageId, Labels, OperationId, Timestamp, TokenId,
    VcpuCount, VmId,
};
use novacron_tests::lab::binaries::Binaries;
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::consensus::https::{AdminContext, Https};
use crate::consensus::quic::{Dialer, Quic};
use crate::fleet::ClusterBench;
use crate::fleet::cluster::Cluster;
use crate::harness::machine;
use crate::harness::progress;
use crate::harness::samples::Samples;

pub(crate) const VMS_PER_HOST: u32 = 10;
/// Number of concurrent clients that register the benchmark's hosts and VMs.
const FILLERS: usize = 128;
const WRITERS: u32 = 20;
const WRITES_PER_SECOND: u32 = 1_000;
/// VM list queries to measure, including one with no matches.
const LISTS: [(&str, &str); 5] = [
    ("host", "?host=h17"),
    ("label", "?label=app=a77"),
    ("name", "?name_prefix=vm-4999"),
    ("state", "?state=failed"),
    ("all", "?limit=100"),
];
/// Environment variable that raises the heartbeat timeout. The benchmark's hosts have no agents and
/// would otherwise be marked as disconnected.
pub(crate) const LONG_DISCONNECT_TIMEOUT: (&str, &str) =
    ("NOVACRON_AGENTS__DISCONNECT_AFTER_MS", "3600000");

#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArguments {
    /// Set the number of hosts to register, each with ten VMs
    #[arg(long, default_value_t = 5_000)]
    hosts: u32,
    /// Set how long writes and VM list queries are measured, in seconds
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Write results to this file [default: bench/scale.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

pub(crate) fn run(arguments: ScaleArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = arguments.out.unwrap_or_else(|| binaries.target.join("bench/scale.jsonl"));
    let variables =
        vec![(LONG_DISCONNECT_TIMEOUT.0.to_owned(), LONG_DISCONNECT_TIMEOUT.1.to_owned())];
    let mut bench = ClusterBench::begin(binaries, variables)?;
    let result = measure(&mut bench, arguments.hosts, Duration::from_secs(arguments.seconds));
    println!("\n{}\n{}", machine::description(), bench.table());
    bench.write(&out)?;
    println!("results (JSON Lines): {}", out.display());
    result
}

fn measure(bench: &mut ClusterBench, hosts: u32, lasting: Duration) -> Result<()> {
    let runtime = Runtime::new().context("start a runtime for clients")?;
    let mut cluster = Cluster::start(bench, "scale", 0)?;
    let leader = cluster.leader()?;
    let site = &cluster.sites[leader];
    let (quic, api, data) = (site.quic, site.api, cluster.sites[0].data.clone());
    let dialer = Dialer::new(&data, host_id(1))?;
    let began = Instant::now();
    runtime.block_on(fill(&dialer, quic, cluster.image, hosts))?;
    cluster.wait_caught_up()?;
    let case = json!({ "name": "scale", "hosts": hosts, "vms": hosts * VMS_PER_HOST });
    progress(&format!("scale: filled in {:.0} s", began.elapsed().as_secs_f64()));

    let admin = Arc::new(AdminContext::read(&data, api)?);
    let before = SnapshotPauses::read(&runtime, &admin, api)?;
    let under_writes = read_under_writes(&dialer, quic, &admin, api, lasting);
    let (writes, lists) = runtime.block_on(under_writes)?;
    let pauses = SnapshotPauses::read(&runtime, &admin, api)?;
    let memory = cluster.members.iter().map(|member| Ok(member.memory()?.rss_bytes));
    let memory = memory.collect::<Result<Vec<u64>>>()?.into_iter().max().unwrap_or(0);
    let mut section = bench.section("novacron", case.clone());
    section.add_with_goal("member_rss_max", memory as f64 / f64::from(1 << 20), "MiB", 400.0);
    section.add("writes_per_second", writes.len() as f64 / lasting.as_secs_f64(), "1/s");
    section.add_latency("write", &writes, None);
    for ((name, _), samples) in LISTS.iter().zip(&lists) {
        section.add_latency(&format!("list_by_{name}"), samples, Some(10.0));
    }
    section.add("snapshots", pauses.all - before.all, "snapshots");
    let long = (pauses.all - pauses.short) - (before.all - before.short);
    section.add_with_goal("snapshots_that_paused_over_10ms", long, "snapshots", 0.0);

    let restarted = restart(&mut cluster, (leader + 1) % 3)?;
    let mut section = bench.section("novacron", case);
    section.add_with_goal("restart_to_serving", restarted.as_secs_f64(), "s", 5.0);
    Ok(())
}

/// Restarts a member and returns the time until it has applied all committed entries.
fn restart(cluster: &mut Cluster, at: usize) -> Result<Duration> {
    cluster.wait_caught_up()?;
    cluster.members[at].kill()?;
    let began = Instant::now();
    cluster.members[at].restart()?;
    cluster.wait_caught_up()?;
    Ok(began.elapsed())
}

/// Fills the cluster state with `hosts` fake hosts, each marked as connected and running ten VMs.
/// Returns the VMs by host number.
pub(crate) async fn fill(
    dialer: &Dialer,
    leader: SocketAddr,
    image: ImageId,
    hosts: u32,
) -> Result<BTreeMap<u32, Vec<VmId>>> {
    let mut clients = Vec::new();
    for number in 0..FILLERS {
        clients.push(dialer.client(leader, number).await?);
    }
    let token = NewToken::unnamed(
        TokenId::from_uuid(Uuid::from_u128(1)),
        TokenSpec {
            role: JoinRole::Host,
            secret: SECRET,
            expires_at: Timestamp(u64::MAX),
            uses: hosts,
            replaces: None,
            host: None,
        },
    );
    apply(&clients[0], Command::create(token.clone())).await?;
    let mut fillers = JoinSet::new();
    for (first, client) in (1..).zip(clients) {
        let token = token.id;
        fillers.spawn(async move {
            let mut placed = Vec::new();
            for number in (first..=hosts).step_by(FILLERS) {
                placed.push((number, fill_host(&client, token, image, number).await?));
            }
            anyhow::Ok(placed)
        });
    }
    let mut placement = BTreeMap::new();
    while let Some(filled) = fillers.join_next().await {
        placement.extend(filled.context("a filler panicked")??);
    }
    Ok(placement)
}

async fn fill_host(
    client: &Quic,
    token: TokenId,
    image: ImageId,
    number: u32,
) -> Result<Vec<VmId>> {
    let (host, name) = (host_id(number), format!("h{number}"));
    let join = Redemption {
        token,
        secret: SECRET,
        role: JoinRole::Host,
        key: Digest::of(name.as_bytes()),
        name: name.parse()?,
        host,
        member: None,
    };
    apply(client, Command::Cluster(ClusterCommand::Redeem(join))).await?;
    let inventory = HostInventory {
        name: name.parse()?,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        hypervisor: "QEMU 7.2.0 via libvirt 9.0.0 (kvm)".to_owned(),
        capacity: HostCapacity {
            cpus: VcpuCount(256),
            memory: ByteCount::tib(1),
            disk: ByteCount::tib(16),
        },
        labels: Labels::from_pairs([format!("host={name}").as_str()])?,
        address: None,
        volumes: Vec::new(),
        pools: Default::default(),
        networks: None,
        cpu: Default::default(),
        platform: None,
    };
    apply(client, Command::Host(HostCommand::SetInventory { host, inventory })).await?;
    let hosts = vec![(host, Connectivity::Connected)];
    apply(client, Command::Host(HostCommand::SetConnectivity { hosts })).await?;
    let mut vms = Vec::new();
    for nth in 1..=VMS_PER_HOST {
        let vm = VmId::from_uuid(Uuid::now_v7());
        let app = (number * VMS_PER_HOST + nth) % 500;
        let spec = VmSpec {
            labels: Labels::from_pairs([format!("app=a{app}").as_str(), "tier=web"])?,
            // This benchmark assigns the VM to a host itself, but the cluster's scheduler may do so
            // first. Require the host's label, so that both choose the same host.
            host_labels: Labels::from_pairs([format!("host={name}").as_str()])?,
            ..VmSpec::new(VcpuCount(2), ByteCount::gib(2), image)
        };
        let new = NewVm {
            id: vm,
            name: format!("vm-{number}-{nth}").parse()?,
            spec: Box::new(spec),
            start: StartPolicy::Start,
            operation: OperationId::from_uuid(Uuid::now_v7()),
        };
        apply(client, Command::Vm(VmCommand::Create(new))).await?;
        // Assign the VM to the host. Ignore a rejection, because the cluster's scheduler may have
        // assigned the VM already.
        let _ = client.propose(Command::Vm(VmCommand::Place { vm, host })).await?;
        let revision = Generation(nth.into());
        let seen = ObservedVm::new(vm, revision, VmState::Running);
        apply(
            client,
            Command::Host(HostCommand::Observe { host, generation: revision, vms: vec![seen] }),
        )
        .await?;
        vms.push(vm);
    }
    Ok(vms)
}

async fn apply(client: &Quic, command: Command) -> Result<()> {
    client.propose(command).await?.map(drop).context("a command was refused")
}

/// Runs the VM list queries in [`LISTS`] under write load. Returns the latencies of the writes and
/// of each query.
async fn read_under_writes(
    dialer: &Dialer,
    leader: SocketAddr,
    admin: &AdminContext,
    api: SocketAddr,
    lasting: Duration,
) -> Result<(Samples, Vec<Samples>)> {
    let until = Instant::now() + lasting;
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        let client = dialer.client(leader, number as usize).await?;
        writers.spawn(write_until(client, until));
    }
    let mut reader = Https::connect(admin, api).await?;
    let mut lists = vec![Vec::new(); LISTS.len()];
    while Instant::now() < until {
        for ((_, query), latencies) in LISTS.iter().zip(&mut lists) {
            let began = Instant::now();
            reader.get(&format!("/api/v1/vms{query}")).await?;
            latencies.push(began.elapsed());
            // Pause between VM list queries, so that they add no significant load.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
    let mut writes = Vec::new();
    while let Some(written) = writers.join_next().await {
        writes.extend(written.context("a writer panicked")??);
    }
    Ok((writes.into_iter().collect(), lists.into_iter().map(Samples::from_iter).collect()))
}

/// Sends `WRITES_PER_SECOND / WRITERS` writes per second until `until`. Returns their latencies,
/// measured from each write's scheduled time.
async fn write_until(client: Quic, until: Instant) -> Result<Vec<Duration>> {
    let mut pace = tokio::time::interval(Duration::from_secs(1) * WRITERS / WRITES_PER_SECOND);
    let value = "x".repeat(256);
    let mut latencies = Vec::new();
    while Instant::now() < until {
        let due = pace.tick().await;
        client.write(&value).await?;
        latencies.push(due.elapsed());
    }
    Ok(latencies)
}

/// Counts the state machine pauses caused by taking Raft snapshots.
#[derive(Debug, Clone, Copy)]
struct SnapshotPauses {
    all: f64,
    /// Number of Raft snapshots that paused the state machine for at most 10 ms.
    short: f64,
}

impl SnapshotPauses {
    fn read(runtime: &Runtime, admin: &AdminContext, api: SocketAddr) -> Result<Self> {
        let text = runtime.block_on(async {
            let mut client = Https::connect(admin, api).await?;
            client.get("/metrics").await?;
            anyhow::Ok(client.text())
        })?;
        let value = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            let value = line.and_then(|rest| rest.trim().parse().ok());
            value.with_context(|| format!("no {name} in /metrics"))
        };
        let name = "novacron_raft_snapshot_pause_seconds";
        let pauses = Self {
            all: value(&format!("{name}_count"))?,
            short: value(&format!("{name}_bucket{{le=\"0.01\"}}"))?,
        };
        ensure!(pauses.short <= pauses.all, "histogram bucket exceeds the total count");
        Ok(pauses)
    }
}

pub(crate) fn host_id(number: u32) -> HostId {
    let first = 0x0190_0000_0000_7000_8000_0000_0000_0000;
    HostId::from_uuid(Uuid::from_u128(first + u128::from(number)))
}

const SECRET: Digest = Digest([5; 32]);
