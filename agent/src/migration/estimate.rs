//! Estimates the dirty rate and bandwidth of a migration before QEMU reports them.
//!
//! The dirty rate is measured while the destination prepares, and the bandwidth during the first
//! seconds of the transfer. A non-convergent migration is therefore detected before the guest is
//! throttled.

use std::time::Duration;

use novacron_agent_core::migration::mirror::{MirrorLag, MirrorMonitor, WriteBlockingTrigger};
use novacron_agent_core::migration::source::MigrationMode;
use novacron_protocol::migration::{MigrationProgress, diverges};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Bitrate, ByteCount, Millis, VmId};
use novacron_transport::Session;

use crate::hypervisor::workers::HypervisorWorkers;

/// Dirty-rate and bandwidth estimates for one outgoing migration.
#[derive(Debug, Clone)]
pub(super) struct ConvergenceEstimator {
    vm: VmId,
    memory: ByteCount,
    /// The session that carries the migration.
    session: Session,
    /// Memory dirty rate: `None` while it is being measured, zero if it cannot be measured.
    dirty_rate: Option<Bitrate>,
    /// The migration's elapsed time and bytes sent when it was first seen sending guest memory.
    memory_since: Option<(Millis, ByteCount)>,
    /// The migration's elapsed time and bytes sent when it began to saturate the network link.
    saturated_since: Option<(Millis, ByteCount)>,
    is_non_convergent: bool,
    mirror: MirrorMonitor,
    write_blocking: WriteBlockingTrigger,
}

/// How long the link must be saturated before its throughput is trusted.
const SATURATION_MIN: Duration = Duration::from_secs(3);
/// Lowest memory dirty rate that is not treated as measurement noise (8 MiB/s). QEMU samples 512
/// pages per GiB for one second, so this rate equals only four dirty sample pages.
const DIRTY_RATE_MIN: Bitrate = Bitrate(4 * (2 << 20) * 8);

impl ConvergenceEstimator {
    /// Starts measuring the guest's dirty rate.
    pub(super) async fn begin(
        workers: &HypervisorWorkers,
        desired: &DesiredVm,
        session: Session,
    ) -> Self {
        let (vm, memory) = (desired.id, desired.spec.memory);
        let is_measuring = match MigrationMode::of(desired) {
            MigrationMode::Live => {
                workers.call_migration(move |it| it.measure_dirty_rate(vm)).await.is_ok()
            }
            MigrationMode::Paused | MigrationMode::Cold => false,
        };
        let dirty_rate = if is_measuring { None } else { Some(Bitrate::ZERO) };
        Self {
            vm,
            memory,
            session,
            dirty_rate,
            memory_since: None,
            saturated_since: None,
            is_non_convergent: false,
            mirror: MirrorMonitor::default(),
            write_blocking: WriteBlockingTrigger::default(),
        }
    }

    /// Returns QEMU's migration progress `seen`, completed with the agent's own estimates of memory
    /// size, bandwidth and dirty rate. QEMU does not report these values early in a migration.
    pub(super) async fn complete(
        &mut self,
        workers: &HypervisorWorkers,
        seen: MigrationProgress,
    ) -> MigrationProgress {
        let mut progress = seen;
        if progress.memory_total == ByteCount::ZERO {
            (progress.memory_total, progress.memory_left) = (self.memory, self.memory);
        }
        progress.bandwidth = match self.memory_throughput(&seen) {
            Bitrate::ZERO => disk_throughput(&seen).max(link(&self.session)),
            pace => pace,
        };
        if progress.dirty_rate == Bitrate::ZERO {
            progress.dirty_rate = self.dirty_rate(workers).await.unwrap_or_default();
        }
        progress
    }

    /// Returns the average memory throughput. QEMU's own figure covers only 100 ms and is noisy.
    fn memory_throughput(&mut self, seen: &MigrationProgress) -> Bitrate {
        if seen.memory_sent == ByteCount::ZERO {
            return Bitrate::ZERO;
        }
        let (since, before) = *self.memory_since.get_or_insert((seen.elapsed, seen.memory_sent));
        match seen.elapsed.saturating_sub(since) {
            Millis::ZERO => seen.bandwidth,
            span => seen.memory_sent.saturating_sub(before) / Duration::from(span),
        }
    }

    /// Checks whether the guest dirties memory too fast for the migration to converge without
    /// throttling. The first time that this is detected, returns a message that explains it.
    /// Otherwise returns `None`.
    pub(super) fn check_convergence(&mut self, progress: &MigrationProgress) -> Option<String> {
        let link = link(&self.session);
        // Skip the convergence check if the link is not saturated, because the link is then not the
        // bottleneck. Also skip it after the first pre-copy iteration, because QEMU may already be
        // throttling the guest.
        if self.is_non_convergent || link == Bitrate::ZERO || progress.rounds > 1 {
            self.saturated_since = None;
            return None;
        }
        let sent = sent(progress);
        let (since, before) = *self.saturated_since.get_or_insert((progress.elapsed, sent));
        let span = Duration::from(progress.elapsed.saturating_sub(since));
        let dirty_rate = self.dirty_rate.filter(|rate| *rate >= DIRTY_RATE_MIN)?;
        let carried = (sent.saturating_sub(before) / span).max(link);
        self.is_non_convergent = span >= SATURATION_MIN && diverges(dirty_rate, carried);
        self.is_non_convergent.then(|| {
            let [dirty, carried] = [dirty_rate, carried].map(|rate| rate * Duration::from_secs(1));
            format!(
                "the guest dirties memory at {dirty}/s, but the link to the destination \
                 carries {carried}/s: the migration needs heavy CPU throttling, which `vm \
                 migrate --auto-converge` allows"
            )
        })
    }

    /// Returns a [`MirrorLag`] if the disk mirror cannot keep up with the guest's writes and should
    /// switch to write-blocking mode.
    pub(super) async fn lag(
        &mut self,
        workers: &HypervisorWorkers,
        progress: &MigrationProgress,
    ) -> Option<MirrorLag> {
        let vm = self.vm;
        let written = workers.call_migration(move |it| it.written(vm)).await.ok();
        let link = Bitrate((self.session.stats().path_bytes_per_s() * 8.0) as u64);
        let near_end =
            written.and_then(|it| self.write_blocking.handle_progress(progress, it, link));
        self.mirror.handle_progress(progress).or(near_end)
    }

    /// Returns the memory dirty rate, or `None` while it is being measured.
    pub(super) async fn dirty_rate(&mut self, workers: &HypervisorWorkers) -> Option<Bitrate> {
        let vm = self.vm;
        if self.dirty_rate.is_none() {
            let measured = workers.call_migration(move |it| it.dirty_rate(vm)).await;
            self.dirty_rate = measured.unwrap_or(Some(Bitrate::ZERO));
        }
        self.dirty_rate
    }
}

/// Returns the uncompressed disk and memory bytes sent so far.
fn sent(seen: &MigrationProgress) -> ByteCount {
    seen.disk_total.saturating_sub(seen.disk_left) + seen.memory_sent
}

/// Returns the average rate at which the migration has sent disk data, measured before compression.
/// The rate also predicts how fast guest memory will be sent, because memory and disk data compress
/// about equally well.
fn disk_throughput(seen: &MigrationProgress) -> Bitrate {
    match seen.disk_total.saturating_sub(seen.disk_left) {
        ByteCount::ZERO => Bitrate::ZERO,
        sent => sent / Duration::from(seen.elapsed),
    }
}

/// Returns the link's measured bandwidth. Returns zero if no migration data is queued, because only
/// a saturated link can be measured.
fn link(session: &Session) -> Bitrate {
    let stats = session.stats();
    match stats.classes[TrafficClass::Migration as usize].queued_bytes {
        0 => Bitrate::ZERO,
        _ => stats.bandwidth,
    }
}
