//! In-memory store of the last hour of host and VM metrics.
//!
//! Metrics are not replicated through Raft, so a member's store is empty after a restart. Each
//! host's agent also keeps its own samples in a ring buffer.
//!
//! A host's newest samples are kept uncompressed; older ones are compressed ([`block`]). 100 hosts
//! with 10 VMs each, sampled every 10 s, need less than 12 MiB.

mod block;
mod series;
mod sweep;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::wire::telemetry::{HostMetrics, SampleBatch};
use novacron_protocol::{HostId, Millis, Timestamp};

use crate::clock::Clock;
use series::HostSeries;

pub use sweep::sweep;

/// How long host and VM metric samples are kept.
pub const RETENTION: Millis = Millis(3_600_000);
/// Memory limit for all stored metric samples, enough for 10,000 VMs sampled every 10 s. Once the
/// limit is reached, storing a host's new samples deletes the oldest samples of the same host.
const BYTES_MAX: usize = 128 << 20;
/// Maximum number of VM metric samples in one response. A query that matches more samples is
/// downsampled. A sample takes at most 66 bytes, so the response fits the protocol's 4 MiB frame
/// limit.
const RESPONSE_SAMPLES_MAX: usize = 40_000;
/// How far a metric sample's timestamp may be ahead of this member's clock. A later timestamp is
/// replaced with the current time.
const CLOCK_AHEAD_MAX: Millis = Millis(60_000);

/// Handle to this member's metric samples. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MetricStore {
    clock: Clock,
    inner: Arc<Mutex<SeriesByHost>>,
}

#[derive(Debug, Default)]
struct SeriesByHost {
    hosts: BTreeMap<HostId, HostSeries>,
    bytes: usize,
}

impl MetricStore {
    pub fn new(clock: Clock) -> Self {
        Self { clock, inner: Arc::default() }
    }

    /// Stores a host's metric samples for one point in time. They are ignored if that time is
    /// already stored, or if the host's later samples have already been compressed.
    pub fn push(&self, host: HostId, batch: SampleBatch) {
        let batch = sanitize(batch, self.clock.timestamp());
        let oldest = self.oldest();
        self.locked().push(host, batch, oldest);
    }

    /// Returns a host's metric samples from time `since` onwards, oldest first. They are
    /// downsampled to fit in one protocol frame. Returns `None` if the host has no samples.
    pub fn range(&self, host: HostId, since: Timestamp) -> Option<HostMetrics> {
        let since = since.max(self.oldest());
        let inner = self.locked();
        let series = inner.hosts.get(&host)?;
        Some(HostMetrics { batches: series.range(since, RESPONSE_SAMPLES_MAX) })
    }

    /// Drops expired samples and the hosts for which `keep` is false.
    pub fn retain(&self, keep: impl Fn(HostId) -> bool) {
        let oldest = self.oldest();
        let mut inner = self.locked();
        inner.hosts.retain(|host, series| {
            series.evict_before(oldest);
            keep(*host) && !series.is_empty()
        });
        inner.bytes = inner.hosts.values().map(HostSeries::bytes).sum();
    }

    /// Returns the approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.locked().bytes
    }

    fn oldest(&self) -> Timestamp {
        Timestamp(self.clock.timestamp().0.saturating_sub(RETENTION.0))
    }

    fn locked(&self) -> MutexGuard<'_, SeriesByHost> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SeriesByHost {
    fn push(&mut self, host: HostId, batch: SampleBatch, oldest: Timestamp) {
        let series = self.hosts.entry(host).or_default();
        let before = series.bytes();
        series.evict_before(oldest);
        series.push(batch);
        while self.bytes - before + series.bytes() > BYTES_MAX && series.evict_oldest() {}
        self.bytes = self.bytes - before + series.bytes();
    }
}

/// Normalizes an agent's untrusted metric report: sorts, deduplicates and limits the VM samples,
/// and replaces a timestamp far in the future with `now`.
fn sanitize(mut batch: SampleBatch, now: Timestamp) -> SampleBatch {
    if batch.at > now + CLOCK_AHEAD_MAX {
        batch.at = now;
    }
    batch.vms.sort_by_key(|sample| sample.vm);
    batch.vms.dedup_by_key(|sample| sample.vm);
    batch.vms.truncate(VMS_PER_HOST_MAX);
    batch.vms.shrink_to_fit();
    batch
}

#[cfg(test)]
mod tests;
