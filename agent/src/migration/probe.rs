//! Dry run of a migration: saturates the link to the destination for two seconds while measuring
//! the guest's dirty rate.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::migration::{MigrationProgress, MigrationTarget};
use novacron_protocol::vm::DesiredVm;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport::{Session, SessionError};
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep};

use super::estimate::ConvergenceEstimator;
use super::source::MigrationSource;
use crate::blocking;
use crate::disk::{StorageError, allocated_bytes};
use crate::hypervisor::DiskKind;

/// Duration of the bandwidth probe; enough for congestion control to ramp up on an intercontinental
/// link.
const PROBE_DURATION: Duration = Duration::from_secs(2);
/// Number of round trips at the start of the bandwidth probe during which congestion control may
/// still be ramping up.
const START_ROUND_TRIPS: u32 = 8;
/// Maximum bytes that a bandwidth probe sends. A link that carries this much within
/// [`PROBE_DURATION`] is fast enough to migrate any guest.
const PROBE_BYTES: u64 = 256 << 20;
/// Timeout for the dirty-rate measurement, which normally takes a second.
const DIRTY_RATE_TIMEOUT: Duration = Duration::from_secs(3);
const MEASURE_PAUSE: Duration = Duration::from_millis(100);

impl MigrationSource {
    /// Estimates the data size, bandwidth and dirty rate for migrating `desired`. Compression is
    /// ignored, so a duration computed from the result is an upper bound.
    pub(crate) async fn probe(
        &self,
        desired: &DesiredVm,
        to: &MigrationTarget,
    ) -> Result<MigrationProgress, String> {
        let session = self.dial(to).await?;
        let mut estimator =
            ConvergenceEstimator::begin(&self.workers, desired, session.clone()).await;
        let (bandwidth, dirty_rate, (memory, disk)) = tokio::join!(
            probe_bandwidth(&session),
            async {
                let until = Instant::now() + DIRTY_RATE_TIMEOUT;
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

    /// Returns the guest's resident memory and the allocated size of its disks.
    async fn transfer_sizes(&self, desired: &DesiredVm) -> (ByteCount, ByteCount) {
        let vm = desired.id;
        let counters = self.workers.call(|hypervisor| hypervisor.counters()).await;
        let touched =
            counters.ok().and_then(|all| all.get(&vm).map(|it| ByteCount(it.memory_bytes)));
        let memory = touched.unwrap_or_default().min(desired.spec.memory);
        let (vms, images, desired) = (self.vms.clone(), Arc::clone(&self.images), desired.clone());
        let disk_bytes = blocking::run(move || {
            let disks = vms.domain_spec(&desired, &images)?.disks.into_iter();
            let own = disks.filter(|disk| disk.kind == DiskKind::Writable);
            Ok::<_, StorageError>(ByteCount(own.map(|disk| allocated_bytes(&disk.path)).sum()))
        });
        (memory, disk_bytes.await.unwrap_or_default())
    }
}

/// Measures the bandwidth available for a migration to the destination.
async fn probe_bandwidth(session: &Session) -> Result<Bitrate, String> {
    let padding = tokio::io::repeat(0).take(PROBE_BYTES);
    let began = Instant::now();
    match session
        .call_with_body(
            TrafficClass::Migration,
            &CallRequest::BandwidthProbe,
            padding,
            PROBE_DURATION,
        )
        .await
    {
        Ok((CallResponse::Done, _)) => Ok(ByteCount(PROBE_BYTES) / began.elapsed()),
        Ok((CallResponse::Rejected(rejection), _)) => Err(rejection.to_string()),
        Ok(_) => Err("unexpected response from the destination".to_owned()),
        Err(SessionError::Timeout(_)) => {
            let stats = session.stats();
            let most = rate_max(ByteCount(stats.delivered_bytes), stats.rtt_min);
            Ok(stats.bandwidth.min(most))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Returns the highest plausible bandwidth, given the bytes `delivered` during the probe. The
/// result caps the transport's bandwidth estimate, which can spike when TCP delivers a burst of
/// data after a retransmission.
fn rate_max(delivered: ByteCount, rtt: Duration) -> Bitrate {
    delivered / PROBE_DURATION.saturating_sub(rtt * START_ROUND_TRIPS).max(PROBE_DURATION / 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bandwidth_bound_allows_for_ramp_up_on_long_links() {
        let rate = |rtt_ms| rate_max(ByteCount(2_000_000), Duration::from_millis(rtt_ms));
        assert_eq!([0, 125, 600].map(rate), [8, 16, 64].map(Bitrate::mbit));
    }
}
