//! ACP as quinn-proto's congestion controller.
//!
//! quinn-proto asks a controller for one number, the window, and paces by a formula of its own.
//! Here the driver asks ACP how much may leave before it polls for packets, and limits the poll to
//! that. So the window that quinn-proto sees is a gate: shut, or so wide that it switches
//! quinn-proto's own pacing off. Probes pass a shut gate, as they must; acknowledgements do while
//! quinn-proto has nothing else to send, so the driver leaves nothing behind there.

use std::any::Any;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use novacron_protocol::Bitrate;
use novacron_transport_core::acp::{Acp, Persistence};
use quinn_proto::RttEstimator;
use quinn_proto::congestion::{Controller, ControllerFactory, ControllerMetrics};

use super::throughput::Throughput;

/// A window that switches quinn-proto's pacing off, which it does beyond 4 GiB.
const OPEN: u64 = 1 << 40;
/// What urgent classes may send between two openings of the gate: a few commands, no flood.
const OVERDRAFT_BYTES: u64 = 4 << 10;
/// The largest burst that is waited for.
const BURST_WAITED_FOR_BYTES: u64 = 48 << 10;
/// Zero is not allowed.
const SHUT: u64 = 1;

/// Makes a controller for each path.
#[derive(Debug, Default)]
pub(crate) struct AcpFactory;

impl ControllerFactory for AcpFactory {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let acp = Acp::new(Duration::ZERO, current_mtu);
        let throughput = Throughput::default();
        let state = Mutex::new(State {
            acp,
            throughput,
            delivered_bytes: 0,
            overdraft: 0,
            on_credit: false,
            acked: None,
        });
        let (open, left_to_tcp) = (AtomicBool::new(true), AtomicBool::new(false));
        let path = Arc::new(Path { epoch: now, open, left_to_tcp, state });
        Box::new(Congestion { path, acked: None })
    }
}

/// One path's ACP, shared by quinn-proto, which reports to it, and the driver, which obeys it.
#[derive(Debug)]
pub(super) struct Path {
    epoch: Instant,
    /// The gate. quinn-proto looks at it for every packet, always behind its connection's lock.
    open: AtomicBool,
    /// TCP carries the packets, and ACP only looks on. Between hosts so close what it would take for a queue is mostly
    /// processors that are late, and it would wait for a guest's hypervisor as for a slow link.
    left_to_tcp: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    acp: Acp,
    throughput: Throughput,
    delivered_bytes: u64,
    /// Bytes that may leave although the gate is shut.
    overdraft: u64,
    /// What leaves now does so by that.
    on_credit: bool,
    /// The last acknowledgement, which ACP has not been told of: the peer's clock comes behind it in the
    /// same packet, and ACP wants both at once.
    acked: Option<Acked>,
}

#[derive(Debug)]
struct Acked {
    now: Duration,
    in_flight: u64,
    /// What it has brought, and when the newest of it had left.
    newest: Option<(u64, Duration)>,
}

impl State {
    /// Tells ACP of the last acknowledgement, and of the clock that came with it.
    fn settle(&mut self, clock: Option<Duration>) {
        let Some(Acked { now, in_flight, newest }) = self.acked.take() else { return };
        if let Some((bytes, sent)) = newest {
            self.delivered_bytes += bytes;
            self.acp.handle_acked(now, sent, bytes);
            self.throughput.handle_acked(now, bytes, in_flight);
        }
        self.acp.handle_acks_end(now, in_flight, clock);
    }
}

impl Path {
    /// The ACP of a connection's current path.
    pub(super) fn of(quic: &quinn_proto::Connection) -> Arc<Self> {
        let controller = quic.congestion_state().clone_box().into_any();
        let congestion = controller.downcast::<Congestion>();
        Arc::clone(&congestion.expect("every connection's controllers come from AcpFactory").path)
    }

    /// Bytes that may leave now; opens or shuts the gate accordingly.
    pub(super) fn budget(&self, now: Instant) -> u64 {
        let mut state = self.lock();
        if self.is_left_to_tcp() {
            state.on_credit = false;
            self.open();
            return u64::MAX;
        }
        let budget = state.acp.send_budget(self.since(now));
        // Each acknowledgement opens the window by a few packets. They wait until a burst of them
        // may leave, unless there is nothing in flight that could bring more room.
        let waits =
            budget < burst_min(&state.acp) && state.acp.room_bytes() < state.acp.cwnd_bytes();
        let budget = if waits { 0 } else { budget };
        state.on_credit = false;
        if budget > 0 {
            state.overdraft = OVERDRAFT_BYTES;
        }
        self.open.store(budget > 0, Ordering::Relaxed);
        budget
    }

    /// Says whether TCP alone limits what leaves.
    pub(super) fn leave_to_tcp(&self, is_left: bool) {
        self.left_to_tcp.store(is_left, Ordering::Relaxed);
    }

    pub(super) fn is_left_to_tcp(&self) -> bool {
        self.left_to_tcp.load(Ordering::Relaxed)
    }

    /// Opens the gate for whatever is left.
    pub(super) fn open(&self) {
        self.open.store(true, Ordering::Relaxed);
    }

    /// What may leave nevertheless, and opens the gate for it.
    pub(super) fn overdraft(&self) -> u64 {
        let mut state = self.lock();
        state.on_credit = true;
        self.open.store(state.overdraft > 0, Ordering::Relaxed);
        state.overdraft
    }

    /// The packet that QUIC has just handled told the peer's clock.
    pub(super) fn handle_clock(&self, clock: Duration) {
        self.lock_unsettled().settle(Some(clock));
    }

    /// Something that wants an acknowledgement has left.
    pub(super) fn sent(&self, now: Instant, bytes: u64) {
        let mut state = self.lock();
        state.acp.handle_sent(self.since(now), bytes);
        if state.on_credit {
            state.overdraft = state.overdraft.saturating_sub(bytes);
        }
    }

    /// More might have left than there was to send.
    pub(super) fn app_limited(&self, now: Instant) {
        self.lock().acp.handle_app_limited(self.since(now));
    }

    /// When to ask for the budget again.
    pub(super) fn timeout(&self) -> Option<Instant> {
        let at = if self.is_left_to_tcp() { None } else { self.lock().acp.poll_timeout() };
        at.map(|at| self.epoch + at)
    }

    /// Packets take this path instead of `old`, which is the same one where only the peer's port has changed.
    pub(super) fn follow(&self, now: Instant, old: &Self) {
        let delivered_bytes = old.delivered_bytes();
        let mut state = self.lock();
        state.delivered_bytes = delivered_bytes;
        state.acp.handle_path_changed(self.since(now));
    }

    /// Our share of the bottleneck, as far as it is known.
    pub(super) fn bandwidth(&self) -> Bitrate {
        let state = self.lock();
        let carried = state.throughput.rate().filter(|_| self.is_left_to_tcp());
        carried.unwrap_or_else(|| state.acp.bandwidth())
    }

    /// Bytes of all packets that were acknowledged, on this path and those before it.
    pub(super) fn delivered_bytes(&self) -> u64 {
        self.lock().delivered_bytes
    }

    /// Looks at ACP itself.
    pub(super) fn look<T>(&self, look: impl FnOnce(&Acp) -> T) -> T {
        look(&self.lock().acp)
    }

    fn since(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.epoch)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let mut state = self.lock_unsettled();
        state.settle(None);
        state
    }

    fn lock_unsettled(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Bytes worth a system call: up to a millisecond of the path, and a quarter of the window.
fn burst_min(acp: &Acp) -> u64 {
    let millisecond = acp.bandwidth() * Duration::from_millis(1);
    BURST_WAITED_FOR_BYTES.min(millisecond.0).min(acp.cwnd_bytes() / 4)
}

/// What quinn-proto holds.
#[derive(Debug, Clone)]
struct Congestion {
    path: Arc<Path>,
    /// What the acknowledgement at hand has brought so far, and when the newest of it had left.
    acked: Option<(u64, Instant)>,
}

impl Controller for Congestion {
    fn on_ack(&mut self, _: Instant, sent: Instant, bytes: u64, _: bool, _: &RttEstimator) {
        let (acked, newest) = self.acked.get_or_insert((0, sent));
        *acked += bytes;
        *newest = sent.max(*newest);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, _: bool, _: Option<u64>) {
        let newest = self.acked.take().map(|(bytes, newest)| (bytes, self.path.since(newest)));
        let acked = Acked { now: self.path.since(now), in_flight, newest };
        self.path.lock().acked = Some(acked);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, persistent: bool, lost: u64) {
        let persistence = if persistent { Persistence::Persistent } else { Persistence::Passing };
        let (now, sent) = (self.path.since(now), self.path.since(sent));
        self.path.lock().acp.handle_lost(now, sent, lost, persistence);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.path.lock().acp.handle_mtu(new_mtu);
    }

    fn window(&self) -> u64 {
        if self.path.open.load(Ordering::Relaxed) { OPEN } else { SHUT }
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
