//! A simulated flow: a sender with RFC 9002 loss detection and a congestion controller, and a
//! receiver.

use std::collections::VecDeque;
use std::time::Duration;

use novacron_transport_core::acp::{Acp, LossSeverity};

use crate::acp::cubic::Cubic;
use crate::acp::sim::{Ack, Direction, HostModel, PAYLOAD_BYTES, Packet};

/// Congestion controller of a simulated flow.
pub(crate) enum Controller {
    Acp(Box<Acp>),
    Cubic(Cubic),
}

impl Controller {
    pub(crate) fn acp(now: Duration) -> Self {
        Self::Acp(Box::new(Acp::new(now, PAYLOAD_BYTES as u16)))
    }
}

pub(crate) struct Flow {
    pub(crate) direction: Direction,
    pub(crate) hosts: HostModel,
    pub(crate) sender: Sender,
    pub(crate) receiver: Receiver,
}

impl Flow {
    pub(crate) fn new(
        index: usize,
        direction: Direction,
        start: Duration,
        controller: Controller,
        hosts: HostModel,
    ) -> Self {
        let sender = Sender::new(index, start, controller);
        Self {
            direction,
            hosts,
            sender,
            receiver: Receiver::new(hosts, direction == Direction::Forward),
        }
    }

    pub(crate) fn acp(&self) -> &Acp {
        match &self.sender.controller {
            Controller::Acp(acp) => acp,
            Controller::Cubic(_) => panic!("flow {} does not use ACP", self.sender.index),
        }
    }
}

pub(crate) struct Sender {
    index: usize,
    start: Duration,
    pub(crate) controller: Controller,
    inbox: Vec<Ack>,
    /// Send times of packets from number `first` onwards. `None` once acknowledged or lost.
    sent: VecDeque<Option<Duration>>,
    first: u64,
    next: u64,
    largest_acked: Option<u64>,
    in_flight: u64,
    srtt: Duration,
    rttvar: Duration,
    latest_rtt: Duration,
    loss_time: Option<Duration>,
    last_sent: Duration,
    pto_count: u32,
    first_sample: Option<Duration>,
    /// RTT samples as (time, RTT).
    pub(crate) rtts: Vec<(Duration, Duration)>,
    pub(crate) lost: u64,
}

impl Sender {
    fn new(index: usize, start: Duration, controller: Controller) -> Self {
        Self {
            index,
            start,
            controller,
            inbox: Vec::new(),
            sent: VecDeque::new(),
            first: 0,
            next: 0,
            largest_acked: None,
            in_flight: 0,
            srtt: Duration::ZERO,
            rttvar: Duration::ZERO,
            latest_rtt: Duration::ZERO,
            loss_time: None,
            last_sent: start,
            pto_count: 0,
            first_sample: None,
            rtts: Vec::new(),
            lost: 0,
        }
    }

    pub(crate) fn handle_arrival(&mut self, ack: Ack) {
        self.inbox.push(ack);
    }

    /// Processes pending ACKs and timers, and returns the packets to send.
    pub(crate) fn poll(&mut self, now: Duration) -> Vec<Packet> {
        for ack in std::mem::take(&mut self.inbox) {
            self.handle_ack(now, &ack);
        }
        if self.loss_time.is_some_and(|at| at <= now) {
            self.detect_lost(now);
        }
        let mut packets = Vec::new();
        if self.pto_at().is_some_and(|at| at <= now) {
            self.pto_count += 1;
            packets.push(self.send(now));
        }
        while now >= self.start && packets.len() < 1_000 {
            let budget = match &mut self.controller {
                Controller::Acp(acp) => acp.send_budget(now),
                Controller::Cubic(cubic) => cubic.window_bytes().saturating_sub(self.in_flight),
            };
            let count = budget / PAYLOAD_BYTES;
            if count == 0 {
                break;
            }
            for _ in 0..count.min(44) {
                packets.push(self.send(now));
            }
        }
        packets
    }

    fn send(&mut self, now: Duration) -> Packet {
        let number = self.next;
        self.next += 1;
        self.sent.push_back(Some(now));
        self.in_flight += PAYLOAD_BYTES;
        self.last_sent = now;
        if let Controller::Acp(acp) = &mut self.controller {
            acp.handle_sent(now, PAYLOAD_BYTES);
        }
        Packet { flow: self.index, number }
    }

    pub(crate) fn poll_timeout(&self, now: Duration) -> Option<Duration> {
        let pacing = match &self.controller {
            Controller::Acp(acp) => acp.poll_timeout(),
            Controller::Cubic(_) => None,
        };
        let start = (now < self.start).then_some(self.start);
        [pacing, start, self.loss_time, self.pto_at()].into_iter().flatten().min()
    }

    fn pto_at(&self) -> Option<Duration> {
        if self.in_flight == 0 {
            return None;
        }
        let rtt = if self.srtt.is_zero() {
            Duration::from_millis(999)
        } else {
            self.srtt + self.rttvar * 4
        };
        Some(self.last_sent + (rtt + Duration::from_millis(5)) * (1 << self.pto_count.min(6)))
    }

    fn handle_ack(&mut self, now: Duration, ack: &Ack) {
        let (mut newest, mut any) = (None, false);
        for number in &ack.numbers {
            let Some(slot) = number.checked_sub(self.first) else { continue };
            let Some(sent) = self.sent.get_mut(slot as usize).and_then(Option::take) else {
                continue;
            };
            any = true;
            self.in_flight -= PAYLOAD_BYTES;
            newest = newest.max(Some((*number, sent)));
            match &mut self.controller {
                Controller::Acp(acp) => acp.handle_acked(now, sent, PAYLOAD_BYTES),
                Controller::Cubic(cubic) => cubic.handle_acked(now, now - sent),
            }
        }
        if !any {
            return;
        }
        self.pto_count = 0;
        if let Controller::Acp(acp) = &mut self.controller {
            acp.handle_acks_end(now, self.in_flight, ack.clock);
        }
        if let Some((number, sent)) = newest
            && self.largest_acked.is_none_or(|largest| number > largest)
        {
            self.largest_acked = Some(number);
            self.update_rtt(now, now - sent);
        }
        self.detect_lost(now);
        while self.sent.front().is_some_and(Option::is_none) {
            self.sent.pop_front();
            self.first += 1;
        }
    }

    /// Updates the smoothed RTT (RFC 9002, section 5.3).
    fn update_rtt(&mut self, now: Duration, rtt: Duration) {
        self.rtts.push((now, rtt));
        self.first_sample.get_or_insert(now);
        self.latest_rtt = rtt;
        if self.srtt.is_zero() {
            (self.srtt, self.rttvar) = (rtt, rtt / 2);
        } else {
            self.rttvar = (self.rttvar * 3 + self.srtt.abs_diff(rtt)) / 4;
            self.srtt = (self.srtt * 7 + rtt) / 8;
        }
    }

    /// Detects lost packets (RFC 9002, section 6.1) and, as quinn does, persistent congestion.
    fn detect_lost(&mut self, now: Duration) {
        let Some(largest) = self.largest_acked else { return };
        let delay = self.latest_rtt.max(self.srtt).mul_f64(9.0 / 8.0).max(Duration::from_millis(1));
        let persistent_after = (self.srtt + self.rttvar * 4 + Duration::from_millis(5)) * 3;
        self.loss_time = None;
        let (mut bytes, mut last, mut start, mut persistent) = (0, None, None, false);
        for number in self.first..largest {
            let slot = &mut self.sent[(number - self.first) as usize];
            let Some(sent) = *slot else {
                start = None;
                continue;
            };
            if now - sent >= delay || largest >= number + 3 {
                *slot = None;
                bytes += PAYLOAD_BYTES;
                last = Some(sent);
                match start {
                    Some(start) if sent - start > persistent_after => persistent = true,
                    None if self.first_sample.is_some_and(|at| sent > at) => start = Some(sent),
                    _ => {}
                }
            } else {
                self.loss_time = self.loss_time.into_iter().chain([sent + delay]).min();
                start = None;
            }
        }
        if let Some(sent) = last {
            self.in_flight -= bytes;
            self.lost += bytes / PAYLOAD_BYTES;
            match &mut self.controller {
                Controller::Acp(acp) => {
                    let severity =
                        if persistent { LossSeverity::Persistent } else { LossSeverity::Transient };
                    acp.handle_lost(now, sent, bytes, severity);
                }
                Controller::Cubic(cubic) => cubic.handle_lost(now, sent),
            }
        }
    }
}

/// Receiver that sends an ACK every few packets, on a gap, or when its delayed-ACK timer fires.
pub(crate) struct Receiver {
    hosts: HostModel,
    inbox: Vec<Packet>,
    unacked: u32,
    ack_at: Option<Duration>,
    largest: u64,
    /// Packet numbers from recent ACKs, repeated so that losing one ACK is harmless.
    recent: VecDeque<Vec<u64>>,
    fresh: Vec<u64>,
    /// Packets received in each second.
    pub(crate) per_second: Vec<u64>,
    /// Number of packets received in each 100 ms interval of the simulation.
    pub(crate) per_tenth: Vec<u64>,
    pub(crate) received: u64,
    /// Number of ACKs sent.
    pub(crate) acks: u64,
    /// Earliest time and packet count at which the next ACK may carry a receiver timestamp.
    clock_at: (Duration, u64),
    clock_runs_fast: bool,
}

impl Receiver {
    fn new(hosts: HostModel, clock_runs_fast: bool) -> Self {
        Self {
            hosts,
            inbox: Vec::new(),
            unacked: 0,
            ack_at: None,
            largest: 0,
            recent: VecDeque::new(),
            fresh: Vec::new(),
            per_second: Vec::new(),
            per_tenth: Vec::new(),
            received: 0,
            acks: 0,
            clock_at: (Duration::ZERO, 0),
            clock_runs_fast,
        }
    }

    pub(crate) fn handle_arrival(&mut self, now: Duration, packet: Packet) {
        self.received += 1;
        for (counts, per) in [(&mut self.per_second, 1_000), (&mut self.per_tenth, 100)] {
            let slot = (now.as_millis() / per) as usize;
            counts.resize(counts.len().max(slot + 1), 0);
            counts[slot] += 1;
        }
        self.inbox.push(packet);
    }

    /// Processes received packets. If an ACK is due, returns its packet numbers and optional
    /// timestamp.
    pub(crate) fn poll(&mut self, now: Duration) -> Option<(Vec<u64>, Option<Duration>)> {
        let mut is_due = self.ack_at.is_some_and(|at| at <= now);
        for packet in std::mem::take(&mut self.inbox) {
            is_due |= packet.number != self.largest + 1 && packet.number != 0;
            self.largest = self.largest.max(packet.number);
            self.fresh.push(packet.number);
            self.unacked += 1;
        }
        is_due |= self.unacked >= self.hosts.ack_every;
        if !is_due {
            if self.unacked > 0 && self.ack_at.is_none() {
                self.ack_at = Some(now + self.hosts.max_ack_delay);
            }
            return None;
        }
        (self.unacked, self.ack_at) = (0, None);
        self.recent.push_back(std::mem::take(&mut self.fresh));
        if self.recent.len() > 4 {
            self.recent.pop_front();
        }
        self.acks += 1;
        let is_clock_due = now >= self.clock_at.0 && self.received >= self.clock_at.1;
        if is_clock_due {
            let (interval, packets) = self.hosts.timestamp_every;
            self.clock_at = (now + interval, self.received + packets);
        }
        let numbers = self.recent.iter().flatten().copied().collect();
        Some((numbers, is_clock_due.then(|| self.clock(now))))
    }

    /// Converts the simulation time `now` to the receiver's local time, which has a fixed offset
    /// and drifts by 50 ppm.
    fn clock(&self, now: Duration) -> Duration {
        let drift = now / 20_000;
        CLOCK_OFFSET + if self.clock_runs_fast { now + drift } else { now - drift }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.ack_at
    }
}

const CLOCK_OFFSET: Duration = Duration::from_millis(777);
