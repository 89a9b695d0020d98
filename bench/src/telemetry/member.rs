//! Replays a trace into real members, over one QUIC session per host.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_daemon::Clock;
use novacron_hde::telemetry::BatchEncoder;
use novacron_protocol::UtcTime;
use novacron_protocol::metrics::QueryResult;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::telemetry::{MISSING, owners};
use novacron_transport::telemetry::PushChannel;
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, KeyRequest, Session,
};
use tokio::runtime::Runtime;

use super::cost::{self, StorageCost};
use super::trace::{CPU_METRIC, Replay, ReplayHost, STEP_MS, UsageTrace};
use crate::consensus::quic::Dialer;
use crate::fleet::ClusterBench;
use crate::fleet::cluster::{Cluster, ClusterOptions, host_name};
use crate::harness::usage::{self, BackgroundLoad, Memory};
use crate::scale::{self, VMS_PER_HOST, host_id};

/// IPv4 and UDP headers of one packet.
const HEADER_BYTES: u64 = 28;
/// Pause after each step of a paced replay.
const PACE: Duration = Duration::from_millis(10);
/// Exceeds the interval at which members fetch the rows that a relay dropped.
const REPAIR_WAIT: Duration = Duration::from_secs(40);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const CERTIFICATE_TTL: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Copy)]
pub(super) struct ReplayOptions {
    pub(super) members: usize,
    pub(super) is_paced: bool,
    pub(super) as_counters: bool,
}

/// A host's connection to a member, and the encoded rows to send on it.
struct HostSender {
    session: Session,
    frames: Vec<Vec<u8>>,
    /// Held because dropping the endpoint closes the session.
    _endpoint: Endpoint,
}

/// Stores the trace in a new cluster and reads every value back. CPU time and disk space are
/// totals of all members; memory is that of the largest.
pub(super) fn measure(
    bench: &ClusterBench,
    name: &str,
    trace: &UsageTrace,
    options: ReplayOptions,
) -> Result<(Replay, StorageCost)> {
    let runtime = Runtime::new().context("start a runtime for clients")?;
    let size = ClusterOptions { members: Some(options.members), ..ClusterOptions::default() };
    let cluster = Cluster::start_with(bench, name, size)?;
    let hosts = u32::try_from(trace.vm_count())?.div_ceil(VMS_PER_HOST);
    let dialer = Dialer::new(&cluster.sites[0].data, host_id(1))?;
    let leader = cluster.sites[cluster.leader()?].quic;
    let placement = runtime.block_on(scale::fill(&dialer, leader, cluster.image, hosts))?;
    drop(dialer);
    cluster.wait_caught_up()?;
    let replay = trace.replay(&placement, Clock::start().timestamp(), options.as_counters)?;
    let senders =
        replay.hosts.iter().map(|host| runtime.block_on(connect(&cluster, &replay, host)));
    let senders = senders.collect::<Result<Vec<_>>>()?;

    let pids = cluster.pids();
    let disk_bytes = || -> Result<u64> {
        cluster.sites.iter().map(|site| cost::file_bytes(&site.data.join("telemetry"))).sum()
    };
    let (background, cpu_before) = (BackgroundLoad::begin(&pids)?, cost::cpu_seconds(&pids)?);
    runtime.block_on(push(&senders, replay.steps, options.is_paced))?;
    let background_percent = background.percent(&pids)?;
    let stats = senders.iter().map(|sender| sender.session.stats());
    let wire_bytes = stats.map(|it| it.sent_bytes + it.sent_packets * HEADER_BYTES).sum();
    let idle_seconds =
        if options.members > 1 { cost::settle(&pids, REPAIR_WAIT, disk_bytes)? } else { 0.0 };
    (0..options.members).try_for_each(|at| cluster.api.compact_metrics(at))?;
    let cpu_seconds = cost::cpu_seconds(&pids)? - cpu_before - idle_seconds;

    let top = format!("metric={CPU_METRIC}&function=mean&top=10&since_ms={}", replay.range_ms());
    let top_means = || -> Result<Vec<f64>> {
        let result = query(&cluster, &replay, &top)?;
        Ok(result.series.into_iter().flat_map(|series| series.values).flatten().collect())
    };
    let largest = |read: fn(u32) -> Result<u64>| {
        pids.iter().try_fold(0, |max, pid| read(*pid).map(|bytes| bytes.max(max)))
    };
    let cost = StorageCost {
        cpu_seconds,
        disk_bytes: disk_bytes()?,
        wal_bytes: None,
        wire_bytes,
        query: cost::time_top_query(&replay, top_means)?,
        peak_rss_bytes: largest(usage::peak_rss_bytes)?,
        final_rss_bytes: largest(|pid| Ok(Memory::of(pid)?.rss_bytes))?,
        background_percent,
    };
    replay.hosts.iter().try_for_each(|host| read_back(&cluster, &replay, host))?;
    Ok((replay, cost))
}

/// Encodes the host's rows, and connects to the member to which its agent would send them.
async fn connect(cluster: &Cluster, replay: &Replay, host: &ReplayHost) -> Result<HostSender> {
    let (mut encoder, mut frames) = (BatchEncoder::default(), Vec::new());
    for step in 0..replay.steps {
        frames.push(encoder.encode(&replay.row(host, step)?)?);
    }
    let members = cluster.api.member_ids()?;
    let owner = owners(host.source(), &members)[0];
    let at = members.iter().position(|id| *id == owner).context("the owner is not a member")?;
    let authority = ClusterAuthority::load(&cluster.sites[0].data)?;
    let request = KeyRequest::generate()?;
    let certificate = authority.sign_host(request.csr(), host_id(host.number), CERTIFICATE_TTL)?;
    let identity =
        IdentityStore::new(request.into_identity(&certificate, authority.certificate())?);
    let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let endpoint = Endpoint::bind(listen, identity, EndpointOptions::default())?;
    let session = endpoint.connect(cluster.sites[at].quic, None).await.context("dial a member")?;
    // Discard the member's messages to the agent, so that they do not fill the session's queues.
    let incoming = session.clone();
    tokio::spawn(async move { while incoming.recv().await.is_ok() {} });
    Ok(HostSender { session, frames, _endpoint: endpoint })
}

/// Sends all rows in time order, and waits until the members have stored them.
async fn push(senders: &[HostSender], steps: usize, is_paced: bool) -> Result<()> {
    let mut channels = Vec::new();
    for sender in senders {
        channels.push(open(&sender.session).await?);
    }
    for step in 0..steps {
        for (sender, channel) in senders.iter().zip(&mut channels) {
            channel.send(&sender.frames[step]).await.context("send a row")?;
        }
        if is_paced {
            tokio::time::sleep(PACE).await;
        }
    }
    for channel in channels {
        channel.finish().await.context("wait for the member to store the rows")?;
    }
    Ok(())
}

/// Opens a channel, with retries: a new member refuses rows until it has synchronized its history.
async fn open(session: &Session) -> Result<PushChannel> {
    let began = Instant::now();
    loop {
        match PushChannel::open(session, TrafficClass::Telemetry).await {
            Ok((channel, ..)) => return Ok(channel),
            Err(error) => ensure!(began.elapsed() < READY_TIMEOUT, "cannot send rows: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

fn query(cluster: &Cluster, replay: &Replay, parameters: &str) -> Result<QueryResult> {
    let result = cluster.api.query_metrics(&format!("{parameters}&end={}", UtcTime(replay.end)))?;
    ensure!(!result.partial && !result.approximate, "the result of {parameters} is not exact");
    Ok(result)
}

/// Checks that the API returns each of the host's values and gaps exactly.
fn read_back(cluster: &Cluster, replay: &Replay, host: &ReplayHost) -> Result<()> {
    let (name, since_ms) = (host_name(host.number), replay.range_ms() - STEP_MS);
    // Unlike the last value, the sum of a step also reveals a sample that was stored twice.
    let range = format!("match=host%3D{name}&function=sum&since_ms={since_ms}&step_ms={STEP_MS}");
    for metric in &replay.metrics {
        let result = query(cluster, replay, &format!("metric={}&{range}", metric.name))?;
        for (key, values) in host.series.iter().filter(|(key, _)| key.metric == *metric) {
            let vm = key.vm.context("a trace has only VM series")?.to_string();
            let stored = result.series.iter().find(|it| it.labels.get("vm_id") == Some(&vm));
            let expected = values.iter().map(|&value| (value != MISSING).then_some(value as f64));
            ensure!(
                stored.is_some_and(|series| series.values.iter().copied().eq(expected)),
                "{} of VM {vm} differs from the trace",
                metric.name
            );
        }
    }
    Ok(())
}
