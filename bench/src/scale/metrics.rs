//! The metrics of a simulated agent: 80 series of the host and 18 of each VM, as a real agent
//! sends them if everything has one disk and one NIC.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_daemon::Clock;
use novacron_hde::telemetry::BatchEncoder;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Layout, Metric, MetricKind, SeriesKey, owners};
use novacron_protocol::{HostId, Timestamp, VmId};
use novacron_transport::Links;
use novacron_transport::telemetry::PushChannel;
use tokio::sync::watch;
use tokio::time::sleep;

/// Like real agents, all hosts take their samples at the same multiples of this interval.
const INTERVAL_MS: u64 = 10_000;
const HOST_SERIES: usize = 80;
const VM_SERIES: usize = 18;
const GIB: i64 = 1 << 30;
/// The metrics that forecasts and alerts read: name, decimals, level and noise. The level of a
/// counter is its increase per interval. Made-up counters stand for the other metrics.
const NAMED: [(&str, u8, i64, u64); 9] = [
    ("host_cpus", 0, 32, 1),
    ("host_memory_size_bytes", 0, 128 * GIB, 1),
    ("host_memory_used_bytes", 0, 64 * GIB, 1 << 24),
    ("vm_cpus", 0, 2, 1),
    ("vm_cpu_seconds_total", 3, 2_000, 1_000),
    ("vm_cpu_steal_seconds_total", 3, 10, 10),
    ("vm_memory_size_bytes", 0, 8 * GIB, 1),
    ("vm_memory_used_bytes", 0, 4 * GIB, 1 << 20),
    ("vm_memory_rss_bytes", 0, 5 * GIB, 1 << 20),
];

struct MetricModel {
    metric: Arc<Metric>,
    is_per_vm: bool,
    level: i64,
    noise: u64,
}

/// All metrics, in the order of a layout.
static MODELS: LazyLock<Vec<MetricModel>> = LazyLock::new(|| {
    let model = |(name, decimals, level, noise): (&str, u8, i64, u64)| {
        let kind = if name.ends_with("_total") { MetricKind::Counter } else { MetricKind::Gauge };
        let metric = Metric::new(&format!("novacron_{name}"), &[], kind, decimals);
        let is_per_vm = name.starts_with("vm");
        MetricModel { metric: metric.expect("the metric is valid"), is_per_vm, level, noise }
    };
    let mut models = Vec::from(NAMED.map(model));
    for (subject, count) in [("host", HOST_SERIES), ("vm", VM_SERIES)] {
        for number in NAMED.iter().filter(|it| it.0.starts_with(subject)).count()..count {
            // Errors, operations and bytes.
            let level: u32 = [0, 100, 20_000][number % 3];
            let name = format!("{subject}_other{number}_total");
            models.push(model((&name, 0, level.into(), (level + 1).into())));
        }
    }
    models.sort_by(|a, b| a.metric.cmp(&b.metric));
    models
});

/// Sends a row per interval to the host's first owner, and counts the samples in `sent`. There is
/// no spool, so rows are lost while that member is unreachable.
pub(super) async fn push(
    host: HostId,
    links: &Links,
    mut vms: watch::Receiver<Vec<VmId>>,
    sent: &AtomicU64,
) {
    loop {
        sleep(Duration::from_secs(3)).await;
        let _ = send_rows(host, links, &mut vms, sent).await;
    }
}

async fn send_rows(
    host: HostId,
    links: &Links,
    assigned: &mut watch::Receiver<Vec<VmId>>,
    sent: &AtomicU64,
) -> Result<()> {
    let owner = owners(Peer::Host(host), &links.members())[0];
    let session = links.session(owner).context("the owner is not connected")?;
    let (mut channel, ..) = PushChannel::open(&session, TrafficClass::Telemetry).await?;
    let (clock, mut encoder) = (Clock::start(), BatchEncoder::default());
    let (mut layout, mut models) = (Layout::default(), Vec::new());
    let mut random = host.as_uuid().as_u64_pair().1;
    assigned.mark_changed();
    loop {
        let now = clock.timestamp().0;
        let step = now / INTERVAL_MS + 1;
        tokio::select! {
            () = sleep(Duration::from_millis(step * INTERVAL_MS - now)) => {}
            error = channel.closed() => return Err(error.into()),
        }
        if assigned.has_changed()? {
            (layout, models) = series(&assigned.borrow_and_update());
        }
        let values = models.iter().map(|model: &&MetricModel| {
            // Knuth's linear congruential generator for MMIX.
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let steps = if model.metric.kind == MetricKind::Counter { step } else { 1 };
            model.level * steps.cast_signed() + ((random >> 32) % model.noise).cast_signed()
        });
        let [after, at] = [step - 1, step].map(|step| Timestamp(step * INTERVAL_MS));
        let row = Batch::new(Arc::clone(&layout), after, vec![at], values.collect())?;
        channel.send(&encoder.encode(&row)?).await?;
        sent.fetch_add(layout.len() as u64, Ordering::Relaxed);
    }
}

/// Returns the series of a host with `vms`, and the model of each.
fn series(vms: &[VmId]) -> (Layout, Vec<&'static MetricModel>) {
    let vms: Vec<_> = vms.iter().copied().map(Some).collect();
    let all = MODELS.iter().flat_map(|model| {
        let subjects = if model.is_per_vm { vms.as_slice() } else { &[None] };
        subjects.iter().map(move |&vm| (SeriesKey { metric: Arc::clone(&model.metric), vm }, model))
    });
    let (keys, models): (Vec<_>, _) = all.unzip();
    (keys.into(), models)
}
