//! Adapts ACP, NovaCron's congestion controller, to quinn-proto's controller interface.
//!
//! quinn-proto lets a controller set the congestion window, but not the pacing. The driver
//! therefore does the pacing: it asks ACP for a byte budget and polls quinn-proto for only that
//! many bytes. The window reported to quinn-proto is just an on/off switch. A one-byte window
//! blocks sending. A huge window allows sending and disables quinn-proto's own pacing.
//!
//! While blocked, quinn-proto still sends loss probes, but it withholds ACKs if it has other data
//! queued. The driver therefore never leaves data queued in quinn-proto.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport_core::acp::{Acp, LossSeverity};
use parking_lot::{Mutex, MutexGuard};
use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics};

use super::relay_window::RelayWindow;
use super::throughput::ThroughputMeter;
use super::tunnel::TunnelMode;

/// Congestion window reported to quinn-proto while sending is allowed. A window above 4 GiB
/// disables quinn-proto's own pacing.
const WINDOW_OPEN: u64 = 1 << 40;
/// Bytes that urgent traffic may send while congestion control blocks other data: enough for a few
/// commands.
const OVERDRAFT_BYTES: u64 = 4 << 10;
/// Upper bound on the result of [`burst_min`], the smallest batch of packets that is worth a system
/// call.
const BURST_TARGET_BYTES: u64 = 48 << 10;
/// The smallest batch on a relayed path, a quarter of its smallest window.
const RELAY_BURST_MIN_BYTES: u64 = 8 << 10;
/// Congestion window reported to quinn-proto to stop it from sending. quinn-proto does not allow
/// zero.
const WINDOW_CLOSED: u64 = 1;

/// Creates an instance of NovaCron's congestion controller (ACP) for each network path.
#[derive(Debug, Default)]
pub(crate) struct AcpFactory;

impl ControllerFactory for AcpFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        // Unit tests run in virtual time and must not depend on the wall clock.
        let origin = Duration::from_millis(if cfg!(test) { 0 } else { crate::clock::now().0 });
        let acp = Acp::new(Duration::ZERO, current_mtu).with_origin(origin);
        let throughput = ThroughputMeter::default();
        let state = Mutex::new(CongestionState {
            acp,
            throughput,
            relay: None,
            delivered_bytes: 0,
            overdraft: 0,
            in_overdraft: false,
            acked: None,
        });
        let (open, tcp_paced) = (AtomicBool::new(true), AtomicBool::new(false));
        let path = Arc::new(PathCongestion { epoch: now, open, tcp_paced, state });
        Box::new(AcpController { path, acked: None })
    }
}

/// Congestion state of one network path. quinn-proto reports ACKs and losses to it, and the driver
/// takes its send budget from it.
#[derive(Debug)]
pub(super) struct PathCongestion {
    epoch: Instant,
    /// Whether quinn-proto may send. This flag selects the congestion window reported to
    /// quinn-proto. It is read for every packet, under the connection lock.
    open: AtomicBool,
    /// Whether packets go through a plain TCP tunnel to a nearby host (the fast path). TCP alone
    /// then limits the send rate. Our congestion controller is bypassed, because it would mistake
    /// CPU scheduling delay for congestion.
    tcp_paced: AtomicBool,
    state: Mutex<CongestionState>,
}

#[derive(Debug)]
struct CongestionState {
    acp: Acp,
    throughput: ThroughputMeter,
    /// Decides what is sent, in place of `acp`, while a member relays the packets.
    relay: Option<RelayWindow>,
    delivered_bytes: u64,
    /// Bytes of urgent data that may still be sent while congestion control blocks other data.
    overdraft: u64,
    /// Whether the packets being sent are urgent ones that may exceed the congestion limit. Their
    /// size is then subtracted from `overdraft`.
    in_overdraft: bool,
    /// The latest ACK, if it has not been reported to the congestion controller yet. The report is
    /// deferred because the same packet may also contain a timestamp from the peer, and the
    /// controller needs both together.
    acked: Option<PendingAck>,
}

#[derive(Debug)]
struct PendingAck {
    now: Duration,
    in_flight: u64,
    /// Bytes acknowledged, and the send time of the newest acknowledged packet.
    newest: Option<(u64, Duration)>,
}

impl CongestionState {
    /// Reports the ACK stored in `self.acked` to the congestion controller. `clock` is the time at
    /// which the peer sent the ACK, by the peer's clock, if known.
    fn flush_ack(&mut self, clock: Option<Duration>) {
        let Some(PendingAck { now, in_flight, newest }) = self.acked.take() else { return };
        if let Some((bytes, sent)) = newest {
            self.delivered_bytes += bytes;
            self.acp.handle_acked(now, sent, bytes);
            self.throughput.handle_acked(now, bytes, in_flight);
        }
        if let Some(relay) = &mut self.relay {
            newest.inspect(|&(bytes, sent)| relay.handle_acked(now, sent, ByteCount(bytes)));
            relay.set_in_flight(ByteCount(in_flight));
        }
        self.acp.handle_acks_end(now, in_flight, clock);
    }
}

impl PathCongestion {
    /// Returns the congestion state of a connection's current path.
    pub(super) fn of(quic: &quinn_proto::Connection) -> Arc<Self> {
        let controller = quic.congestion_state().clone_box().into_any();
        let congestion = controller.downcast::<AcpController>();
        Arc::clone(&congestion.expect("every connection's controllers come from AcpFactory").path)
    }

    /// Returns the bytes that congestion control allows to be sent now, and blocks quinn-proto from
    /// sending if that is zero.
    pub(super) fn budget(&self, now: Instant) -> u64 {
        let mut state = self.lock();
        if self.is_tcp_paced() {
            state.in_overdraft = false;
            self.open();
            return u64::MAX;
        }
        let budget = state.acp.send_budget(self.since(now));
        // Sending a few packets after every ACK would waste system calls. Wait until further ACKs
        // make room for a larger batch. Do not wait if no data is in flight, because no ACK would
        // arrive.
        let waits = budget < burst_min(&state.acp)
            && state.acp.window_available_bytes() < state.acp.cwnd_bytes();
        let budget = match state.relay.as_ref().map(|it| it.available().0) {
            Some(available) if available >= RELAY_BURST_MIN_BYTES => available,
            None if !waits => budget,
            _ => 0,
        };
        state.in_overdraft = false;
        if budget > 0 {
            state.overdraft = OVERDRAFT_BYTES;
        }
        self.open.store(budget > 0, Ordering::Relaxed);
        budget
    }

    /// Selects what limits the send rate, by the kind of tunnel that the packets take.
    pub(super) fn set_tunnel(&self, mode: Option<TunnelMode>) {
        self.tcp_paced.store(mode == Some(TunnelMode::Plain), Ordering::Relaxed);
        let relay = &mut self.state.lock().relay;
        *relay = (mode == Some(TunnelMode::Relay)).then(|| relay.take().unwrap_or_default());
    }

    pub(super) fn is_tcp_paced(&self) -> bool {
        self.tcp_paced.load(Ordering::Relaxed)
    }

    /// Allows quinn-proto to send regardless of the congestion limit.
    pub(super) fn open(&self) {
        self.open.store(true, Ordering::Relaxed);
    }

    /// Urgent messages may exceed the congestion limit by a small allowance. Returns the bytes left
    /// in that allowance, and lets quinn-proto send if any are left.
    pub(super) fn overdraft(&self) -> u64 {
        let mut state = self.lock();
        state.in_overdraft = true;
        self.open.store(state.overdraft > 0, Ordering::Relaxed);
        state.overdraft
    }

    /// Reports the latest ACK to the congestion controller, together with `clock`, the peer's
    /// timestamp from the same packet.
    pub(super) fn handle_clock(&self, clock: Duration) {
        self.state.lock().flush_ack(Some(clock));
    }

    /// Records that ack-eliciting packets were sent.
    pub(super) fn sent(&self, now: Instant, bytes: u64) {
        let mut state = self.lock();
        state.acp.handle_sent(self.since(now), bytes);
        state.relay.iter_mut().for_each(|it| it.handle_sent(ByteCount(bytes)));
        if state.in_overdraft {
            state.overdraft = state.overdraft.saturating_sub(bytes);
        }
    }

    /// Records that the sender was application-limited.
    pub(super) fn app_limited(&self, now: Instant) {
        self.lock().acp.handle_app_limited(self.since(now));
    }

    /// Returns the time at which the pacer next allows sending.
    pub(super) fn timeout(&self) -> Option<Instant> {
        let state = self.lock();
        let at = state.acp.poll_timeout().filter(|_| !self.is_tcp_paced() && state.relay.is_none());
        at.map(|at| self.epoch + at)
    }

    /// Tells the congestion controller that the connection moved to this network path from the path
    /// `old`. Carries over the total of acknowledged bytes.
    ///
    /// `old` may be `self`, because quinn-proto keeps the controller if only the peer's port
    /// changes.
    pub(super) fn take_over_from(&self, now: Instant, old: &Self) {
        let delivered_bytes = old.delivered_bytes();
        let mut state = self.lock();
        state.delivered_bytes = delivered_bytes;
        state.relay = None;
        state.acp.handle_path_changed(self.since(now));
    }

    /// Returns this connection's estimated share of the bottleneck bandwidth.
    pub(super) fn bandwidth(&self) -> Bitrate {
        let state = self.lock();
        let carried = state.throughput.rate().filter(|_| self.is_tcp_paced());
        carried.unwrap_or_else(|| state.acp.bandwidth())
    }

    /// Bytes of all packets that were acknowledged, on this path and those before it.
    pub(super) fn delivered_bytes(&self) -> u64 {
        self.lock().delivered_bytes
    }

    /// Calls `with_acp` with read access to the congestion controller.
    pub(super) fn with_acp<T>(&self, with_acp: impl FnOnce(&Acp) -> T) -> T {
        with_acp(&self.lock().acp)
    }

    fn since(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.epoch)
    }

    fn lock(&self) -> MutexGuard<'_, CongestionState> {
        let mut state = self.state.lock();
        state.flush_ack(None);
        state
    }
}

/// Returns the minimum size in bytes of a packet burst. Smaller bursts would waste system calls.
fn burst_min(acp: &Acp) -> u64 {
    let millisecond = acp.bandwidth() * Duration::from_millis(1);
    BURST_TARGET_BYTES.min(millisecond.0).min(acp.cwnd_bytes() / 4)
}

/// Implements quinn-proto's congestion [`Controller`] trait by forwarding to the shared
/// [`PathCongestion`].
#[derive(Debug, Clone)]
struct AcpController {
    path: Arc<PathCongestion>,
    /// Bytes acknowledged so far by the current ACK frame, and the send time of the newest of those
    /// packets.
    acked: Option<(u64, Instant)>,
}

impl Controller for AcpController {
    fn on_ack(&mut self, _: Instant, sent: Instant, bytes: u64, _: bool, _: &RttEstimator) {
        let (acked, newest) = self.acked.get_or_insert((0, sent));
        *acked += bytes;
        *newest = sent.max(*newest);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        let newest = self.acked.take().map(|(bytes, newest)| (bytes, self.path.since(newest)));
        let acked = PendingAck { now: self.path.since(now), in_flight, newest };
        self.path.lock().acked = Some(acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        let persistence =
            if persistent { LossSeverity::Persistent } else { LossSeverity::Transient };
        let (now, sent) = (self.path.since(now), self.path.since(sent));
        let mut state = self.path.lock();
        state.acp.handle_lost(now, sent, lost, persistence);
        state.relay.iter_mut().for_each(|it| it.handle_lost(ByteCount(lost)));
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.path.lock().acp.handle_mtu(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.path.open.load(Ordering::Relaxed) { WINDOW_OPEN } else { WINDOW_CLOSED }
    }

    fn metrics(&self) -> ControllerMetrics {
        let state = self.path.lock();
        let mut metrics = ControllerMetrics::default();
        metrics.congestion_window = state.acp.cwnd_bytes();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.path.lock().acp.cwnd_bytes()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
