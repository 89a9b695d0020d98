//! A connection's transmit path: timers, send budgets and building bursts of packets.

use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::task::Context;
use std::time::Instant;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::acp::Acp;
use novacron_transport_core::keep_alive::KeepAliveAction;
use novacron_transport_core::outage::OutageProbe;
use quinn::ConnectionError;
use quinn_proto::{FrameStats, Transmit};

use super::ConnectionState;
use crate::driver::hedge_datagram;
use crate::driver::router::{PacketSink, may_tunnel};

/// Per-packet overhead: QUIC header (10 to 13 bytes), frame header (3 to 13) and AEAD tag (16).
const OVERHEAD_BYTES_MIN: u64 = 29;
const OVERHEAD_BYTES_MAX: u64 = 42;
/// Bytes reserved in each batch of packets for frames other than stream data, such as an ACK.
const PIGGYBACK_BYTES: u64 = 80;
/// Size of a packet's IP and UDP headers.
pub(super) const HEADER_BYTES_V4: u64 = 28;
const HEADER_BYTES_V6: u64 = 48;

thread_local! {
    /// The buffer in which this thread builds packets. It grows to 64 KiB, so a connection keeps it
    /// only while the socket is full.
    static BURST_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The result of a transmit attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransmitOutcome {
    /// No data is ready, or congestion control allows no more to be sent.
    Idle,
    /// The call sent its maximum number of packet batches, and more data is waiting.
    More,
    /// The UDP socket or TCP tunnel cannot accept more packets for now.
    SocketFull(SocketAddr),
}

/// Accounting for data handed to quinn-proto but not yet sent.
#[derive(Debug, Default)]
pub(crate) struct UnsentData {
    /// Estimated unsent bytes in quinn-proto's send buffers. quinn-proto does not expose the exact
    /// number.
    bytes: u64,
    lost_seen: u64,
    /// Bytes that the scheduler has counted against the rate caps but that quinn-proto has not sent
    /// yet.
    counted: u64,
}

impl ConnectionState {
    /// Fires quinn-proto's expired timers, and returns whether there were any.
    pub(crate) fn handle_timeouts(&mut self, now: Instant) -> bool {
        let is_due = self.quic.poll_timeout().is_some_and(|due| due <= now);
        if is_due {
            self.quic.handle_timeout(now);
        }
        is_due
    }

    /// Queues a ping if one is due. Breaks after ending a connection whose peer does not respond.
    pub(super) fn handle_keep_alive(&mut self, now: Instant) -> ControlFlow<()> {
        let since = self.since(now);
        match self.keep_alive.handle_timeout(since).filter(|_| self.error().is_none()) {
            Some(KeepAliveAction::Ping) => self.quic.ping(),
            Some(KeepAliveAction::Abandon) => {
                self.end(ConnectionError::TimedOut);
                return ControlFlow::Break(());
            }
            None => {}
        }
        ControlFlow::Continue(())
    }

    /// Returns the earliest timer of the connection.
    pub(crate) fn next_timeout(&mut self) -> Option<Instant> {
        let own = [self.ass.poll_timeout(), self.hedge.poll_timeout(), self.silence.poll_timeout()];
        let own = own.into_iter().flatten().min();
        let own = own.map(|at| self.epoch + at);
        [self.next_alarm(), self.path.timeout(), self.delayed_ack.poll_timeout(), own]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the earliest timer that must fire even while sending is blocked, such as the idle
    /// timeout.
    pub(crate) fn next_alarm(&mut self) -> Option<Instant> {
        let is_over = self.error().is_some();
        let fallback_timer = self.fallback.as_ref().filter(|_| !is_over);
        let fallback_timer = fallback_timer
            .and_then(|(fallback, _)| fallback.poll_timeout())
            .map(|at| self.epoch + at);
        // On a LAN, QUIC probes after a few milliseconds without an ACK. Thousands of sessions
        // would thus multiply the load of a peer that is merely busy, so low-priority ones wait for
        // the next outage probe.
        let may_wait = self.is_low_priority && self.connected && !is_over;
        let earliest = self.silence.poll_timeout().filter(|_| may_wait).unwrap_or_default();
        let quic_timer = self.quic.poll_timeout().map(|due| due.max(self.epoch + earliest));
        let keep_alive =
            self.keep_alive.poll_timeout().filter(|_| !is_over).map(|at| self.epoch + at);
        [quic_timer, fallback_timer, keep_alive].into_iter().flatten().min()
    }

    /// Sends up to `bursts_max` batches of packets, as far as congestion control allows.
    pub(crate) fn transmit(
        &mut self,
        now: Instant,
        sink: &impl PacketSink,
        bursts_max: usize,
    ) -> TransmitOutcome {
        if self.blocked_transmit.is_none() {
            self.burst = BURST_BUFFER.take();
        }
        let outcome = self.send_bursts(now, sink, bursts_max);
        if self.blocked_transmit.is_none() {
            BURST_BUFFER.set(std::mem::take(&mut self.burst));
        }
        outcome
    }

    fn send_bursts(
        &mut self,
        now: Instant,
        sink: &impl PacketSink,
        bursts_max: usize,
    ) -> TransmitOutcome {
        self.queue_copies(now);
        self.update_forecast(now);
        // Clear the stream scheduler's timer if it has expired. The code below skips the scheduler
        // while the congestion window is full, and an uncleared timer would make the driver
        // busy-loop.
        self.ass.handle_timeout(self.since(now));
        // If the peer's address has changed, drop packets that are still waiting to be sent to the
        // old address.
        let remote = self.quic.remote_address();
        self.blocked_transmit.take_if(|blocked| blocked.destination != remote);
        let side = self.quic.side();
        self.path.set_tunnel(sink.tunnel_mode(remote).filter(|_| may_tunnel(side, remote)));
        for _ in 0..bursts_max {
            // Send only one packet to test whether UDP works again, because the packet is likely to
            // be lost.
            let probes = self.probing && self.blocked_transmit.is_none();
            let packets_max = match (&self.tunnel, self.quic.current_mtu()) {
                _ if probes => 1,
                (Some(tunnel), mtu) => tunnel.packets_max(mtu),
                (None, mtu) => sink.segments_max(mtu),
            };
            let next = self.blocked_transmit.take().or_else(|| self.next_burst(now, packets_max));
            let Some(transmit) = next else { return TransmitOutcome::Idle };
            let sent = if probes || !may_tunnel(side, transmit.destination) {
                self.probing = false;
                sink.try_send_direct(&transmit, &self.burst)
            } else {
                sink.try_send(&transmit, &self.burst)
            };
            match sent {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let destination = transmit.destination;
                    self.blocked_transmit = Some(transmit);
                    return TransmitOutcome::SocketFull(destination);
                }
                Err(error) => tracing::debug!("cannot send packet: {error}"),
            }
        }
        // Returning `More` wakes the driver task, which costs as much CPU time as sending a batch
        // of packets. Do so only if data is still waiting.
        if self.has_more() { TransmitOutcome::More } else { TransmitOutcome::Idle }
    }

    /// Builds the next burst of at most `packets_max` packets.
    fn next_burst(&mut self, now: Instant, packets_max: usize) -> Option<Transmit> {
        let budget = self.path.budget(now);
        let base_rtt = self.path.with_acp(Acp::min_rtt);
        let timestamp_due = self.clock.is_due(self.since(now), &self.quic.stats(), base_rtt);
        if self.error().is_some() {
            self.silence = OutageProbe::default();
            // `CONNECTION_CLOSE` must not wait for the congestion window.
            self.path.open();
            self.poll_packets(now, 1)
        } else if self.silence.handle_timeout(self.since(now)) {
            self.egress.iter().for_each(|egress| egress.lease.suspect());
            // Ping the unresponsive peer regardless of the congestion window, which may be full of
            // lost packets.
            self.path.open();
            self.quic.ping();
            self.poll_packets(now, 1)
        } else if budget > 0 {
            if timestamp_due {
                self.queue_timestamp(now);
            }
            self.burst_within(now, budget, packets_max)
        } else {
            self.overdraft_burst(now, packets_max, timestamp_due)
        }
    }

    /// Builds the next batch of packets from queued stream data. `budget` is the number of bytes
    /// that congestion control allows.
    fn burst_within(&mut self, now: Instant, budget: u64, packets_max: usize) -> Option<Transmit> {
        let mtu = u64::from(self.quic.current_mtu());
        let budget = budget.min(packets_max as u64 * mtu);
        let packets = usize::try_from(budget.div_ceil(mtu)).unwrap_or(packets_max);
        let capacity = payload(budget, mtu);
        self.count_lost(mtu);
        // Keep quinn-proto's send buffer small by refilling it only when it is nearly empty. Urgent
        // data is the exception, because quinn-proto sends it ahead of the buffered data.
        if self.unsent.bytes <= capacity / 8 || self.has_urgent() {
            self.fill(now, capacity.saturating_sub(self.unsent.bytes));
        }
        let mut transmit = self.poll_packets(now, packets);
        if transmit.is_none() && std::mem::take(&mut self.unsent.bytes) > 0 {
            // `unsent.bytes` was too high: quinn-proto had no data left to send. This can happen
            // when a stream is reset before its lost data is retransmitted. Give quinn-proto new
            // data and retry.
            self.fill(now, capacity);
            transmit = self.poll_packets(now, packets);
        }
        if transmit.is_none() {
            self.path.app_limited(now);
            self.forecast.handle_app_limited();
        }
        transmit
    }

    /// Builds a small burst of ACKs and urgent data, which bypasses pacing and the congestion
    /// window.
    fn overdraft_burst(
        &mut self,
        now: Instant,
        packets_max: usize,
        timestamp_due: bool,
    ) -> Option<Transmit> {
        let mut packets = 1;
        let is_urgent = self.has_urgent();
        let credit = if is_urgent || timestamp_due { self.path.overdraft() } else { 0 };
        // `credit` is the number of bytes that may be sent beyond the congestion limit. Without
        // credit, congestion control could block the timestamp datagram, and with it the ACK in the
        // same packet.
        if timestamp_due && credit > 0 {
            self.queue_timestamp(now);
        }
        if is_urgent {
            let mtu = u64::from(self.quic.current_mtu());
            // Urgent streams have a higher priority in quinn-proto, so their data is sent before
            // any data already buffered there.
            self.fill(now, payload(credit, mtu));
            packets = usize::try_from(credit.div_ceil(mtu)).unwrap_or(packets_max);
        }
        self.poll_packets(now, packets.clamp(1, packets_max))
    }

    /// Lets quinn-proto write up to `packets_max` packets into `self.burst`. Records them as sent,
    /// for example for congestion control and outage detection.
    fn poll_packets(&mut self, now: Instant, packets_max: usize) -> Option<Transmit> {
        let before = self.quic.stats().frame_tx;
        self.burst.clear();
        let transmit = self.quic.poll_transmit(now, packets_max, &mut self.burst)?;
        let (bytes, packets) = (transmit.size as u64, packets_of(&transmit));
        self.count_overhead(now, &transmit);
        if is_ack_eliciting(&before, &self.quic.stats().frame_tx) {
            self.path.sent(now, bytes);
            let since = self.since(now);
            self.silence.handle_ack_eliciting_sent(since, self.quic.rtt());
            self.keep_alive.handle_ack_eliciting_sent(since);
            if let Some((fallback, _)) = &mut self.fallback {
                fallback.handle_ack_eliciting_sent(since);
            }
        }
        let carried = bytes.saturating_sub(packets * OVERHEAD_BYTES_MIN);
        self.unsent.bytes = self.unsent.bytes.saturating_sub(carried);
        self.hedge.handle_traffic(bytes);
        Some(transmit)
    }

    pub(crate) fn has_more(&self) -> bool {
        self.copies_queued || self.waiting_bytes() > 0
    }

    /// Returns the stream bytes not yet sent.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        let queued: u64 = TrafficClass::ALL.into_iter().map(|class| self.ass.backlog(class)).sum();
        self.unsent.bytes + queued
    }

    fn has_urgent(&self) -> bool {
        let waits = |class: TrafficClass| class.is_urgent() && self.ass.backlog(class) > 0;
        self.copies_queued || TrafficClass::ALL.into_iter().any(waits)
    }

    /// Periodically reports the path's bandwidth to the bandwidth forecast and to the stream
    /// scheduler.
    fn update_forecast(&mut self, now: Instant) {
        let since = self.since(now);
        let bandwidth = self.path.bandwidth();
        let sent = self.quic.stats().udp_tx.bytes;
        if self.forecast.sample(since, bandwidth, sent) && bandwidth > Bitrate::ZERO {
            self.ass.handle_bandwidth(bandwidth);
        }
    }

    /// Queues a timestamp datagram for the next packet.
    fn queue_timestamp(&mut self, now: Instant) {
        let timestamp = self.clock.encode(self.since(now));
        // Ignore the error, because the peer's congestion control also works without our
        // timestamps. `send` fails only if the peer does not support QUIC datagrams or the datagram
        // buffer is full.
        let _ = self.quic.datagrams().send(timestamp, false);
    }

    /// Queues redundant copies of urgent messages as QUIC datagrams, once their send time has come.
    /// The copies protect against packet loss.
    fn queue_copies(&mut self, now: Instant) {
        let since = self.since(now);
        self.copies_queued = false;
        if self.hedge.poll_timeout().is_none_or(|due| due > since) {
            return;
        }
        while let Some(copy) = self.hedge.poll_copy(since) {
            // `send` fails only if the peer does not support datagrams of this size.
            self.copies_queued |=
                self.quic.datagrams().send(hedge_datagram::encode(&copy), true).is_ok();
        }
    }

    /// Counts newly lost bytes as unsent, because quinn-proto retransmits them first.
    fn count_lost(&mut self, mtu: u64) {
        let lost = self.quic.stats().path.lost_bytes;
        let new = lost - std::mem::replace(&mut self.unsent.lost_seen, lost);
        self.unsent.bytes += payload(new, mtu);
    }

    /// Charges headers, ACKs and retransmissions to the bandwidth cap.
    fn count_overhead(&mut self, now: Instant, transmit: &Transmit) {
        let is_v4 = transmit.destination.ip().to_canonical().is_ipv4();
        let header = if is_v4 { HEADER_BYTES_V4 } else { HEADER_BYTES_V6 };
        let bytes = transmit.size as u64 + packets_of(transmit) * header;
        let counted = self.unsent.counted.min(bytes);
        self.unsent.counted -= counted;
        self.ass.handle_overhead(self.since(now), bytes - counted);
    }

    /// Moves up to `capacity` bytes from our send queues into quinn-proto. The stream scheduler
    /// decides which traffic classes go first.
    fn fill(&mut self, now: Instant, mut capacity: u64) {
        let since = self.since(now);
        while capacity > 0 {
            let Some(grant) = self.ass.poll_grant(since, capacity) else { break };
            let moved = self.outgoing.fill(&mut self.quic, grant.class, grant.bytes);
            self.ass.handle_sent(since, grant.class, moved);
            if !self.outgoing.is_ready(grant.class) && self.ass.backlog(grant.class) > 0 {
                self.ass.handle_blocked(grant.class);
            }
            self.goodput.count(now, moved);
            self.unsent.bytes += moved;
            self.unsent.counted += moved;
            capacity = capacity.saturating_sub(moved);
        }
    }
}

fn packets_of(transmit: &Transmit) -> u64 {
    transmit.segment_size.map_or(1, |segment| transmit.size.div_ceil(segment) as u64)
}

/// Returns a lower bound on the stream data that fits in packets totalling `bytes`.
///
/// An overestimate would leave data queued in quinn-proto. With queued data and a full congestion
/// window, quinn-proto sends no ACKs. If that happened on both peers, each would wait forever for
/// the other's ACKs.
fn payload(bytes: u64, mtu: u64) -> u64 {
    bytes.saturating_sub(bytes.div_ceil(mtu) * OVERHEAD_BYTES_MAX + PIGGYBACK_BYTES)
}

/// Returns whether any ack-eliciting frame was sent between the frame counts `before` and `after`.
fn is_ack_eliciting(before: &FrameStats, after: &FrameStats) -> bool {
    let others = |frames: &FrameStats| {
        frames.stream
            + frames.datagram
            + frames.crypto
            + frames.ping
            + frames.max_data
            + frames.max_stream_data
            + frames.max_streams_bidi
            + frames.max_streams_uni
            + frames.data_blocked
            + frames.stream_data_blocked
            + frames.streams_blocked_bidi
            + frames.streams_blocked_uni
            + frames.new_connection_id
            + frames.retire_connection_id
            + frames.reset_stream
            + frames.stop_sending
            + frames.path_challenge
            + frames.path_response
            + frames.new_token
            + frames.ack_frequency
            + frames.immediate_ack
            + u64::from(frames.handshake_done)
    };
    others(before) != others(after)
}

/// Stores the current task's waker in `slot`.
pub(crate) fn register_waker(slot: &mut Option<std::task::Waker>, context: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(context.waker()),
        None => *slot = Some(context.waker().clone()),
    }
}
