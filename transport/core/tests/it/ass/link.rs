//! Simulated fixed-rate link that sends all data that the stream scheduler selects.

use std::collections::VecDeque;
use std::time::Duration;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::ass::{Ass, HoldReason, SchedulerPolicy};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Record of one transmission that the scheduler allowed: its time, traffic class and size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentGrant {
    pub(crate) at: Duration,
    pub(crate) class: TrafficClass,
    pub(crate) bytes: u64,
}

/// A queued message that is not fully sent.
#[derive(Debug, Clone, Copy)]
struct Message {
    remaining: u64,
    queued_at: Duration,
    deadline: Option<Duration>,
}

/// Timing record of a message whose last byte has been sent on the simulated link.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Delivered {
    pub(crate) class: TrafficClass,
    pub(crate) queued_at: Duration,
    pub(crate) deadline: Option<Duration>,
    pub(crate) sent_at: Duration,
}

pub(crate) struct Link {
    pub(crate) ass: Ass,
    pub(crate) now: Duration,
    pub(crate) rate: Bitrate,
    tick: Duration,
    budget: u64,
    queues: [VecDeque<Message>; 7],
    pub(crate) log: Vec<SentGrant>,
    pub(crate) delivered: Vec<Delivered>,
}

impl Link {
    /// Creates a simulated link that allows `rate * tick` more bytes to be sent every `tick`.
    pub(crate) fn new(policy: SchedulerPolicy, rate: Bitrate, tick: Duration) -> Self {
        let mut ass = Ass::new(policy, Duration::ZERO);
        ass.handle_bandwidth(rate);
        Self {
            ass,
            now: Duration::ZERO,
            rate,
            tick,
            budget: 0,
            queues: Default::default(),
            log: Vec::new(),
            delivered: Vec::new(),
        }
    }

    pub(crate) fn queue(&mut self, class: TrafficClass, bytes: u64, deadline: Option<Duration>) {
        self.ass.handle_queued(self.now, class, bytes, deadline);
        let message = Message { remaining: bytes, queued_at: self.now, deadline };
        self.queues[class as usize].push_back(message);
    }

    /// Tops up the queue of `class` to simulate an application that always has data.
    pub(crate) fn saturate(&mut self, class: TrafficClass) {
        const BACKLOG: u64 = 4 << 20;
        let missing = BACKLOG - self.ass.backlog(class).min(BACKLOG);
        if missing > BACKLOG / 2 {
            self.queue(class, missing, None);
        }
    }

    /// Advances time by one tick and sends as much data as the link rate and the scheduler allow.
    pub(crate) fn step(&mut self) {
        self.now += self.tick;
        // Like a packet pacer, limit bursts: unused link capacity carries over for at most one
        // tick.
        let per_tick = (self.rate * self.tick).0;
        self.budget = (self.budget + per_tick).min(2 * per_tick);
        while let Some(grant) = self.ass.poll_grant(self.now, self.budget) {
            assert!(grant.bytes > 0 && grant.bytes <= self.budget, "{grant}");
            assert_eq!(
                self.ass.poll_grant(self.now, self.budget),
                Some(grant),
                "poll_grant must be idempotent"
            );
            self.ass.handle_sent(self.now, grant.class, grant.bytes);
            self.budget -= grant.bytes;
            let (at, class, bytes) = (self.now, grant.class, grant.bytes);
            self.log.push(SentGrant { at, class, bytes });
            self.deliver(class, bytes);
        }
        if self.budget > 0 {
            self.assert_work_conserving();
        }
    }

    /// Reports `bytes` of protocol overhead to the scheduler, and counts them as part of the most
    /// recent transmission on the simulated link.
    pub(crate) fn overhead(&mut self, bytes: u64) {
        self.ass.handle_overhead(self.now, bytes);
        if let Some(last) = self.log.last_mut() {
            last.bytes += bytes;
        }
    }

    /// Asserts that link capacity is left unused only when no traffic class is allowed to send.
    fn assert_work_conserving(&mut self) {
        let (now, until) = (self.now, self.ass.poll_timeout());
        let holds = TrafficClass::ALL.map(|class| self.ass.hold(now, class));
        if holds.iter().all(|hold| matches!(hold, HoldReason::Idle | HoldReason::FlowControl)) {
            assert_eq!(until, None);
            return;
        }
        // Data is waiting because of a rate cap. Check that the scheduler allows sending again
        // within 250 ms. Its timer may have to fire several times, because a traffic class may wait
        // first for its own cap and then for the total cap.
        let mut ass = self.ass.clone();
        let mut at = now;
        for _ in TrafficClass::ALL {
            let until = ass.poll_timeout();
            let until =
                until.unwrap_or_else(|| panic!("blocked without a timer at {now:?}: {holds:?}"));
            assert!(until > at && until - now <= SECOND / 4, "{now:?}, {until:?}: {holds:?}");
            at = until;
            if ass.poll_grant(at, self.budget).is_some() {
                return;
            }
        }
        panic!("no grant after waiting from {now:?} until {at:?}: {holds:?}");
    }

    fn deliver(&mut self, class: TrafficClass, mut bytes: u64) {
        let queue = &mut self.queues[class as usize];
        while bytes > 0 {
            let message = queue.front_mut().expect("no more is sent than was queued");
            let part = bytes.min(message.remaining);
            message.remaining -= part;
            bytes -= part;
            if message.remaining == 0 {
                let Message { queued_at, deadline, .. } = *message;
                self.delivered.push(Delivered { class, queued_at, deadline, sent_at: self.now });
                queue.pop_front();
            }
        }
    }

    /// Returns the largest number of bytes sent in any one-second window. Includes only the traffic
    /// classes for which `counts` returns true.
    pub(crate) fn busiest_second(&self, counts: impl Fn(TrafficClass) -> bool) -> u64 {
        let sent: Vec<_> = self.log.iter().filter(|sent| counts(sent.class)).collect();
        let (mut first, mut bytes, mut most) = (0, 0, 0);
        for last in &sent {
            bytes += last.bytes;
            while last.at - sent[first].at > SECOND {
                bytes -= sent[first].bytes;
                first += 1;
            }
            most = most.max(bytes);
        }
        most
    }

    /// Returns the bytes sent per class in the interval `(from, to]`.
    pub(crate) fn between(&self, from: Duration, to: Duration) -> [u64; 7] {
        let first = self.log.partition_point(|sent| sent.at <= from);
        let mut bytes = [0; 7];
        for sent in self.log[first..].iter().take_while(|sent| sent.at <= to) {
            bytes[sent.class as usize] += sent.bytes;
        }
        bytes
    }
}
