//! Dry run of a migration: saturates the link to the destination for two to six seconds while
//! measuring the guest's dirty rate.

use std::time::Duration;

use novacron_protocol::migration::{MigrationProgress, MigrationTarget};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport::Session;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep};

use super::estimate::ConvergenceEstimator;
use super::source::MigrationSource;
use crate::blocking;
use crate::disk::{StorageError, allocated_bytes};

/// Duration of one bandwidth sample, long enough to average out batched ACKs.
const SAMPLE_DURATION: Duration = Duration::from_secs(1);
/// Time limit for measuring the bandwidth and the dirty rate, which normally takes two seconds. The
/// control plane waits 10 s for the result.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(6);
/// Maximum bytes that a bandwidth probe sends.
const PROBE_BYTES: u64 = 256 << 20;
const MEASURE_PAUSE: Duration = Duration::from_millis(100);

impl MigrationSource {
    /// Estimates the data size, bandwidth and dirty rate for migrating `desired`. Compression is
    /// ignored, so a duration computed from the result is an upper bound.
    pub(crate) async fn probe(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
    ) -> Result<MigrationProgress, String> {
        let session = self.dial(desired, to).await?;
        let mut estimator =
            ConvergenceEstimator::begin(&self.workers, desired, session.clone()).await;
        let (bandwidth, dirty_rate, (memory, disk)) = tokio::join!(
            probe_bandwidth(&session),
            async {
                let until = Instant::now() + MEASURE_TIMEOUT;
                loop {
                    match estimator.dirty_rate(&self.workers).await {
                        None if Instant::now() < until => sleep(MEASURE_PAUSE).await,
                        rate => return rate.unwrap_or_default(),
                    }
                }
            },
            self.transfer_sizes(desired),
        );
        Ok(MigrationProgress {
            disk_total: disk,
            disk_left: disk,
            memory_total: memory,
            memory_left: memory,
            bandwidth: bandwidth?,
            dirty_rate,
            ..MigrationProgress::default()
        })
    }

    /// Returns the guest's resident memory and the allocated size of its local disks.
    async fn transfer_sizes(&self, desired: &DesiredVm) -> (ByteCount, ByteCount) {
        let vm = desired.id;
        let counters = self.workers.call(|hypervisor| hypervisor.counters()).await;
        let usage = counters.ok().and_then(|mut all| all.remove(&vm));
        let touched = usage.and_then(|usage| usage.memory_rss_bytes.or(usage.memory_size_bytes));
        let memory = ByteCount(touched.unwrap_or_default()).min(desired.spec.memory);
        let (vms, desired) = (self.vms.clone(), desired.clone());
        let disk_bytes = blocking::run(move || {
            let disks = vms
                .disks(&desired)?
                .into_iter()
                .filter(|disk| !disk.backend.is_shared() && !desired.migrates_to_replica);
            // All of a block device is read.
            let sizes = disks.map(|it| {
                it.location().resolve().0.file().map_or_else(|| it.occupied().0, allocated_bytes)
            });
            Ok::<_, StorageError>(ByteCount(sizes.sum()))
        });
        (memory, disk_bytes.await.unwrap_or_default())
    }
}

/// Measures the bandwidth available for a migration to the destination.
async fn probe_bandwidth(session: &Session) -> Result<Bitrate, String> {
    let padding = tokio::io::repeat(0).take(PROBE_BYTES);
    let began = Instant::now();
    let (class, request) = (TrafficClass::Migration, CallRequest::BandwidthProbe);
    let response = tokio::select! {
        rate = measure_rate(|| ByteCount(session.stats().delivered_bytes)) => return rate,
        sent = session.call_with_body(class, &request, padding, 2 * MEASURE_TIMEOUT) => sent,
    };
    match response {
        Ok((CallResponse::Done, _)) => Ok(ByteCount(PROBE_BYTES) / began.elapsed()),
        Ok((CallResponse::Rejected(rejection), _)) => Err(rejection.to_string()),
        Ok(_) => Err("unexpected response from the destination".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Samples the rate at which the counter `delivered` grows, until two consecutive samples agree
/// within 25 % or [`MEASURE_TIMEOUT`] expires. Returns the mean of the last two, or an error if
/// that is zero.
///
/// Waiting for agreement skips slow start, stalls and the bursts that follow them. The transport's
/// own estimate is unsuitable, because it restarts from zero when a session switches to TCP.
async fn measure_rate(mut delivered: impl FnMut() -> ByteCount) -> Result<Bitrate, String> {
    let until = Instant::now() + MEASURE_TIMEOUT;
    let (mut before, mut previous) = (delivered(), 0_u64);
    let mean = loop {
        let began = Instant::now();
        sleep(SAMPLE_DURATION).await;
        let after = delivered();
        let Bitrate(rate) = after.saturating_sub(before) / began.elapsed();
        if rate.abs_diff(previous) < rate / 4 || Instant::now() >= until {
            break rate.midpoint(previous);
        }
        (before, previous) = (after, rate);
    };
    if mean == 0 {
        return Err("cannot measure the bandwidth: the destination acknowledges no data".to_owned());
    }
    Ok(Bitrate(mean))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Measures the bandwidth of a fake link. `totals_kb[n]` is the total kB delivered after `n`
    /// seconds. Asserts that the measurement reads every value.
    async fn measure(totals_kb: &[u64]) -> Result<Bitrate, String> {
        let mut totals = totals_kb.iter().map(|kb| ByteCount(kb * 1_000));
        let rate = measure_rate(|| totals.next().unwrap()).await;
        assert_eq!(totals.next(), None, "the measurement ended early");
        rate
    }

    #[tokio::test(start_paused = true)]
    async fn measurement_lasts_until_the_rate_is_steady() {
        let link = Ok(Bitrate::mbit(8));
        assert_eq!(measure(&[5, 1_005, 2_005]).await, link, "steady");
        assert_eq!(measure(&[0, 0, 0, 1_000, 2_000]).await, link, "late start");
        assert_eq!(measure(&[0, 100, 500, 1_500, 2_500]).await, link, "slow start");
        assert_eq!(measure(&[0, 100, 2_000, 3_000, 4_000]).await, link, "burst after a stall");
        assert_eq!(measure(&[0, 0, 2_000, 2_000, 4_000, 4_000, 6_000]).await, link, "never steady");
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_link_is_an_error_instead_of_zero_bandwidth() {
        let error = measure(&[0, 9, 9, 9, 9, 9, 9]).await.unwrap_err();
        assert!(error.contains("acknowledges no data"), "{error}");
    }
}
