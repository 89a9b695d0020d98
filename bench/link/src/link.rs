//! The link model: queue, transmitter, loss and delay in sequence.

use std::time::Duration;

use crate::config::LinkConfig;
use crate::counters::Counters;
use crate::loss::LossState;
use crate::queue::Backlog;
use crate::random::{Random, fraction_at};
use crate::rate;
use crate::wire::Wire;

/// One direction of a link carrying opaque packets of type `T`. The crate documentation explains
/// how to drive it.
#[derive(Debug, Clone)]
pub struct Link<T> {
    config: LinkConfig,
    /// The link's current simulated time.
    now: Duration,
    backlog: Backlog<T>,
    sending: Option<Sending<T>>,
    wire: Wire<T>,
    /// Arrival time of the latest packet that was not reordered. Later packets never arrive
    /// earlier, so jitter alone preserves packet order.
    last_due: Duration,
    random: RandomSources,
    totals: Counters,
}

/// The packet currently being transmitted at the link rate.
#[derive(Debug, Clone)]
struct Sending<T> {
    since: Duration,
    /// Bits left to transmit at time `since`, multiplied by 10^9 so that dividing by a rate in
    /// bit/s gives nanoseconds.
    work: u128,
    /// Time at which transmission finishes, or `None` if the rate is zero.
    done: Option<Duration>,
    bytes: usize,
    packet: T,
}

#[derive(Debug, Clone)]
struct RandomSources {
    loss: LossState,
    reorder: Random,
    duplicate: Random,
    jitter_seed: u64,
}

impl<T: Clone> Link<T> {
    /// Creates an empty link whose clock starts at zero.
    pub fn new(config: LinkConfig, seed: u64) -> Self {
        let random = RandomSources {
            loss: LossState::new(Random::new(seed, 1)),
            reorder: Random::new(seed, 2),
            duplicate: Random::new(seed, 3),
            jitter_seed: seed ^ JITTER_PURPOSE,
        };
        Self {
            config,
            now: Duration::ZERO,
            backlog: Backlog::new(),
            sending: None,
            wire: Wire::new(),
            last_due: Duration::ZERO,
            random,
            totals: Counters::default(),
        }
    }

    /// Enqueues a packet of size `bytes`. Drops and losses are recorded in [`Link::counters`].
    pub fn handle_packet(&mut self, now: Duration, bytes: usize, packet: T) {
        self.advance(now);
        self.totals.entered += 1;
        self.totals.entered_bytes += bytes as u64;
        if bytes > self.config.mtu_bytes {
            self.totals.too_big += 1;
        } else if self.sending.is_none() && self.backlog.len() == 0 {
            self.send(self.now, bytes, packet);
            self.advance(now);
        } else if !self.backlog.push(&self.config.queue, self.now, bytes, packet) {
            self.totals.dropped += 1;
        }
        let waiting = self.backlog.bytes() as u64;
        self.totals.queue_bytes_peak = self.totals.queue_bytes_peak.max(waiting);
    }

    /// Returns the next packet that has arrived by `now`.
    pub fn poll_delivery(&mut self, now: Duration) -> Option<T> {
        self.poll_due(now, Duration::ZERO).map(|(_, packet)| packet)
    }

    /// Removes and returns the next packet that arrives by `now + ahead`, with its arrival time.
    /// `ahead` lets a real-time emulator deliver packets slightly early in order to batch writes.
    pub fn poll_due(&mut self, now: Duration, ahead: Duration) -> Option<(Duration, T)> {
        self.advance(now);
        let arrived = self.wire.receive(self.now + ahead)?;
        self.totals.delivered += 1;
        self.totals.delivered_bytes += arrived.bytes as u64;
        Some((arrived.due, arrived.packet))
    }

    /// Reconfigures the link at `now`. Packets already transmitted keep their arrival time; the
    /// packet being transmitted continues at the new rate.
    pub fn set_config(&mut self, now: Duration, config: LinkConfig) {
        self.advance(now);
        if let Some(sending) = &mut self.sending {
            let done = self.config.rate.work_between(sending.since, self.now);
            sending.work = sending.work.saturating_sub(done.unwrap_or(u128::MAX));
            self.totals.busy += self.now - sending.since;
            sending.since = self.now;
            sending.done = config.rate.finish(self.now, sending.work);
        }
        self.config = config;
        self.advance(now);
    }

    /// Advances the link's clock to `now`, completing every packet transmission that ends by then.
    fn advance(&mut self, now: Duration) {
        while let Some(done) = self.sending.as_ref().and_then(|sending| sending.done)
            && done <= now
        {
            if let Some(sent) = self.sending.take() {
                self.totals.busy += done - sent.since;
                self.propagate(done, sent.bytes, sent.packet);
            }
            let (next, dropped) = self.backlog.pop(&self.config.queue, done);
            self.totals.dropped += dropped;
            if let Some(next) = next {
                self.send(done, next.bytes, next.packet);
            }
        }
        self.now = self.now.max(now);
    }

    /// Starts transmitting a packet at time `since`.
    fn send(&mut self, since: Duration, bytes: usize, packet: T) {
        let work = rate::work_of(bytes);
        let done = self.config.rate.finish(since, work);
        self.sending = Some(Sending { since, work, done, bytes, packet });
    }

    /// Applies loss, delay, reordering and duplication to a packet fully transmitted at `at`.
    fn propagate(&mut self, at: Duration, bytes: usize, packet: T) {
        // Draw the random numbers before checking for a blackout (a simulated link outage). Every
        // packet then advances the random generators, so adding a blackout does not change which
        // later packets are lost, reordered or duplicated.
        let is_lost = self.random.loss.next(&self.config.loss);
        let is_held = self.random.reorder.chance(self.config.reorder.probability);
        let is_duplicated = self.random.duplicate.chance(self.config.duplicate);
        if self.config.is_blackout(at) {
            self.totals.blacked_out += 1;
            return;
        }
        if is_lost {
            self.totals.lost += 1;
            return;
        }
        let mut due = (at + self.config.delay + self.jitter(at)).max(self.last_due);
        if is_held {
            self.totals.reordered += 1;
            due += self.config.reorder.by;
        } else {
            self.last_due = due;
        }
        if is_duplicated {
            self.totals.duplicated += 1;
            self.wire.send(due, bytes, packet.clone());
        }
        self.wire.send(due, bytes, packet);
    }

    fn jitter(&self, at: Duration) -> Duration {
        if self.config.jitter.is_zero() {
            return Duration::ZERO;
        }
        let slot = u64::try_from(at.as_nanos() / JITTER_SLOT.as_nanos()).unwrap_or(u64::MAX);
        self.config.jitter.mul_f64(fraction_at(self.random.jitter_seed, slot))
    }
}

impl<T> Link<T> {
    /// Returns the time at which to call [`Link::poll_delivery`] next, or `None` if no delivery is
    /// pending. A delivery at that time is not guaranteed, because the link may still lose the
    /// packet.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let sent = self.sending.as_ref().and_then(|sending| sending.done);
        let arrives = sent.map(|done| done + self.config.delay);
        [arrives, self.wire.next_due()].into_iter().flatten().min()
    }

    pub fn config(&self) -> &LinkConfig {
        &self.config
    }

    /// Returns the link's packet counters. They reflect the simulated time `now` that the caller
    /// most recently passed to another method.
    pub fn counters(&self) -> Counters {
        let being_sent = u64::from(self.sending.is_some());
        Counters {
            queue_packets: self.backlog.len() as u64,
            queue_bytes: self.backlog.bytes() as u64,
            in_flight: self.wire.len() as u64 + being_sent,
            ..self.totals
        }
    }
}

/// Time for which one random jitter value applies; typical of scheduling in radio and cable
/// networks.
const JITTER_SLOT: Duration = Duration::from_millis(10);
/// Arbitrary constant mixed into the seed, so that jitter is independent of loss, reordering and
/// duplication.
const JITTER_PURPOSE: u64 = 0x6a69_7474_6572;
