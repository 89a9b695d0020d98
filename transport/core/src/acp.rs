//! ACP, the sans-I/O congestion controller of DWCP (NovaCron's QUIC-based transport).
//!
//! Like BBR, ACP models a path by its bottleneck rate and its base RTT. Unlike BBR, it does not
//! probe by overshooting. It keeps a standing queue of about a millisecond, enough to keep the
//! bottleneck busy. While a queue exists, the delivery rate equals this flow's share of the
//! bottleneck. Without a queue the path has spare capacity, and the rate increases in growing
//! steps.
//!
//! ```text
//!            queue or plateau            drained
//!  Starting ------------------> Draining -------> Steady <------> ProbingRtt (every few seconds)
//!     ^                                           |    ^
//!     | persistent loss (from any)  queue persists|    | no cross traffic
//!     +---                                        v    |
//!                                               Competing
//! ```
//!
//! Once per [`epoch`] (about one RTT), the [`steady`] control law compares the queueing delay `q`
//! with its target `q_t`:
//!
//! * `q` near `q_t`: `rate` follows the delivery rate. Pacing is adjusted by `(q_t - q) / 2T`,
//!   which removes the error within two round trips `T`.
//! * No queue: `rate` grows by a step that doubles each epoch.
//! * `q` far above `q_t`: `rate` drops to the delivery rate. If the queue persists, cross traffic
//!   is filling it, and ACP competes using a [`cubic`] window.
//!
//! `q_t` falls with the square root of the rate. Flows that share a bottleneck see the same queue,
//! so faster flows slow down and slower flows speed up until their rates are equal. The idea is
//! from Copa (Arun and Balakrishnan, NSDI 2018), with a curve that tolerates OS scheduling noise.
//!
//! Two patterns in the rate's [`trend`] change the strategy. After a gradual decline, a [`hold`]
//! tests for cross traffic, and a competing flow then measures and corrects its [`share`]. Repeated
//! jumps indicate a link of [`variable`] capacity, which needs a longer queue.
//!
//! Random loss is estimated and ignored ([`loss`]). Peer timestamps separate reverse-path queueing,
//! where ACKs wait behind the peer's bulk data, from forward-path queueing ([`transit`]).
//!
//! The driver reports events through `handle_*`, calls [`Acp::send_budget`] before sending, and
//! wakes up at [`Acp::poll_timeout`].

mod base_rtt;
mod compete;
mod cubic;
mod epoch;
mod hold;
mod loss;
mod meter;
mod pacer;
mod share;
mod start;
mod state;
mod steady;
mod transit;
mod trend;
mod variable;

use std::time::Duration;

use novacron_protocol::types::unit::Bitrate;

pub use state::AcpState;

use base_rtt::BaseRtt;
use compete::CompeteState;
use epoch::Epoch;
use hold::HoldState;
use loss::LossFloor;
use meter::DeliveryMeter;
use pacer::Pacer;
use share::ShareCorrection;
use start::{JoinedPath, StartupState};
use steady::SteadyState;
use transit::{OneWayDelay, TimestampedAck};
use trend::RateTrend;
use variable::VariableState;

/// Severity of a packet loss event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossSeverity {
    /// Only some packets were lost. The congestion controller's bandwidth and RTT estimates remain
    /// valid.
    Transient,
    /// Persistent congestion (RFC 9002, section 7.6): all packets were lost for several timeouts.
    Persistent,
}

/// Congestion controller for one connection path. Timestamps are relative to an arbitrary origin.
#[derive(Debug, Clone)]
pub struct Acp {
    mtu: u64,
    phase: AcpPhase,
    /// Estimated share of the bottleneck, in bytes per second. Zero before the first delivery.
    rate: f64,
    cwnd: u64,
    in_flight: u64,
    /// Queueing delay measured in the last control interval (about one RTT).
    queue: Duration,
    base: BaseRtt,
    transit: OneWayDelay,
    meter: DeliveryMeter,
    epoch: Epoch,
    loss: LossFloor,
    pacer: Pacer,
    batch: AckBatch,
    /// Decaying maximum of the bytes acknowledged by a single ACK frame.
    ack_burst_bytes: f64,
    /// Packets sent up to this time were application-limited and do not measure path capacity.
    app_limited_at: Option<Duration>,
    start: StartupState,
    steady: SteadyState,
    /// Unix time that corresponds to the timestamp zero.
    origin: Duration,
    joined: Option<JoinedPath>,
    trend: RateTrend,
    correction: ShareCorrection,
}

#[derive(Debug, Clone)]
enum AcpPhase {
    Starting,
    Draining {
        until: Duration,
    },
    Steady,
    /// Measuring the path's minimum RTT. The flow sends at `gain` times its estimated bandwidth, so
    /// that the bottleneck queue drains.
    ProbingRtt {
        until: Duration,
        gain: f64,
    },
    Variable {
        variable: VariableState,
    },
    Holding {
        hold: HoldState,
    },
    Competing {
        compete: CompeteState,
    },
}

/// Summary of the packets that the current ACK frame acknowledges: their total size and the latest
/// send time.
#[derive(Debug, Clone, Copy, Default)]
struct AckBatch {
    bytes: u64,
    newest: Duration,
}

impl Acp {
    /// Creates a controller in the startup phase.
    pub fn new(now: Duration, mtu_bytes: u16) -> Self {
        let mtu = u64::from(mtu_bytes);
        Self {
            mtu,
            phase: AcpPhase::Starting,
            rate: 0.0,
            cwnd: WINDOW_UNPACED * mtu,
            in_flight: 0,
            queue: Duration::ZERO,
            base: BaseRtt::new(now),
            transit: OneWayDelay::new(now),
            meter: DeliveryMeter::new(now),
            epoch: Epoch::new(now, Duration::ZERO, Duration::ZERO),
            loss: LossFloor::default(),
            pacer: Pacer::new(now, mtu),
            batch: AckBatch::default(),
            ack_burst_bytes: 0.0,
            app_limited_at: None,
            start: StartupState::new((WINDOW_INITIAL * mtu) as f64),
            steady: SteadyState::default(),
            origin: Duration::ZERO,
            joined: None,
            trend: RateTrend::default(),
            correction: ShareCorrection::default(),
        }
    }

    /// Sets the Unix time that corresponds to the timestamp zero. Flows that agree on the time to
    /// about 50 ms can tell each other from cross traffic.
    #[must_use]
    pub fn with_origin(self, origin: Duration) -> Self {
        Self { origin, ..self }
    }

    /// Records that an ack-eliciting packet was sent.
    pub fn handle_sent(&mut self, now: Duration, bytes: u64) {
        self.in_flight += bytes;
        self.pacer.handle_sent(now, bytes);
    }

    /// Records the ACK of one packet, which was sent at time `sent`. Call [`Acp::handle_acks_end`]
    /// after the last packet of the ACK frame.
    pub fn handle_acked(&mut self, _now: Duration, sent: Duration, bytes: u64) {
        self.batch.bytes += bytes;
        self.batch.newest = self.batch.newest.max(sent);
    }

    /// Finishes processing an ACK frame. `clock` is the peer's send timestamp, if the frame has
    /// one.
    pub fn handle_acks_end(
        &mut self,
        now: Duration,
        in_flight_bytes: u64,
        clock: Option<Duration>,
    ) {
        self.in_flight = in_flight_bytes;
        let batch = std::mem::take(&mut self.batch);
        if batch.bytes == 0 {
            return;
        }
        let rtt = now.saturating_sub(batch.newest);
        self.ack_burst_bytes =
            self.ack_burst_bytes.max(batch.bytes as f64).min(ACK_BURST_BYTES_MAX);
        self.base.handle_sample(now, rtt);
        let base = self.base();
        let rtt = match clock {
            Some(clock) => self.transit.handle_timestamp(
                now,
                TimestampedAck { sent: batch.newest, clock, rtt },
                base,
            ),
            None => rtt,
        };
        self.meter.handle_delivered(now, batch.bytes, base / 16);
        self.epoch.handle_acked(now, rtt, batch.bytes);
        if self.app_limited_at.is_some_and(|at| batch.newest <= at) {
            self.epoch.handle_app_limited();
        }
        match &mut self.phase {
            AcpPhase::Starting => self.handle_acks_starting(now, rtt, batch.bytes),
            AcpPhase::Draining { until }
                if self.in_flight as f64
                    <= self.rate * (base + self.transit.reverse_delay()).as_secs_f64()
                    || now >= *until =>
            {
                self.enter_steady(now);
            }
            AcpPhase::Variable { variable } => variable.handle_rtt(now, rtt, base, &self.meter),
            AcpPhase::Competing { compete } => compete.handle_acked(now, rtt, batch.bytes),
            _ => {}
        }
        if let Some(sample) = self.epoch.finish(now, batch.newest, self.transit.reverse_delay()) {
            self.transit.handle_epoch();
            self.pacer.handle_epoch();
            self.epoch = Epoch::new(now, sample.rtt, self.transit.reverse_delay());
            self.queue = sample.rtt.saturating_sub(base);
            self.ack_burst_bytes *= ACK_BURST_DECAY;
            self.handle_epoch(now, &sample);
        }
        self.apply(now);
    }

    /// Records `lost_bytes` as lost. `sent` is the send time of the newest lost packet.
    pub fn handle_lost(
        &mut self,
        now: Duration,
        sent: Duration,
        lost_bytes: u64,
        severity: LossSeverity,
    ) {
        self.in_flight = self.in_flight.saturating_sub(lost_bytes);
        self.epoch.handle_lost(lost_bytes);
        if severity == LossSeverity::Persistent {
            self.restart(now, RESUME_SHARE);
        } else if let AcpPhase::Competing { compete } = &mut self.phase {
            compete.handle_lost(now, sent);
        }
        self.apply(now);
    }

    /// Updates the path MTU.
    pub fn handle_mtu(&mut self, mtu_bytes: u16) {
        self.mtu = u64::from(mtu_bytes);
        self.pacer.set_mtu(self.mtu);
    }

    /// Records that the application had no data although the send budget allowed more.
    pub fn handle_app_limited(&mut self, now: Duration) {
        self.app_limited_at = Some(now);
        self.pacer.handle_idle();
        self.epoch.handle_app_limited();
    }

    /// Discards the RTT and loss estimates after the local or remote address changed.
    ///
    /// Slow start resumes from a fraction of the previous rate, because the new path is rarely an
    /// order of magnitude slower.
    pub fn handle_path_changed(&mut self, now: Duration) {
        self.base.forget();
        self.transit.forget();
        self.loss.forget();
        // Packets in flight to the old address will not produce usable ACKs.
        self.in_flight = 0;
        self.restart(now, RESUME_SHARE);
        self.apply(now);
    }

    /// Returns the bytes that the congestion window and the pacer allow to be sent at `now`.
    pub fn send_budget(&mut self, now: Duration) -> u64 {
        let window = self.cwnd.saturating_sub(self.in_flight);
        if window < self.mtu {
            self.pacer.handle_blocked(now);
            return 0;
        }
        self.pacer.budget(now).min(window)
    }

    /// Returns the time at which the pacer next allows sending. `None` if sending is allowed now or
    /// the window is full.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let has_window = self.cwnd >= self.in_flight + self.mtu;
        has_window.then(|| self.pacer.ready_at()).flatten()
    }

    /// Returns the congestion window.
    pub fn cwnd_bytes(&self) -> u64 {
        self.cwnd
    }

    /// Returns the unused part of the congestion window.
    pub fn window_available_bytes(&self) -> u64 {
        self.cwnd.saturating_sub(self.in_flight)
    }

    /// Returns the send rate used when the connection is not application-limited.
    pub fn pacing_rate(&self) -> Bitrate {
        bitrate(self.pacing())
    }

    /// Returns this flow's estimated share of the bottleneck bandwidth.
    pub fn bandwidth(&self) -> Bitrate {
        bitrate(self.rate)
    }

    /// Returns the base RTT (without queueing delay), or zero before the first sample.
    pub fn min_rtt(&self) -> Duration {
        self.base.value().unwrap_or_default()
    }

    /// Returns the current state, for diagnostics.
    pub fn state(&self) -> AcpState {
        let (rate, queue) = (self.bandwidth(), self.queue);
        match self.phase {
            AcpPhase::Starting => AcpState::Starting { rate },
            AcpPhase::Draining { .. } => AcpState::Draining { rate, queue },
            AcpPhase::Steady if self.steady.is_rising() => AcpState::Rising { rate },
            AcpPhase::Steady if self.steady.is_yielding() => AcpState::Yielding { rate, queue },
            AcpPhase::Steady | AcpPhase::Variable { .. } | AcpPhase::Holding { .. } => {
                AcpState::Steady { rate, queue }
            }
            AcpPhase::ProbingRtt { .. } => AcpState::ProbingRtt { rate, queue },
            AcpPhase::Competing { .. } => AcpState::Competing { rate, queue },
        }
    }

    /// Re-enters slow start, beginning at `share` times the previous send rate.
    fn restart(&mut self, now: Duration, share: f64) {
        let window =
            (self.rate * share * self.base().as_secs_f64()).max((WINDOW_INITIAL * self.mtu) as f64);
        self.phase = AcpPhase::Starting;
        self.start = StartupState::new(window);
        self.steady = SteadyState::default();
        self.epoch = Epoch::new(now, self.base(), self.transit.reverse_delay());
    }

    /// Returns the base RTT, or [`RTT_INITIAL`] before the first sample.
    fn base(&self) -> Duration {
        self.base.value().unwrap_or(RTT_INITIAL)
    }

    /// Returns the pacing rate in bytes per second. Infinite before the first RTT sample.
    fn pacing(&self) -> f64 {
        let Some(base) = self.base.value() else { return f64::INFINITY };
        let seconds = (base + self.queue + self.transit.reverse_delay()).as_secs_f64();
        match &self.phase {
            AcpPhase::Starting => START_PACING * self.start.window() / seconds,
            AcpPhase::Draining { .. } => self.rate,
            AcpPhase::Steady => self.rate * (1.0 + self.steady.trim()),
            AcpPhase::ProbingRtt { gain, .. } => self.rate * gain,
            AcpPhase::Variable { variable } => variable.pacing_gain(base) * self.rate,
            AcpPhase::Holding { .. } | AcpPhase::Competing { .. } => {
                COMPETE_PACING * self.window() / seconds
            }
        }
    }

    fn window(&self) -> f64 {
        let base = (self.base() + self.transit.reverse_delay_max()).as_secs_f64();
        let paced = self.is_paced();
        match &self.phase {
            AcpPhase::Starting if self.base.value().is_none() => (WINDOW_UNPACED * self.mtu) as f64,
            AcpPhase::Starting => self.start.window(),
            AcpPhase::Draining { .. } => self.rate * base,
            AcpPhase::ProbingRtt { .. } if !paced => self.rate * base * 0.9,
            AcpPhase::Variable { variable } => {
                let target = variable.target(self.rate, self.base());
                let ack_burst = if target.is_zero() { 0.0 } else { self.ack_burst_bytes };
                variable.limit(self.rate) * (base + target.as_secs_f64()) + ack_burst
            }
            AcpPhase::Holding { hold } => hold.window_bytes(),
            AcpPhase::Steady | AcpPhase::ProbingRtt { .. } => {
                let slack = if paced { base / 4.0 + SLACK.as_secs_f64() } else { 0.0 };
                let target = self.steady.target(self.rate, self.base()).as_secs_f64();
                self.rate * (base + target + slack) + self.ack_burst_bytes
            }
            AcpPhase::Competing { compete } => compete.window_bytes(),
        }
    }

    fn is_paced(&self) -> bool {
        self.base() >= PACED_RTT_MIN || self.transit.is_queued()
    }

    /// Recomputes the congestion window and pacing rate from the bandwidth and RTT estimates.
    fn apply(&mut self, now: Duration) {
        let window = self.window().max((WINDOW_MIN * self.mtu) as f64).min(WINDOW_MAX);
        self.cwnd = window as u64;
        let rate = if self.is_paced() { self.pacing() } else { f64::INFINITY };
        self.pacer.set_round_trip(self.base());
        self.pacer.set_rate(now, rate.max((WINDOW_MIN * self.mtu) as f64));
    }
}

fn bitrate(bytes_per_second: f64) -> Bitrate {
    // The cast cannot overflow: a negative rate becomes 0 and an infinite rate becomes `u64::MAX`.
    Bitrate((bytes_per_second * 8.0) as u64)
}

/// Congestion window in packets before the first RTT sample, as in RFC 9002 and BBR.
const WINDOW_UNPACED: u64 = 10;
/// Initial congestion window in packets once the RTT is known and pacing is possible.
const WINDOW_INITIAL: u64 = 32;
/// Minimum congestion window in packets. Large enough that the peer can ACK every second packet
/// without waiting for its delayed-ACK timer.
const WINDOW_MIN: u64 = 4;
/// Maximum window in bytes: 10 Gbit/s at an RTT of 0.8 s.
const WINDOW_MAX: f64 = (1_u64 << 30) as f64;
/// RTT assumed before the first sample. Lower than RFC 9002's 333 ms, to suit paths within one
/// country.
const RTT_INITIAL: Duration = Duration::from_millis(100);
/// Pacing is disabled on paths whose minimum RTT is below this value, because the 1 ms timer
/// resolution would limit the send rate. Packets are then sent as ACKs arrive. As an exception,
/// pacing stays enabled while ACKs are delayed by a queue on the return path.
const PACED_RTT_MIN: Duration = Duration::from_micros(1_000);
/// ACK delay that the congestion window allows for. The window is enlarged by `rate * SLACK` bytes,
/// so that delayed or aggregated ACKs do not stall the sender.
const SLACK: Duration = Duration::from_millis(4);
/// Decay factor per control interval for the size of the largest recent ACK burst. A burst is
/// forgotten after about ten intervals.
const ACK_BURST_DECAY: f64 = 0.9;
/// ACKs can arrive in bursts, so the congestion window is enlarged to keep sending between bursts.
/// This is the maximum enlargement in bytes. It equals four 64 KiB GSO batches, the largest burst
/// that packet batching in the hosts causes.
const ACK_BURST_BYTES_MAX: f64 = 262_144.0;
/// Pacing gain during startup. It exceeds 1 so that pacing does not limit window growth.
const START_PACING: f64 = 1.1;
/// Pacing gain while competing with loss-based flows. Matches Linux's `tcp_pacing_ca_ratio`.
const COMPETE_PACING: f64 = 1.2;
/// After an outage, sending resumes at this fraction of the previous rate. The path is usually
/// unchanged, and slow start then regains the full rate in one RTT.
const RESUME_SHARE: f64 = 0.5;
