//! What it would take to send a VM, found out without sending it: for two seconds the link to the other host is
//! filled with bytes that are worth nothing, while it is measured how fast the guest writes to its memory.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::migration::{Departure, MigrationProgress};
use novacron_protocol::vm::DesiredVm;
use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{Request, Response};
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport::{Session, SessionError};
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep};

use super::departures::Departures;
use super::outlook::Outlook;
use crate::disk_capacity;
use crate::hypervisor::DiskKind;
use crate::images::blocking;
use crate::pool::CALL_PATIENCE;

/// Until a congestion control has found out what a link on the other side of the world carries.
const FILLED_FOR: Duration = Duration::from_secs(2);
/// In so many a link may not be full yet.
const START_ROUND_TRIPS: u32 = 8;
/// A link that carries these sooner is fast enough for any guest.
const NOISE_BYTES: u64 = 256 << 20;
/// How long a guest is measured at most; it takes a second.
const MEASURED_WITHIN: Duration = Duration::from_secs(3);
const MEASURE_PAUSE: Duration = Duration::from_millis(100);

impl Departures {
    /// How the migration of `desired` would stand just after its beginning. What its memory and disks shrink to on
    /// their way is not known: it takes that long at most.
    pub(crate) async fn survey(
        &self,
        desired: &DesiredVm,
        to: &Departure,
    ) -> Result<MigrationProgress, String> {
        let session = self.dial(to).await?;
        let mut outlook = Outlook::begin(&self.pool, desired, session.clone()).await;
        let (bandwidth, dirty_rate, (memory, disk)) = tokio::join!(
            fill(&session),
            async {
                let until = Instant::now() + MEASURED_WITHIN;
                loop {
                    match outlook.dirty_rate(&self.pool).await {
                        None if Instant::now() < until => sleep(MEASURE_PAUSE).await,
                        rate => return rate.unwrap_or_default(),
                    }
                }
            },
            self.weigh(desired),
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

    /// Memory that the guest has touched, and what its disks take here.
    async fn weigh(&self, desired: &DesiredVm) -> (ByteCount, ByteCount) {
        let vm = desired.id;
        let counters = self.pool.ask(CALL_PATIENCE, |hypervisor| hypervisor.counters()).await;
        let touched =
            counters.ok().and_then(|all| all.get(&vm).map(|it| ByteCount(it.memory_bytes)));
        let memory = touched.unwrap_or_default().min(desired.spec.memory);
        let (vms, images, desired) = (self.vms.clone(), Arc::clone(&self.images), desired.clone());
        let weighed = blocking(move || {
            let disks = vms.domain_spec(&desired, &images)?.disks.into_iter();
            let own = disks.filter(|disk| disk.kind == DiskKind::Own);
            Ok(ByteCount(own.map(|disk| disk_capacity::taken(&disk.path)).sum()))
        });
        (memory, weighed.await.unwrap_or_default())
    }
}

/// Finds what the link to the other host carries beside all else.
async fn fill(session: &Session) -> Result<Bitrate, String> {
    let noise = tokio::io::repeat(0).take(NOISE_BYTES);
    let began = Instant::now();
    match session.call_with_body(Class::Migration, &Request::Noise, noise, FILLED_FOR).await {
        Ok((Response::Done, _)) => Ok(ByteCount(NOISE_BYTES) / began.elapsed()),
        Ok((Response::Refused(refusal), _)) => Err(refusal.to_string()),
        Ok(_) => Err("the other host's answer makes no sense".to_owned()),
        Err(SessionError::Timeout(_)) => {
            let stats = session.stats();
            let most = rate_max(ByteCount(stats.delivered_bytes), stats.rtt_min);
            Ok(stats.bandwidth.min(most))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// The most that a link carries which has delivered so much while it was filled. What a session says is of a moment, and
/// that may be the one in which TCP lets go of all that has waited behind a lost packet.
fn rate_max(delivered: ByteCount, rtt: Duration) -> Bitrate {
    delivered / FILLED_FOR.saturating_sub(rtt * START_ROUND_TRIPS).max(FILLED_FOR / 8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_near_link_carries_what_it_has_delivered_and_a_far_one_may_have_been_full_only_at_the_end()
    {
        let rate = |rtt_ms| rate_max(ByteCount(2_000_000), Duration::from_millis(rtt_ms));
        assert_eq!([0, 125, 600].map(rate), [8, 16, 64].map(Bitrate::mbit));
    }
}
