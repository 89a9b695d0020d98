//! Anti-entropy: fetches the rows that this member owns but lacks, and removes the sources that it
//! no longer owns.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use novacron_hde::telemetry::{BatchDecoder, BatchEncoder};
use novacron_protocol::encoding::codec;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Coverage, TelemetryRequest, Tier, TimeSpan, owners};
use novacron_protocol::{MemberId, Timestamp};
use tokio::time::{sleep, timeout};

use super::{IngestError, RESPONSE_BYTES_MAX, Telemetry};

const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
/// Minimum time between passes.
const REPAIR_PAUSE: Duration = Duration::from_secs(1);
/// A starting member becomes ready after this many passes even if they fail, so that one unreadable
/// source does not keep it out of service.
const STARTUP_PASSES_MAX: usize = 3;
const CONCURRENT_FETCHES: usize = 2;
/// Samples per `Fetch` response. Large, because each read decodes whole blocks.
const FETCH_SAMPLES: usize = 1 << 20;
const TIERS: [Tier; 2] = [Tier::Raw, Tier::Hourly];

/// The coverage of each source that a member stores, in the order of [`TIERS`].
type SourceInventory = BTreeMap<Peer, [Coverage; 2]>;

impl Telemetry {
    /// Fetches missing rows from the connected members, then starts accepting pushes and queries.
    pub async fn catch_up(&self) {
        for _ in 0..STARTUP_PASSES_MAX {
            if self.repair().await {
                break;
            }
            sleep(REPAIR_PAUSE).await;
        }
        self.shared.status.lock().has_caught_up = true;
        tracing::info!("ready to store and query metrics");
    }

    pub(super) async fn run_repair(self) {
        self.catch_up().await;
        loop {
            sleep(REPAIR_PAUSE).await;
            let _ = timeout(REPAIR_INTERVAL, self.shared.repair_due.notified()).await;
            self.repair().await;
            let state = self.cluster.state();
            self.shared.limiters.lock().retain(|host, _| state.host(*host).is_some());
        }
    }

    pub(crate) async fn serve_inventory(&self) -> Result<Vec<u8>, IngestError> {
        self.blocking(|this| {
            let sources = this.store.sources().into_iter();
            let inventory: SourceInventory = sources.map(|it| (it, this.coverages(it))).collect();
            Ok(codec::encode(&inventory)?)
        })
        .await
    }

    /// Returns the oldest rows in `span`, as a list of messages from one encoder.
    pub(crate) async fn serve_fetch(
        &self,
        source: Peer,
        tier: Tier,
        span: TimeSpan,
    ) -> Result<Vec<u8>, IngestError> {
        self.blocking(move |this| {
            let (mut encoder, mut messages) = (BatchEncoder::default(), Vec::new());
            for batch in this.store.read(source, tier, span, FETCH_SAMPLES)? {
                messages.push(encoder.encode(&batch)?);
            }
            Ok(codec::encode(&messages)?)
        })
        .await
    }

    /// Runs one pass over the connected members. Returns whether every transfer succeeded.
    async fn repair(&self) -> bool {
        let (mut inventories, mut is_complete) = (BTreeMap::new(), true);
        let mut members = self.other_members();
        members.retain(|member| self.peers.session(Peer::Member(*member)).is_some());
        for member in members {
            let mut fail = |error: IngestError| {
                self.report(Peer::Member(member), &error);
                is_complete = false;
            };
            let Ok(theirs) = self.inventory_of(member).await.map_err(&mut fail) else { continue };
            let (missing, theirs) =
                self.blocking(move |this| (this.missing(&theirs), theirs)).await;
            inventories.insert(member, theirs);
            let mut fetches = stream::iter(missing)
                .map(|(source, tier, span)| self.fetch(member, source, tier, span))
                .buffer_unordered(CONCURRENT_FETCHES);
            while let Some(fetched) = fetches.next().await {
                fetched.unwrap_or_else(&mut fail);
            }
        }
        let readers = self.readers();
        inventories.retain(|member, _| readers.contains(member));
        self.write(move |this| this.remove_handed_over(&inventories)).await;
        is_complete
    }

    async fn inventory_of(&self, member: MemberId) -> Result<SourceInventory, IngestError> {
        let body = self.call(member, TelemetryRequest::Inventory).await?;
        Ok(codec::decode(&body, RESPONSE_BYTES_MAX)?)
    }

    fn coverages(&self, source: Peer) -> [Coverage; 2] {
        TIERS.map(|tier| self.store.coverage(source, tier))
    }

    /// Returns the spans in `theirs` that this member should hold but does not.
    fn missing(&self, theirs: &SourceInventory) -> Vec<(Peer, Tier, TimeSpan)> {
        let (members, mut missing) = (self.candidates(), Vec::new());
        for (&source, coverages) in theirs {
            if owners(source, &members).contains(&self.own()) {
                for (tier, coverage) in TIERS.into_iter().zip(coverages) {
                    let lacking = coverage.minus(&self.stored_or_expired(source, tier));
                    missing.extend(lacking.spans().iter().map(|span| (source, tier, *span)));
                }
            }
        }
        missing
    }

    async fn fetch(
        &self,
        member: MemberId,
        source: Peer,
        tier: Tier,
        mut span: TimeSpan,
    ) -> Result<(), IngestError> {
        while !span.is_empty() {
            self.check_writable()?;
            let body = self.call(member, TelemetryRequest::Fetch { source, tier, span }).await?;
            let through = self.write(move |this| this.append_fetched(source, tier, &body)).await?;
            if through <= span.after {
                break;
            }
            span.after = through;
        }
        Ok(())
    }

    /// Stores a `Fetch` response. Returns the time of its last row, or zero if it has none.
    fn append_fetched(
        &self,
        source: Peer,
        tier: Tier,
        body: &[u8],
    ) -> Result<Timestamp, IngestError> {
        let (mut decoder, mut through) = (BatchDecoder::for_stored(), Timestamp(0));
        for message in codec::decode::<Vec<Vec<u8>>>(body, RESPONSE_BYTES_MAX)? {
            let batch = decoder.decode(&message)?;
            self.append(source, tier, &batch)?;
            through = batch.span().through;
        }
        Ok(through)
    }

    /// Removes the sources of other owners. No append may run between the check and the removal.
    fn remove_handed_over(&self, inventories: &BTreeMap<MemberId, SourceInventory>) {
        let members = self.candidates();
        for source in self.store.sources() {
            let owners = owners(source, &members);
            if !owners.contains(&self.own())
                && is_handed_over(source, &self.coverages(source), &owners, inventories)
                && let Err(error) = self.store.remove(source)
            {
                self.report(source, &error.into());
            }
        }
    }
}

/// Returns whether each of `owners` holds all of this member's rows of `source`.
fn is_handed_over(
    source: Peer,
    own: &[Coverage; 2],
    owners: &[MemberId],
    inventories: &BTreeMap<MemberId, SourceInventory>,
) -> bool {
    let holds_all = |owner: &MemberId| {
        let theirs = inventories.get(owner).and_then(|inventory| inventory.get(&source));
        theirs
            .is_some_and(|it| own.iter().zip(it).all(|(own, it)| own.minus(it).spans().is_empty()))
    };
    !owners.is_empty() && owners.iter().all(holds_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_kept_until_every_owner_holds_both_tiers() {
        let (source, owners) = (Peer::Member(MemberId(9)), [MemberId(1), MemberId(2)]);
        let until = |end| Coverage::from(TimeSpan { after: Timestamp(0), through: Timestamp(end) });
        let check = |owners: &[MemberId], held: &[[u64; 2]]| {
            let held = held.iter().map(|ends| SourceInventory::from([(source, ends.map(until))]));
            let inventories = owners.iter().copied().zip(held).collect();
            is_handed_over(source, &[20, 10].map(until), owners, &inventories)
        };
        assert!(check(&owners, &[[20, 10], [30, 10]]));
        assert!(!check(&owners, &[[20, 10], [19, 10]]));
        assert!(!check(&owners, &[[20, 9], [20, 10]]));
        assert!(!check(&owners, &[[20, 10]]));
        assert!(!check(&[], &[]));
    }
}
