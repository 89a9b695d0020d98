//! The task that sends stored rows to one receiver, one request at a time.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use failsafe::{backoff, failure_policy};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Tier, TimeSpan};
use novacron_protocol::{MemberId, Millis, Name};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use rand::seq::SliceRandom as _;

use super::endpoint::ExportError;
use super::ledger::ExportLedger;
use super::order::ExportOrder;
use super::series::exported_series;
use super::{otlp, remote_write};
use crate::config::EndpointConfig;
use crate::outbound::Outbound;
use crate::telemetry::Telemetry;
use crate::telemetry::labels::series_labels;
use crate::threads::run_blocking;

/// Pause after a round that sent everything or failed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Samples at which a request is full; also the default of Prometheus's own sender.
const REQUEST_SAMPLES: usize = 2_000;
/// Rows in a request of backlog. If it is refused, each row costs another request.
const REQUEST_ROWS_MAX: usize = 100;
/// Samples per read from the store, which decodes a whole block each time.
const PAGE_SAMPLES: usize = 200_000;
/// Time after which one source's backlog yields to the other sources.
const SOURCE_TURN: Duration = Duration::from_secs(1);
/// Older rows share no request with other sources, because Prometheus 3.5 refuses a whole request
/// if one sample is too old.
const FRESH_AGE_MAX: Millis = Millis(60_000);
/// Consecutive failures that open the circuit breaker.
const FAILURES_MAX: u32 = 3;
const BREAKER_DELAY_FIRST: Duration = Duration::from_secs(4);
const BREAKER_DELAY_MAX: Duration = Duration::from_secs(60);
/// Length of the part of an error response that is logged.
const DETAIL_CHARS_MAX: usize = 200;

/// The rows of one request. Those of a source are adjacent and oldest first.
type RequestRows = Vec<(Peer, Batch)>;

#[derive(Debug, Clone, Copy)]
pub(super) enum ExportFormat {
    RemoteWrite,
    Otlp,
}

/// Statistics of this member's export to one receiver, since the process started.
#[derive(Debug)]
pub struct ReceiverStats {
    pub name: Name,
    pub sent_samples: Counter,
    /// Samples that the receiver refused permanently.
    pub dropped_samples: Counter,
    /// Requests that failed and will be retried.
    pub failed_requests: Counter,
    /// Age of the oldest unsent time span.
    pub lag_s: Gauge,
    /// 1 while the circuit breaker holds requests back.
    pub breaker_open: Gauge,
}

impl ReceiverStats {
    pub(super) fn new(name: Name) -> Self {
        Self {
            name,
            sent_samples: Counter::default(),
            dropped_samples: Counter::default(),
            failed_requests: Counter::default(),
            lag_s: Gauge::default(),
            breaker_open: Gauge::default(),
        }
    }
}

/// Exports the sources that are assigned to this member to one receiver.
#[derive(Debug)]
pub(super) struct ExportSender {
    pub(super) endpoint: EndpointConfig,
    pub(super) format: ExportFormat,
    pub(super) http: Outbound,
    pub(super) telemetry: Telemetry,
    pub(super) ledger: Arc<ExportLedger>,
    pub(super) stats: Arc<ReceiverStats>,
}

impl ExportSender {
    pub(super) async fn run(self: Arc<Self>) {
        let delays = backoff::equal_jittered(BREAKER_DELAY_FIRST, BREAKER_DELAY_MAX);
        let policy = failure_policy::consecutive_failures(FAILURES_MAX, delays);
        let breaker = failsafe::StateMachine::new(policy, ());
        let mut orders = BTreeMap::new();
        let mut readers: Vec<MemberId> = Vec::new();
        loop {
            let current = self.telemetry.readers();
            if current != readers {
                // Learn how far the previous exporter of a source got before taking it over.
                self.ledger.exchange(&self.telemetry).await;
                readers.clone_from(&current);
            }
            let this = Arc::clone(&self);
            let due;
            (due, orders) = run_blocking(move || (this.plan(&current, &mut orders), orders)).await;
            let is_permitted = breaker.is_call_permitted();
            self.stats.breaker_open.set(i64::from(!is_permitted));
            let mut has_more = false;
            if is_permitted && !due.is_empty() {
                let sent_before = self.stats.sent_samples.get();
                let result = self.send_round(due, &readers).await;
                // A large fleet's round has many requests, and rare failures must not stop it.
                if result.is_ok() || self.stats.sent_samples.get() > sent_before {
                    breaker.on_success();
                }
                has_more = result.unwrap_or_else(|error| {
                    tracing::warn!(receiver = %self.endpoint.name, %error, "cannot export samples");
                    self.stats.failed_requests.inc();
                    breaker.on_error();
                    false
                });
            }
            if !has_more {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the span that is due for each source, and updates the lag.
    fn plan(
        &self,
        readers: &[MemberId],
        orders: &mut BTreeMap<Peer, ExportOrder>,
    ) -> Vec<(Peer, TimeSpan)> {
        let (store, clock) = (&self.telemetry.store, self.telemetry.clock);
        let (state, now) = (self.telemetry.cluster.state(), self.telemetry.now());
        let (mut previous, mut due, mut oldest) = (mem::take(orders), Vec::new(), now);
        // A source that is not in the state has no name to label its series with.
        let is_known = |source: &Peer| match *source {
            Peer::Host(id) => state.host(id).is_some(),
            Peer::Member(id) => state.member(id).is_some(),
        };
        for source in self.telemetry.assigned(readers).into_iter().filter(is_known) {
            let (added_at, sent) = self.ledger.progress(&self.endpoint.name, source);
            let start = added_at.max(store.floor(source, Tier::Raw));
            let stored = store.coverage(source, Tier::Raw);
            let mut order = previous.remove(&source).unwrap_or_default();
            if let Some(backlog) = order.backlog(&stored, &sent, start, clock.now()) {
                oldest = oldest.min(backlog.oldest);
                due.extend(backlog.next.map(|span| (source, span)));
                orders.insert(source, order);
            }
        }
        self.stats.lag_s.set(((now.0 - oldest.0) / 1000).cast_signed());
        // A failure ends the round, so in a fixed order one source could starve those after it.
        due.shuffle(&mut rand::rng());
        due
    }

    /// Sends up to one page of each span. Returns whether rows remain.
    async fn send_round(
        self: &Arc<Self>,
        due: Vec<(Peer, TimeSpan)>,
        readers: &[MemberId],
    ) -> Result<bool, ExportError> {
        let (mut fresh, mut has_more) = (RequestRows::new(), false);
        for (source, span) in due {
            if self.telemetry.readers() != readers {
                // Another member may be exporting these sources now.
                return Ok(true);
            }
            let this = Arc::clone(self);
            let rows = run_blocking(move || this.read(source, span)).await;
            let Some((_, last)) = rows.last() else { continue };
            has_more |= last.span().through < span.through;
            let now = self.telemetry.now();
            let is_old = rows[0].1.times()[0] + FRESH_AGE_MAX < now;
            if is_old || sample_count(&rows) > REQUEST_SAMPLES {
                let deadline = self.telemetry.clock.now() + SOURCE_TURN;
                for request in split_rows(&rows, REQUEST_ROWS_MAX) {
                    self.deliver(request).await?;
                    if self.telemetry.clock.now() > deadline {
                        has_more = true;
                        break;
                    }
                }
                continue;
            }
            fresh.extend(rows);
            if sample_count(&fresh) >= REQUEST_SAMPLES {
                self.deliver(mem::take(&mut fresh)).await?;
            }
        }
        self.deliver(fresh).await?;
        Ok(has_more)
    }

    /// Reads the oldest rows of `span`, and marks the time before them as sent.
    fn read(&self, source: Peer, span: TimeSpan) -> RequestRows {
        let batches = match self.telemetry.store.read(source, Tier::Raw, span, PAGE_SAMPLES) {
            Ok(batches) => batches,
            Err(error) => {
                tracing::warn!(%source, %error, "cannot read samples for export");
                return Vec::new();
            }
        };
        // Coverage can include time without rows. Marking it out of order would make the rows
        // before it look late, so only the leading part is marked and the read ends at the next.
        let mut end = batches.first().map_or(span.through, |batch| batch.span().after);
        if span.after < end {
            self.ledger.mark_sent(&self.endpoint.name, source, TimeSpan { through: end, ..span });
        }
        let is_adjacent = |it: &Batch| it.span().after <= mem::replace(&mut end, it.span().through);
        batches.into_iter().take_while(is_adjacent).map(|batch| (source, batch)).collect()
    }

    /// Sends `rows`. A refused request is never repeated, but split until the refused rows are
    /// found: Prometheus 3.5 also refuses new rows that share a request with resent ones.
    async fn deliver(self: &Arc<Self>, rows: RequestRows) -> Result<(), ExportError> {
        let (mut stack, mut is_logged) = (vec![rows], false);
        while let Some(rows) = stack.pop() {
            let this = Arc::clone(self);
            let ((samples, result), rows) = run_blocking(move || (this.post(&rows), rows)).await;
            let dropped = match result {
                Ok(rejected) => rejected.min(samples),
                Err(error @ ExportError::Status { status: 400 | 409 | 413 | 422, .. }) => {
                    let parts = split(&rows);
                    if parts.len() > 1 {
                        stack.extend(parts.into_iter().rev());
                        continue;
                    }
                    if !mem::replace(&mut is_logged, true) {
                        let (receiver, source) = (&self.endpoint.name, rows[0].0);
                        tracing::warn!(%receiver, %source, %error, "skipping refused samples");
                    }
                    samples
                }
                Err(error) => return Err(error),
            };
            for (source, batch) in &rows {
                self.ledger.mark_sent(&self.endpoint.name, *source, batch.span());
            }
            self.stats.dropped_samples.inc_by(dropped);
            self.stats.sent_samples.inc_by(samples - dropped);
        }
        Ok(())
    }

    /// Makes one request. Returns the number of samples in it and, if it succeeded, how many of
    /// them the receiver rejected.
    fn post(&self, rows: &[(Peer, Batch)]) -> (u64, Result<u64, ExportError>) {
        let state = self.telemetry.cluster.state();
        let series = exported_series(rows, &|source, key| Some(series_labels(&state, source, key)));
        let samples: u64 = series.iter().map(|it| it.samples.len() as u64).sum();
        let result = match self.format {
            _ if samples == 0 => Ok(0),
            ExportFormat::RemoteWrite => {
                let headers = [
                    ("content-encoding", "snappy"),
                    ("x-prometheus-remote-write-version", "0.1.0"),
                ];
                self.post_body(&headers, remote_write::encode(series)).map(|_| 0)
            }
            ExportFormat::Otlp => {
                self.post_body(&[], otlp::encode(series)).map(|body| otlp::rejected_samples(&body))
            }
        };
        (samples, result)
    }

    fn post_body(&self, headers: &[(&str, &str)], body: Vec<u8>) -> Result<Vec<u8>, ExportError> {
        let mut request = self.endpoint.post()?.header("content-type", "application/x-protobuf");
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        let request = request.body(body).expect("the URL and headers are valid");
        let response = self.http.send_blocking(request)?;
        if response.status().is_success() {
            return Ok(response.into_body());
        }
        let detail =
            String::from_utf8_lossy(response.body()).chars().take(DETAIL_CHARS_MAX).collect();
        Err(ExportError::Status { status: response.status().as_u16(), detail })
    }
}

/// Splits a request by source, or by row if it has only one source.
fn split(rows: &[(Peer, Batch)]) -> Vec<RequestRows> {
    let by_source: Vec<RequestRows> = rows.chunk_by(|a, b| a.0 == b.0).map(<[_]>::to_vec).collect();
    if by_source.len() > 1 { by_source } else { split_rows(rows, 1) }
}

/// Cuts batches into requests of one to `rows_max` rows, within [`REQUEST_SAMPLES`] if possible.
fn split_rows(rows: &[(Peer, Batch)], rows_max: usize) -> Vec<RequestRows> {
    let mut requests = Vec::new();
    for (source, batch) in rows {
        let count = (REQUEST_SAMPLES / batch.layout().len().max(1)).clamp(1, rows_max);
        let mut after = batch.span().after;
        for &through in batch.times().chunks(count).filter_map(<[_]>::last) {
            requests.extend(batch.slice(TimeSpan { after, through }).map(|it| vec![(*source, it)]));
            after = through;
        }
    }
    requests
}

fn sample_count(rows: &[(Peer, Batch)]) -> usize {
    rows.iter().map(|(_, batch)| batch.values().len()).sum()
}
