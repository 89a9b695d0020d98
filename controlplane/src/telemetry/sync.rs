//! Keeps the samples of each source on the two members that own it.
//!
//! An agent pushes a row to one member, which relays it to the owners. Relaying is best effort:
//! members also compare the time spans that they hold, and fetch what they lack.

mod maintenance;
mod push;
mod readers;
mod relay;
mod repair;

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::forecast::Forecasts;
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_daemon::Clock;
use novacron_hde::telemetry::BatchError;
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    Batch, Coverage, TelemetryRequest, TelemetryResponse, Tier, TimeSpan,
};
use novacron_protocol::{ByteCount, MemberId, Millis, Timestamp};
use novacron_transport::SessionError;
use novacron_tsdb::{Store, StoreError, StoreOptions};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::ClusterHandle;
use crate::config::Config;
use crate::peers::{PeerError, PeerSessions};
use crate::retention_clock::RetentionClock;
use crate::threads::run_blocking;

/// Maximum size of a member's response to a telemetry request.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Longer than a query may run, so that the caller gets the query's own error.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum time between log lines about errors with the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a member leaves pushes and queries to the others after a write error.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);
const ERROR_REASONS: [&str; 5] = ["clock", "disk-full", "foreign-series", "malformed", "store"];

/// Handle to this member's metric history and its replication.
#[derive(Debug, Clone)]
pub struct Telemetry {
    pub store: Arc<Store>,
    pub cluster: ClusterHandle,
    pub peers: PeerSessions,
    pub clock: Clock,
    shared: Arc<SyncShared>,
}

#[derive(Debug)]
struct SyncShared {
    /// Whether the store's directory could be opened.
    is_open: bool,
    own: MemberId,
    retention_clock: Mutex<RetentionClock>,
    directory: PathBuf,
    reserve_bytes: u64,
    samples_per_second: NonZeroU32,
    status: Mutex<SyncStatus>,
    /// Held while appending, so that ingestion uses at most one CPU and sources take turns.
    write_turn: Arc<tokio::sync::Mutex<()>>,
    limiters: push::HostLimiters,
    relays: relay::RelayQueues,
    repair_due: Notify,
    /// The forecasts that this member last computed or fetched from the leader.
    forecasts: Mutex<Forecasts>,
}

#[derive(Debug, Default)]
struct SyncStatus {
    /// Whether this member has fetched what it missed before it started.
    has_caught_up: bool,
    is_disk_full: bool,
    /// The monotonic time until which the store counts as failing, after a write error.
    failing_until: Duration,
    /// The other members that were ready when last asked.
    ready_peers: Vec<MemberId>,
    /// Whether the system clock disagrees with the majority of members.
    is_clock_wrong: bool,
    /// By reason: the number of errors, and the monotonic time from which one may be logged.
    errors: BTreeMap<&'static str, (u64, Duration)>,
}

impl SyncStatus {
    fn is_ready(&self, now: Duration) -> bool {
        // Agents retry their first owner for as long as it is ready. Without another member, a
        // store that fails for one source must still serve the rest.
        let is_replaced = now < self.failing_until && !self.ready_peers.is_empty();
        self.has_caught_up && !self.is_disk_full && !is_replaced
    }
}

/// Why samples were not stored.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Batch(#[from] BatchError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("a sample is {ahead_s} s in the future; check the sender's clock")]
    Future { ahead_s: u64 },
    #[error("the host reported series of a member, or of a VM that it has not run")]
    ForeignSeries,
}

impl From<SessionError> for IngestError {
    fn from(error: SessionError) -> Self {
        Self::Peer(error.into())
    }
}

impl From<IngestError> for CallRejection {
    fn from(error: IngestError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl Telemetry {
    /// Opens the store. Replication and retention start with [`Self::run`].
    ///
    /// If the directory cannot be opened, this member leaves all metrics to the other members.
    pub fn open(
        config: &Config,
        cluster: ClusterHandle,
        peers: PeerSessions,
        clock: Clock,
    ) -> Self {
        let (directory, config) = (config.telemetry_dir(), &config.telemetry);
        let days = |days: NonZeroU32| Millis(u64::from(days.get()) * 24 * 3_600_000);
        let options = StoreOptions {
            raw_retention: days(config.raw_days),
            hourly_retention: days(config.hourly_days),
            bytes_max: ByteCount(u64::from(config.size_mib.get()) << 20),
            ..StoreOptions::default()
        };
        let opened = Store::open(&directory, options).inspect_err(|error| {
            let directory = directory.display();
            tracing::error!(%directory, %error, "this member stores no metrics until it restarts");
        });
        let is_open = opened.is_ok();
        let store = Arc::new(opened.unwrap_or_else(|_| Store::empty(&directory, options)));
        let shared = Arc::new(SyncShared {
            is_open,
            own: cluster.status().member,
            retention_clock: Mutex::new(RetentionClock::load(&directory, clock.now())),
            directory,
            reserve_bytes: u64::from(config.reserve_mib) << 20,
            samples_per_second: config.samples_per_second,
            status: Mutex::default(),
            write_turn: Arc::default(),
            limiters: Mutex::default(),
            relays: Mutex::default(),
            repair_due: Notify::new(),
            forecasts: Mutex::default(),
        });
        Self { store, cluster, peers, clock, shared }
    }

    /// Starts the tasks that poll the other members, repair the store and apply retention.
    pub async fn run(self) {
        self.wait_for_members().await;
        // Check the clock before it decides which samples expire.
        self.poll_members().await;
        tokio::spawn(self.clone().run_maintenance());
        tokio::spawn(self.clone().run_repair());
        self.run_polling().await;
    }

    /// Returns this member's id.
    pub fn own(&self) -> MemberId {
        self.shared.own
    }

    /// Returns this member's copy of the forecasts, or none if it has expired.
    pub(crate) fn forecasts(&self) -> Forecasts {
        let forecasts = self.shared.forecasts.lock().clone();
        if forecasts.is_current(self.now()) { forecasts } else { Forecasts::default() }
    }

    pub(crate) fn set_forecasts(&self, forecasts: Forecasts) {
        // The old forecasts are freed after the lock is released.
        let _old = std::mem::replace(&mut *self.shared.forecasts.lock(), forecasts);
    }

    /// Returns the number of failures to store samples since this member started, by reason.
    pub fn errors(&self) -> Vec<(&'static str, u64)> {
        let status = self.shared.status.lock();
        ERROR_REASONS.map(|reason| (reason, status.errors.get(reason).map_or(0, |it| it.0))).into()
    }

    /// Stores `batch` and relays it to the owners of `source`.
    ///
    /// # Errors
    /// If the batch is from the future, the disk is full or the store fails.
    pub async fn ingest(&self, source: Peer, batch: Batch) -> Result<(), IngestError> {
        check_time(&batch, self.now())?;
        let append = move |this: &Self| this.append(source, Tier::Raw, &batch).map(|()| batch);
        self.relay(source, vec![self.write(append).await?]);
        Ok(())
    }

    /// Sends `request` to another member and returns the body of its response.
    ///
    /// # Errors
    /// If the member is not connected, refuses or times out, or the body exceeds 64 MiB.
    pub async fn call(
        &self,
        member: MemberId,
        request: TelemetryRequest,
    ) -> Result<Vec<u8>, PeerError> {
        let peer = Peer::Member(member);
        let session = self.peers.session(peer).ok_or(PeerError::NotConnected(peer))?;
        let class = match request {
            TelemetryRequest::Inventory | TelemetryRequest::Fetch { .. } => TrafficClass::Bulk,
            _ => TrafficClass::Telemetry,
        };
        match session.call_within(class, &CallRequest::Telemetry(request), CALL_TIMEOUT).await? {
            (CallResponse::Telemetry(TelemetryResponse::Body), mut body) => {
                Ok(body.read_to_end(RESPONSE_BYTES_MAX).await?.into())
            }
            (CallResponse::Rejected(cause), _) => {
                Err(SessionError::BadBody(cause.to_string()).into())
            }
            _ => Err(SessionError::NoResponse.into()),
        }
    }

    /// Returns the members that can own sources. Agents receive the same list.
    pub(crate) fn candidates(&self) -> Vec<MemberId> {
        let state = self.cluster.state();
        let staying = state.members().filter(|it| it.status.role != MemberRole::Leaving);
        staying.map(|member| member.meta.id).collect()
    }

    fn other_members(&self) -> Vec<MemberId> {
        self.cluster.state().members().map(|it| it.meta.id).filter(|id| *id != self.own()).collect()
    }

    /// Runs `work` on a blocking thread, as every use of the store must.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let this = self.clone();
        run_blocking(move || work(&this)).await
    }

    /// Like [`Self::blocking`], but excludes all other appends.
    async fn write<T: Send + 'static>(&self, work: impl FnOnce(&Self) -> T + Send + 'static) -> T {
        let turn = Arc::clone(&self.shared.write_turn).lock_owned().await;
        self.blocking(move |this| {
            let _turn = turn;
            work(this)
        })
        .await
    }

    fn check_writable(&self) -> Result<(), StoreError> {
        if !self.shared.is_open {
            return Err(io::Error::other("its directory could not be opened at startup").into());
        }
        if self.shared.status.lock().is_disk_full { Err(StoreError::Full) } else { Ok(()) }
    }

    fn append(&self, source: Peer, tier: Tier, batch: &Batch) -> Result<(), StoreError> {
        self.check_writable()?;
        self.store.append(source, tier, batch).inspect_err(|error| {
            if matches!(error, StoreError::Io(_)) {
                self.shared.status.lock().failing_until = self.clock.now() + FAILURE_PAUSE;
            }
        })
    }

    /// Returns the times for which this member needs no rows of `source`.
    fn stored_or_expired(&self, source: Peer, tier: Tier) -> Coverage {
        let mut have = self.store.coverage(source, tier);
        have.insert(TimeSpan { after: Timestamp(0), through: self.store.floor(source, tier) });
        have
    }

    /// Counts and logs an error. Network failures are routine and are not counted.
    fn report(&self, peer: Peer, error: &IngestError) {
        let reason = match error {
            IngestError::Peer(_) => {
                tracing::debug!(%peer, %error, "cannot transfer metrics");
                return;
            }
            IngestError::Future { .. } => "clock",
            IngestError::ForeignSeries => "foreign-series",
            IngestError::Batch(_) | IngestError::Codec(_) => "malformed",
            IngestError::Store(StoreError::Full) => "disk-full",
            IngestError::Store(_) => "store",
        };
        let mut status = self.shared.status.lock();
        let (count, log_from) = status.errors.entry(reason).or_default();
        *count += 1;
        if self.clock.now() >= *log_from {
            *log_from = self.clock.now() + LOG_INTERVAL;
            tracing::warn!(%peer, %error, "cannot store metrics");
        }
    }
}

/// Rejects a batch that is over a minute ahead. Its span would hide the correct rows that follow.
fn check_time(batch: &Batch, now: Timestamp) -> Result<(), IngestError> {
    match batch.span().through.0.saturating_sub(now.0) / 1000 {
        0..=60 => Ok(()),
        ahead_s => Err(IngestError::Future { ahead_s }),
    }
}
