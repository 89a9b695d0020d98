//! Spools each row of samples and sends it to the control plane.
//!
//! The live channel carries only the newest row. Whenever it may have skipped a row, a second
//! channel in the bulk traffic class sends the spooled rows that the member lacks. On a metered
//! uplink, rows travel in the packet of the next heartbeat.

use std::io::{self, ErrorKind};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::sample_clock::SampleClock;
use novacron_daemon::Clock;
use novacron_daemon::clock::since_boot;
use novacron_hde::telemetry::{BatchDecoder, BatchEncoder, BatchError};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{
    Batch, BatchBuilder, Coverage, Metric, MetricKind, SeriesKey, TimeSpan, owners,
};
use novacron_protocol::{HostId, MemberId, Timestamp};
use novacron_transport::telemetry::PushChannel;
use novacron_transport::{Links, SessionError};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::spool::{Spool, SpoolError, SpoolLimits};
use crate::blocking;
use crate::config::SpoolConfig;
use crate::control::uplink::Uplink;
use crate::disk::free_in;

const SPOOL_DIR: &str = "spool";
/// Allowance for the size of sled's files, as a multiple of the data in them.
const SPACE_AMPLIFICATION: u64 = 3;
/// Free disk space below which rows are not spooled, to leave room for the journal.
const FREE_BYTES_MIN: u64 = 64 << 20;
/// Maximum rows that wait to be spooled.
const QUEUED_ROWS_MAX: usize = 32;
/// Interval at which the agent checks its clock, the member's coverage and its choice of member.
const RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The same on a metered uplink, where a check needs new sessions.
const METERED_RECHECK_INTERVAL: Duration = Duration::from_secs(12 * 3_600);
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(10);

/// Handle to the task that spools and sends samples. The task ends when the last clone is dropped.
#[derive(Debug, Clone)]
pub(crate) struct SampleSender {
    shared: Arc<SenderShared>,
    rows_tx: mpsc::Sender<Batch>,
}

#[derive(Debug)]
struct SenderShared {
    host: HostId,
    links: Arc<Links>,
    wall: Clock,
    data_dir: PathBuf,
    limits: SpoolLimits,
    /// `None` until opened and after an error. Locked only on blocking threads.
    spool: Mutex<Option<Spool>>,
    status: Mutex<SenderStatus>,
    newest: watch::Sender<Option<Batch>>,
    backfill_due: Notify,
}

#[derive(Debug, Clone, Copy, Default)]
struct SenderStatus {
    /// Whether the agent has tried to read the time of its latest row from the spool.
    is_loaded: bool,
    clock: SampleClock,
    spool_bytes: Option<u64>,
    quota_used: Option<f64>,
    /// Samples that were discarded because the spool's queue was full.
    overflowed: u64,
    /// Samples that could not be spooled. They are lost unless the host was connected.
    unspooled: u64,
    /// Estimated number of spooled samples that were discarded because of a wrong clock.
    from_future: u64,
}

#[derive(Debug, thiserror::Error)]
enum PushError {
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Batch(#[from] BatchError),
}

impl SampleSender {
    /// Starts the task. The spool opens in the background, so a large one does not delay the agent.
    pub(crate) fn start(
        data_dir: &Path,
        config: SpoolConfig,
        uplink: &Uplink,
        host: HostId,
        clock: Clock,
    ) -> Self {
        let widen = |value: NonZeroU16| u64::from(value.get());
        let limits = SpoolLimits {
            history_ms: widen(config.spool_days) * 24 * 3_600_000,
            bytes: (widen(config.spool_mib) << 20) / SPACE_AMPLIFICATION,
        };
        let shared = Arc::new(SenderShared {
            host,
            links: uplink.links(),
            wall: clock,
            data_dir: data_dir.to_owned(),
            limits,
            spool: Mutex::default(),
            status: Mutex::default(),
            newest: watch::Sender::default(),
            backfill_due: Notify::new(),
        });
        let (rows_tx, rows_rx) = mpsc::channel(QUEUED_ROWS_MAX);
        tokio::spawn(Arc::clone(&shared).run(rows_rx));
        Self { shared, rows_tx }
    }

    /// Returns the time until the next multiple of `interval` on the clock that stamps the rows.
    pub(crate) fn until_next_row(&self, interval: Duration) -> Duration {
        let clock = self.shared.status.lock().clock;
        let now = clock.corrected(self.shared.wall.system_time(), since_boot());
        let interval_ms = (interval.as_millis() as u64).max(1);
        Duration::from_millis(interval_ms - now.0 % interval_ms)
    }

    /// Returns the span for a row that is sampled now, or `None` if no row is due.
    pub(crate) fn next_span(&self, interval: Duration) -> Option<TimeSpan> {
        let status = *self.shared.status.lock();
        let span = status.clock.next_span(interval, self.shared.wall.system_time(), since_boot());
        span.filter(|_| status.is_loaded)
    }

    /// Queues a row. Drops it if the disk is too slow to keep up.
    pub(crate) fn submit(&self, batch: Batch) {
        let (at, samples) = (batch.span().through, batch.values().len() as u64);
        let mut status = self.shared.status.lock();
        match self.rows_tx.try_send(batch) {
            Ok(()) => status.clock.handle_row(at),
            Err(_) => status.overflowed += samples,
        }
    }

    /// Sets the used part of the site's monthly quota, for the next rows.
    pub(crate) fn set_quota_used(&self, ratio: Option<f64>) {
        self.shared.status.lock().quota_used = ratio;
    }

    /// Adds the sender's own metrics to `row`.
    pub(crate) fn report(&self, row: &mut BatchBuilder) {
        let status = *self.shared.status.lock();
        let mut push = |name: &str, labels: &[(&str, &str)], kind, decimals, value| {
            let metric = Metric::new(name, labels, kind, decimals).expect("the metric is valid");
            row.push(SeriesKey { metric, vm: None }, value);
        };
        if let Some(bytes) = status.spool_bytes {
            push("novacron_agent_spool_bytes", &[], MetricKind::Gauge, 0, bytes.cast_signed());
        }
        if let Some(ratio) = status.quota_used {
            push("novacron_link_quota_used_ratio", &[], MetricKind::Gauge, 3, (ratio * 1e3) as i64);
        }
        if let Some(ms) = status.clock.offset_ms(self.shared.wall.system_time(), since_boot()) {
            push("novacron_agent_clock_offset_seconds", &[], MetricKind::Gauge, 3, ms);
        }
        for (reason, count) in [
            ("clock", status.from_future),
            ("overflow", status.overflowed),
            ("spool", status.unspooled),
        ] {
            let name = "novacron_agent_dropped_samples_total";
            push(name, &[("reason", reason)], MetricKind::Counter, 0, count.cast_signed());
        }
    }
}

impl SenderShared {
    async fn run(self: Arc<Self>, rows_rx: mpsc::Receiver<Batch>) {
        if let Ok(Some(at)) = self.with_spool(|spool| Ok(spool.last_row())).await {
            self.status.lock().clock.handle_row(at);
        }
        self.status.lock().is_loaded = true;
        tokio::select! {
            () = self.run_spool(rows_rx) => {}
            () = Box::pin(self.run_live()) => {}
            () = Box::pin(self.run_backfill()) => {}
        }
    }

    /// Runs `work` on a blocking thread, opening the spool first if necessary.
    async fn with_spool<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Spool) -> Result<T, SpoolError> + Send + 'static,
    ) -> Result<T, SpoolError> {
        let this = Arc::clone(self);
        blocking::run(move || {
            let mut slot = this.spool.lock();
            let open = || Spool::open(&this.data_dir.join(SPOOL_DIR), this.limits);
            let mut spool = slot.take().map_or_else(open, Ok)?;
            let result = work(&mut spool)?;
            this.status.lock().spool_bytes = Some(spool.bytes());
            *slot = Some(spool);
            Ok(result)
        })
        .await
    }

    /// Spools each row before it is sent, so that a restarted agent never reuses a row's time.
    async fn run_spool(self: &Arc<Self>, mut rows_rx: mpsc::Receiver<Batch>) {
        let mut was_failing = false;
        while let Some(batch) = rows_rx.recv().await {
            let samples = batch.values().len() as u64;
            let appended = self.append(batch.clone()).await;
            match &appended {
                Ok(discarded) => self.status.lock().from_future += discarded * samples,
                Err(error) => {
                    self.status.lock().unspooled += samples;
                    if !was_failing {
                        tracing::warn!(%error, "cannot spool metrics; an outage will leave a gap");
                    }
                }
            }
            was_failing = appended.is_err();
            self.newest.send_replace(Some(batch));
        }
    }

    async fn append(self: &Arc<Self>, batch: Batch) -> Result<u64, SpoolError> {
        let dir = self.data_dir.clone();
        let append = move |spool: &mut Spool| {
            (free_in(&dir)? >= FREE_BYTES_MIN).then(|| spool.append(&batch)).transpose()
        };
        self.with_spool(append).await?.ok_or_else(|| io::Error::from(ErrorKind::StorageFull).into())
    }

    fn owners(&self) -> Vec<MemberId> {
        owners(Peer::Host(self.host), &self.links.members())
    }

    /// Waits until a member accepts a channel, preferring this host's owners. Any member can relay
    /// live rows, but only an owner knows which spooled rows are missing.
    async fn open(&self, class: TrafficClass) -> (MemberId, PushChannel, Coverage) {
        let mut delay = RETRY_MIN;
        loop {
            let (owners, mut sessions) = (self.owners(), self.links.sessions());
            sessions.retain(|(id, _)| class == TrafficClass::Telemetry || owners.contains(id));
            sessions.sort_by_key(|(id, _)| owners.iter().take_while(|it| *it != id).count());
            delay = if sessions.is_empty() { RETRY_MIN } else { RETRY_MAX.min(delay * 2) };
            for (member, session) in sessions {
                let asked = since_boot();
                match PushChannel::open(&session, class).await {
                    Ok((channel, now, have)) => {
                        self.follow_member(now, asked);
                        return (member, channel, have);
                    }
                    Err(error) => tracing::debug!(%member, %error, "cannot open a metrics channel"),
                }
            }
            sleep(delay).await;
        }
    }

    /// Takes the time of a member, requested at `asked`, for rows, schedules, backups and replicas.
    fn follow_member(&self, member: Timestamp, asked: Duration) {
        let clock = &mut self.status.lock().clock;
        clock.handle_member_time(member, asked, since_boot());
        if let Some(now) = clock.member_ms(since_boot()) {
            self.wall.follow(Timestamp(now));
        }
    }

    fn is_wanted(&self, batch: &Batch, have: &Coverage) -> bool {
        let at = batch.span().through;
        !have.contains(at) && !self.status.lock().clock.is_future(at, since_boot())
    }

    async fn run_live(&self) {
        loop {
            if let Err(error) = self.send_live().await {
                tracing::debug!(%error, "cannot send metrics");
                sleep(RETRY_MIN).await;
            }
        }
    }

    /// Sends new rows to one member, until it fails or it is time to try a better member.
    async fn send_live(&self) -> Result<(), PushError> {
        let (member, mut channel, have) = self.open(TrafficClass::Telemetry).await;
        let (opened, mut newest) = (Instant::now(), self.newest.subscribe());
        let (mut encoder, mut sent_through) = (BatchEncoder::default(), None);
        let may_improve = || !self.links.is_metered() && self.owners().first() != Some(&member);
        while opened.elapsed() < RECHECK_INTERVAL || !may_improve() {
            let batch = newest.borrow_and_update().clone();
            if let Some(batch) = batch.filter(|batch| self.is_wanted(batch, &have)) {
                let message = encoder.encode(&batch)?;
                let has_gap =
                    sent_through.replace(batch.span().through) != Some(batch.span().after);
                if self.links.is_metered() && !has_gap {
                    channel.send_deferred(&message).await?;
                } else {
                    channel.send(&message).await?;
                    // On a slow link, skip to the newest row instead of queuing stale ones.
                    channel.drained().await?;
                }
                if has_gap {
                    self.backfill_due.notify_one();
                }
            }
            tokio::select! {
                _ = newest.changed() => {}
                error = channel.closed() => return Err(error.into()),
            }
        }
        Ok(channel.finish().await?)
    }

    async fn run_backfill(self: &Arc<Self>) {
        let mut delay = RECHECK_INTERVAL;
        loop {
            let _ = timeout(delay, self.backfill_due.notified()).await;
            delay = match self.send_backlog().await {
                Ok(()) if self.links.is_metered() => METERED_RECHECK_INTERVAL,
                Ok(()) => RECHECK_INTERVAL,
                Err(error) => {
                    tracing::debug!(%error, "cannot send spooled metrics");
                    RETRY_MAX
                }
            };
        }
    }

    async fn send_backlog(self: &Arc<Self>) -> Result<(), PushError> {
        // The leader need not be an owner.
        let _all_members = self.links.connect_all();
        let (_, mut channel, have) = self.open(TrafficClass::Bulk).await;
        // Spool failures are reported when rows are appended.
        let covered = have.clone();
        let segments = self.with_spool(move |spool| Ok(spool.missing_from(&covered))).await;
        let mut encoder = BatchEncoder::default();
        for span in segments.unwrap_or_default() {
            let spooled = self.with_spool(move |spool| spool.read(span)).await.unwrap_or_default();
            let (this, have) = (Arc::clone(self), have.clone());
            let select = move || (this.select_rows(&spooled, &have, &mut encoder), encoder);
            let messages;
            (messages, encoder) = blocking::run(select).await;
            for message in messages? {
                channel.send(&message).await?;
            }
        }
        Ok(channel.finish().await?)
    }

    /// Decodes a segment of the spool, and encodes the rows that the member lacks with `encoder`.
    fn select_rows(
        &self,
        spooled: &[Vec<u8>],
        have: &Coverage,
        encoder: &mut BatchEncoder,
    ) -> Result<Vec<Vec<u8>>, BatchError> {
        let mut decoder = BatchDecoder::default();
        let warn = |error: &BatchError| tracing::warn!(%error, "cannot decode spooled metrics");
        let rows = spooled.iter().map_while(|row| decoder.decode(row).inspect_err(warn).ok());
        rows.filter(|row| self.is_wanted(row, have)).map(|row| encoder.encode(&row)).collect()
    }
}
