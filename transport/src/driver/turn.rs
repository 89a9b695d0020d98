//! One turn of a connection: what has come due, what may leave, when to look again.

use std::io;
use std::net::SocketAddr;
use std::task::Context;
use std::time::Instant;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::Class;
use novacron_transport_core::silence::Silence;
use quinn_proto::{FrameStats, Transmit};

use super::connection::State;
use super::ways::Carrier;
use crate::session::copies;

/// What a packet has beside stream data: its header (10 to 13 bytes), the frame's (3 to 13), the seal.
const OVERHEAD_BYTES_MIN: u64 = 29;
const OVERHEAD_BYTES_MAX: u64 = 42;
/// What may ride along with a burst, such as an acknowledgement and our clock.
const COMPANION_BYTES: u64 = 80;
/// IP and UDP headers of a packet.
const HEADER_BYTES_V4: u64 = 28;
const HEADER_BYTES_V6: u64 = 48;

/// How a turn ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// Nothing may or can be sent now.
    Idle,
    /// There is more to send; others come first.
    More,
    /// The socket takes no more for now.
    SocketFull(SocketAddr),
}

/// Bytes in QUIC's send buffers that have not left.
#[derive(Debug, Default)]
pub(super) struct Unsent {
    /// As far as can be told from outside.
    bytes: u64,
    lost_seen: u64,
    /// Bytes that count as sent by their class and have not left.
    counted: u64,
}

impl State {
    /// Tells QUIC of the time that has passed, if that changes anything.
    pub(super) fn handle_timeouts(&mut self, now: Instant) -> bool {
        let is_due = self.quic.poll_timeout().is_some_and(|due| due <= now);
        if is_due {
            self.quic.handle_timeout(now);
        }
        is_due
    }

    /// When the next turn is due if nothing else happens.
    pub(super) fn next_timeout(&mut self) -> Option<Instant> {
        let own = [self.ass.poll_timeout(), self.hedge.poll_timeout(), self.silence.poll_timeout()];
        let own = own.into_iter().flatten().min();
        let own = own.map(|at| self.epoch + at);
        [self.next_alarm(), self.path.timeout(), self.lull.poll_timeout(), own]
            .into_iter()
            .flatten()
            .min()
    }

    /// When a turn is due even though nothing can be sent: silence has to be noticed.
    pub(super) fn next_alarm(&mut self) -> Option<Instant> {
        let is_over = self.error().is_some();
        let way = self.fallback.as_ref().filter(|_| !is_over);
        let way = way.and_then(|(fallback, _)| fallback.poll_timeout()).map(|at| self.epoch + at);
        [self.quic.poll_timeout(), way].into_iter().flatten().min()
    }

    /// Sends what may leave now.
    pub(super) fn transmit(
        &mut self,
        now: Instant,
        carrier: &impl Carrier,
        bursts_max: usize,
    ) -> Progress {
        self.queue_copies(now);
        self.look_ahead(now);
        // While the window is full nobody asks for a grant.
        self.ass.handle_timeout(self.since(now));
        // What was meant for an address that the peer has left is lost.
        let remote = self.quic.remote_address();
        self.refused.take_if(|refused| refused.destination != remote);
        self.path.leave_to_tcp(carrier.is_express(remote));
        for _ in 0..bursts_max {
            // One packet is enough to ask, and it may well be lost.
            let probes = self.probing && self.refused.is_none();
            let packets_max = match (&self.tunnel, self.quic.current_mtu()) {
                _ if probes => 1,
                (Some(tunnel), mtu) => tunnel.packets_max(mtu),
                (None, mtu) => carrier.segments_max(mtu),
            };
            let next = self.refused.take().or_else(|| self.next_burst(now, packets_max));
            let Some(transmit) = next else { return Progress::Idle };
            let sent = if probes {
                self.probing = false;
                carrier.try_send_direct(&transmit, &self.burst)
            } else {
                carrier.try_send(&transmit, &self.burst)
            };
            match sent {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let destination = transmit.destination;
                    self.refused = Some(transmit);
                    return Progress::SocketFull(destination);
                }
                Err(error) => tracing::debug!("a packet was not sent: {error}"),
            }
        }
        // The driver's task is not woken for nothing: that takes as long as a burst.
        if self.has_more() { Progress::More } else { Progress::Idle }
    }

    /// The next packets, as many as may leave in one burst.
    fn next_burst(&mut self, now: Instant, packets_max: usize) -> Option<Transmit> {
        let budget = self.path.budget(now);
        let tells = self.clock.is_due(self.since(now), &self.quic.stats());
        if self.error().is_some() {
            self.silence = Silence::default();
            // The goodbye is the last packet, and must not be held up.
            self.path.open();
            self.poll_packets(now, 1)
        } else if self.silence.handle_timeout(self.since(now)) {
            // The window may be full of what got lost.
            self.path.open();
            self.quic.ping();
            self.poll_packets(now, 1)
        } else if budget > 0 {
            if tells {
                self.tell_clock(now);
            }
            self.burst_within(now, budget, packets_max)
        } else {
            self.burst_on_credit(now, packets_max, tells)
        }
    }

    /// What ASS wants to send, as far as it fits `budget`.
    fn burst_within(&mut self, now: Instant, budget: u64, packets_max: usize) -> Option<Transmit> {
        let mtu = u64::from(self.quic.current_mtu());
        let budget = budget.min(packets_max as u64 * mtu);
        let packets = usize::try_from(budget.div_ceil(mtu)).unwrap_or(packets_max);
        let room = payload(budget, mtu);
        self.count_lost(mtu);
        // Beyond a little, what QUIC still holds goes first, unless something urgent can overtake it.
        if self.unsent.bytes <= room / 8 || self.has_urgent() {
            self.fill(now, room.saturating_sub(self.unsent.bytes));
        }
        let mut transmit = self.poll_packets(now, packets);
        if transmit.is_none() && std::mem::take(&mut self.unsent.bytes) > 0 {
            // It held less than was thought, as after a stream with losses was given up.
            self.fill(now, room);
            transmit = self.poll_packets(now, packets);
        }
        if transmit.is_none() {
            self.path.app_limited(now);
            self.forecast.handle_app_limited();
        }
        transmit
    }

    /// What waits neither for pacing nor for acknowledgements, as long as it is little.
    fn burst_on_credit(
        &mut self,
        now: Instant,
        packets_max: usize,
        tells: bool,
    ) -> Option<Transmit> {
        let mut packets = 1;
        let is_urgent = self.has_urgent();
        let credit = if is_urgent || tells { self.path.overdraft() } else { 0 };
        // At a shut gate it would hold its acknowledgement back.
        if tells && credit > 0 {
            self.tell_clock(now);
        }
        if is_urgent {
            let mtu = u64::from(self.quic.current_mtu());
            // It overtakes what QUIC holds by its streams' priority.
            self.fill(now, payload(credit, mtu));
            packets = usize::try_from(credit.div_ceil(mtu)).unwrap_or(packets_max);
        }
        self.poll_packets(now, packets.clamp(1, packets_max))
    }

    /// Takes packets from QUIC and notes what that means for all others.
    fn poll_packets(&mut self, now: Instant, packets_max: usize) -> Option<Transmit> {
        let before = self.quic.stats().frame_tx;
        self.burst.clear();
        let transmit = self.quic.poll_transmit(now, packets_max, &mut self.burst)?;
        let (bytes, packets) = (transmit.size as u64, packets_of(&transmit));
        self.count_overhead(now, &transmit);
        if wants_acknowledgement(&before, &self.quic.stats().frame_tx) {
            self.path.sent(now, bytes);
            let since = self.since(now);
            self.silence.handle_asked(since, self.quic.rtt());
            if let Some((fallback, _)) = &mut self.fallback {
                fallback.handle_asked(since);
            }
        }
        let carried = bytes.saturating_sub(packets * OVERHEAD_BYTES_MIN);
        self.unsent.bytes = self.unsent.bytes.saturating_sub(carried);
        self.hedge.handle_traffic(bytes);
        Some(transmit)
    }

    pub(super) fn has_more(&self) -> bool {
        self.copies_queued || self.waiting_bytes() > 0
    }

    /// Bytes of streams that have not left.
    pub(super) fn waiting_bytes(&self) -> u64 {
        let queued: u64 = Class::ALL.into_iter().map(|class| self.ass.backlog(class)).sum();
        self.unsent.bytes + queued
    }

    fn has_urgent(&self) -> bool {
        let waits = |class: Class| class.is_urgent() && self.ass.backlog(class) > 0;
        self.copies_queued || Class::ALL.into_iter().any(waits)
    }

    /// Tells PBA what the path carries, and ASS what to expect of it.
    fn look_ahead(&mut self, now: Instant) {
        let since = self.since(now);
        let bandwidth = self.path.bandwidth();
        let sent = self.quic.stats().udp_tx.bytes;
        if self.forecast.sample(since, bandwidth, sent) && bandwidth > Bitrate::ZERO {
            self.ass.handle_bandwidth(bandwidth);
        }
    }

    /// Hands QUIC our clock, for the next packet.
    fn tell_clock(&mut self, now: Instant) {
        let told = self.clock.tell(self.since(now));
        // Fails only towards a peer that takes no datagrams, or when copies fill the buffer.
        let _ = self.quic.datagrams().send(told, false);
    }

    /// Hands QUIC the second copies that are due.
    fn queue_copies(&mut self, now: Instant) {
        let since = self.since(now);
        self.copies_queued = false;
        if self.hedge.poll_timeout().is_none_or(|due| due > since) {
            return;
        }
        while let Some(copy) = self.hedge.poll_copy(since) {
            // Fails only towards a peer that takes no datagrams, or not of this length.
            self.copies_queued |= self.quic.datagrams().send(copies::datagram(&copy), true).is_ok();
        }
    }

    /// What was lost is waiting in QUIC again, and goes first.
    fn count_lost(&mut self, mtu: u64) {
        let lost = self.quic.stats().path.lost_bytes;
        let new = lost - std::mem::replace(&mut self.unsent.lost_seen, lost);
        self.unsent.bytes += payload(new, mtu);
    }

    /// What leaves beside the bytes of classes counts against the link's cap as well.
    fn count_overhead(&mut self, now: Instant, transmit: &Transmit) {
        let is_v4 = transmit.destination.ip().to_canonical().is_ipv4();
        let header = if is_v4 { HEADER_BYTES_V4 } else { HEADER_BYTES_V6 };
        let bytes = transmit.size as u64 + packets_of(transmit) * header;
        let counted = self.unsent.counted.min(bytes);
        self.unsent.counted -= counted;
        self.ass.handle_overhead(self.since(now), bytes - counted);
    }

    /// Hands QUIC at most `room` bytes, in the order that ASS wants.
    fn fill(&mut self, now: Instant, mut room: u64) {
        let since = self.since(now);
        while room > 0 {
            let Some(grant) = self.ass.poll_grant(since, room) else { break };
            let moved = self.outgoing.fill(&mut self.quic, grant.class, grant.bytes);
            self.ass.handle_sent(since, grant.class, moved);
            if !self.outgoing.is_ready(grant.class) && self.ass.backlog(grant.class) > 0 {
                self.ass.handle_blocked(grant.class);
            }
            self.goodput.count(now, moved);
            self.unsent.bytes += moved;
            self.unsent.counted += moved;
            room = room.saturating_sub(moved);
        }
    }
}

fn packets_of(transmit: &Transmit) -> u64 {
    transmit.segment_size.map_or(1, |segment| transmit.size.div_ceil(segment) as u64)
}

/// Stream data that surely fits a burst of `bytes`. What does not fit would stay in QUIC, which then
/// holds its acknowledgements back as well: two sides with full windows would wait for each other.
fn payload(bytes: u64, mtu: u64) -> u64 {
    bytes.saturating_sub(bytes.div_ceil(mtu) * OVERHEAD_BYTES_MAX + COMPANION_BYTES)
}

/// Whether anything but acknowledgements was sent in between.
fn wants_acknowledgement(before: &FrameStats, after: &FrameStats) -> bool {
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

/// Keeps the driver's waker current.
pub(super) fn remember(slot: &mut Option<std::task::Waker>, context: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(context.waker()),
        None => *slot = Some(context.waker().clone()),
    }
}

#[cfg(test)]
mod tests;
