//! Receives samples from agents, which may report only on themselves and their own VMs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use novacron_controlplane_core::State;
use novacron_hde::telemetry::BatchDecoder;
use novacron_protocol::HostId;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, Layout, SeriesKey, TelemetryResponse, Tier};
use novacron_transport::telemetry::PushReceiver;
use novacron_transport::{IncomingCall, Session, SessionError};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::{IngestError, Telemetry, check_time};

/// An agent uses two channels. Those of its previous session may not have timed out yet.
const CHANNELS_PER_HOST_MAX: usize = 4;
/// Work after which a channel yields to other sources. Costs are measured in samples.
const TURN_COST: usize = 32_768;
const ROW_COST: usize = 16;
/// Cost of each series in a changed layout.
const SERIES_COST: usize = 16;
/// How far a host may run ahead of its rate limit. A failed turn uses up this much.
const BURST: Duration = Duration::from_secs(1);

/// For each host, the time until which it has used up its rate. Each channel holds a reference.
pub(super) type HostLimiters = parking_lot::Mutex<BTreeMap<HostId, Arc<Mutex<Instant>>>>;

/// The decoding state of one channel.
#[derive(Debug, Default)]
struct PushState {
    frames: VecDeque<Bytes>,
    decoder: BatchDecoder,
    /// The latest layout in which the host may report every series.
    allowed: Layout,
}

impl Telemetry {
    /// Serves a `Push` request from `host` until its channel ends.
    ///
    /// # Errors
    /// If the response cannot be sent.
    pub async fn serve_push(
        &self,
        session: &Session,
        host: HostId,
        call: IncomingCall,
    ) -> Result<(), SessionError> {
        let limiter = match self.admit(host) {
            Ok(limiter) => limiter,
            Err(rejection) => return call.respond(&CallResponse::Rejected(rejection)).await,
        };
        let source = Peer::Host(host);
        let have = self.blocking(move |this| this.stored_or_expired(source, Tier::Raw)).await;
        let response = CallResponse::Telemetry(TelemetryResponse::Push { now: self.now(), have });
        let mut receiver = PushReceiver::new(call.open_channel(&response).await?);
        match self.receive_pushed(session, host, &mut receiver, &limiter).await {
            Ok(()) => receiver.finish(),
            Err(error) => self.report(source, &error),
        }
        Ok(())
    }

    fn admit(&self, host: HostId) -> Result<Arc<Mutex<Instant>>, CallRejection> {
        self.check_writable().map_err(IngestError::from)?;
        // Otherwise every agent would resend its whole spool to a member that lost its disk.
        if !self.is_ready() {
            let cause = "this member is still fetching metrics, or has failed to store them";
            return Err(CallRejection::Unavailable(cause.to_owned()));
        }
        let mut limiters = self.shared.limiters.lock();
        let limiter = limiters.entry(host).or_insert_with(|| Arc::new(Mutex::new(Instant::now())));
        if Arc::strong_count(limiter) > CHANNELS_PER_HOST_MAX {
            return Err(CallRejection::Busy);
        }
        Ok(Arc::clone(limiter))
    }

    async fn receive_pushed(
        &self,
        session: &Session,
        host: HostId,
        receiver: &mut PushReceiver,
        limiter: &Mutex<Instant>,
    ) -> Result<(), IngestError> {
        let rate = self.shared.samples_per_second.get();
        let mut push = PushState::default();
        while let Some(frames) = receiver.frames().await? {
            session.count_compressed(0, frames.iter().map(Bytes::len).sum::<usize>() as u64);
            push.frames = frames.into();
            while !push.frames.is_empty() {
                let mut used_until = limiter.lock().await;
                if *used_until > Instant::now() + BURST {
                    sleep_until(*used_until - BURST).await;
                }
                let turn = move |this: &Self| (this.append_pushed(host, &mut push), push);
                let appended;
                (appended, push) = self.write(turn).await;
                *used_until = Instant::now().max(*used_until);
                let (batches, cost) = appended.inspect_err(|_| *used_until += BURST)?;
                *used_until += Duration::from_secs(cost as u64) / rate;
                let plain: usize = batches.iter().map(|it| size_of_val(it.values())).sum();
                session.count_compressed(plain as u64, 0);
                self.relay(Peer::Host(host), batches);
            }
        }
        Ok(())
    }

    /// Stores queued frames for one turn. Returns their batches and the cost of the work.
    fn append_pushed(
        &self,
        host: HostId,
        push: &mut PushState,
    ) -> Result<(Vec<Batch>, usize), IngestError> {
        let (source, now) = (Peer::Host(host), self.now());
        let (mut batches, mut cost) = (Vec::new(), 0);
        while cost < TURN_COST
            && let Some(frame) = push.frames.pop_front()
        {
            let mut batch = push.decoder.decode(&frame)?;
            check_time(&batch, now)?;
            cost += batch.values().len() + batch.times().len() * ROW_COST;
            if !Arc::ptr_eq(&push.allowed, batch.layout()) {
                cost += batch.layout().len() * SERIES_COST;
                let state = self.cluster.state();
                if batch.layout().iter().all(|key| may_report(&state, host, key)) {
                    push.allowed = Arc::clone(batch.layout());
                } else {
                    batch.retain_series(|key| may_report(&state, host, key));
                    self.report(source, &IngestError::ForeignSeries);
                }
            }
            self.append(source, Tier::Raw, &batch)?;
            batches.push(batch);
        }
        Ok((batches, cost))
    }
}

/// Unknown VMs are allowed, because a backlog can contain VMs that have since been deleted.
fn may_report(state: &State, host: HostId, key: &SeriesKey) -> bool {
    !key.metric.name.starts_with("novacron_member_")
        && key.vm.and_then(|id| state.vm(id)).is_none_or(|vm| vm.status.has_been_on(host))
}
