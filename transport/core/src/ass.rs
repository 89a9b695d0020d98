//! ASS, the adaptive stream scheduler, selects the traffic class that sends next on a connection.
//!
//! The `lease` and `command` classes are *urgent*. All other classes are *shared*.
//!
//! 1. **Priority.** Urgent classes send first. While a shared class waits, they may send 64 KiB,
//!    plus four bytes for each byte that shared classes send. Shared classes thus keep a fifth of
//!    the link. `lease` has priority over `command` by the same rule.
//! 2. **Deadlines.** Shared classes with a message near its deadline send next, earliest deadline
//!    first. These bytes count against the class's fair share. Such classes yield after 256 KiB,
//!    and the other shared classes keep 5 % of the non-urgent bandwidth.
//! 3. **Fair shares.** Shared classes divide the remaining bandwidth by weight, using start-time
//!    fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996). An idle class saves up at most one turn.
//!
//! Token buckets enforce each class's rate cap and the combined cap to within 2 % in any second.
//!
//! The QUIC driver reports events through `handle_*`. It calls [`Ass::poll_grant`] for a *grant*:
//! permission for one class to send a number of bytes. It reports the bytes sent with
//! [`Ass::handle_sent`]. If it cannot use a grant, it must call [`Ass::handle_blocked`] or
//! [`Ass::handle_dropped`]. Otherwise it receives the same grant again. [`Ass::poll_timeout`]
//! returns the time at which a capped class may resume. Every call takes constant time and does not
//! allocate, except for the first deadline of a class.

use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};

mod bucket;
mod deadline;
mod fair;
mod policy;
mod priority;
mod queue;
mod reason;
mod set;

pub use policy::{ClassPolicy, SchedulerPolicy};
pub use reason::{Grant, GrantReason, HoldReason};

use bucket::TokenBucket;
use deadline::SendRate;
use fair::FairQueue;
use priority::PriorityBudget;
use queue::ClassQueue;
use set::ClassSet;

/// Maximum bytes that a traffic class may send in one scheduler turn while other classes wait.
/// Under fair queueing, the class with the highest weight gets this amount, and the others get
/// less. The high-priority classes `lease` and `command` have this limit even when no other class
/// waits.
pub const QUANTUM_BYTES: u64 = 16 << 10;
/// Maximum bytes per scheduling decision when only one non-urgent traffic class is ready to send.
/// Equals one send batch of the QUIC driver.
pub const QUANTUM_ALONE_BYTES: u64 = 64 << 10;
/// Maximum bytes that the high-priority traffic classes (`lease` and `command`) may send in a row
/// before a waiting lower-priority class gets a turn.
pub const URGENT_RUN_BYTES: u64 = 64 << 10;
/// Messages near their deadline may overtake other non-urgent traffic for at most this many
/// consecutive bytes.
pub const DUE_RUN_BYTES: u64 = 256 << 10;
/// Bandwidth assumed until [`Ass::handle_bandwidth`] is called. The value is low, so that messages
/// with deadlines get priority too early rather than too late.
const BANDWIDTH_ASSUMED: Bitrate = Bitrate::mbit(1);

/// Stream scheduler for one connection.
#[derive(Debug, Clone)]
pub struct Ass {
    queues: [ClassQueue; TrafficClass::ALL.len()],
    /// Traffic classes that have queued data and are not blocked by flow control.
    waiting: ClassSet,
    fair: FairQueue,
    site: Option<TokenBucket>,
    /// Bytes that the `lease` traffic class may still send ahead of waiting `command` traffic.
    leases: PriorityBudget,
    /// Bytes that the `lease` and `command` traffic classes may still send ahead of other waiting
    /// classes.
    urgent: PriorityBudget,
    /// Remaining byte budget for sending messages out of turn to meet their deadlines.
    due: PriorityBudget,
    pace: SendRate,
    /// Time at which to check next for messages that are near their send deadline, in nanoseconds.
    deadline_check_at: u64,
    decision: Option<PendingGrant>,
    resume_at: Option<Duration>,
}

/// The stream scheduler's latest decision, with the traffic classes that were ready to send at that
/// time. [`Ass::handle_sent`] uses it to account for the bytes that were actually sent.
#[derive(Debug, Clone, Copy)]
struct PendingGrant {
    grant: Grant,
    ready: ClassSet,
    /// Traffic classes with a message near its deadline.
    due: ClassSet,
}

/// Counts how often a traffic class met or missed the deadline for sending a message. The scheduler
/// sometimes merges the deadlines of several messages, and a merged deadline counts once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadlineCount {
    pub met: u64,
    pub missed: u64,
}

impl Ass {
    /// Creates a scheduler with empty queues.
    pub fn new(policy: SchedulerPolicy, now: Duration) -> Self {
        let mut ass = Self {
            queues: TrafficClass::ALL.map(|_| ClassQueue::new()),
            waiting: ClassSet::EMPTY,
            fair: FairQueue::new(&policy),
            site: None,
            leases: PriorityBudget::new(URGENT_RUN_BYTES, 4),
            urgent: PriorityBudget::new(URGENT_RUN_BYTES, 4),
            due: PriorityBudget::new(DUE_RUN_BYTES, 19),
            pace: pace_of(BANDWIDTH_ASSUMED),
            deadline_check_at: u64::MAX,
            decision: None,
            resume_at: None,
        };
        ass.handle_policy(now, policy);
        ass
    }

    /// Applies new traffic class weights and rate caps. Call [`Self::poll_grant`] afterwards,
    /// because a raised cap may unblock a class.
    pub fn handle_policy(&mut self, now: Duration, policy: SchedulerPolicy) {
        self.fair.set_weights(&policy);
        for class in TrafficClass::ALL {
            update_cap(&mut self.queue(class).bucket, now, policy.class(class).cap);
        }
        update_cap(&mut self.site, now, policy.site_cap);
        self.resume_at = None;
    }

    /// Updates the scheduler's bandwidth estimate. The scheduler uses it to compute when a message
    /// must start sending to meet its deadline.
    pub fn handle_bandwidth(&mut self, bandwidth: Bitrate) {
        self.pace = pace_of(bandwidth);
        self.deadline_check_at = 0;
    }

    /// Records that the application queued `bytes` in the traffic class `class`. `deadline` is the
    /// time by which the last byte should be sent. It is ignored for the `lease` and `command`
    /// classes, which already have priority.
    pub fn handle_queued(
        &mut self,
        now: Duration,
        class: TrafficClass,
        bytes: u64,
        deadline: Option<Duration>,
    ) {
        let pace = self.pace;
        let queue = self.queue(class);
        queue.handle_queued(bytes);
        if let Some(due) = deadline
            && ClassSet::SHARED.has(class)
        {
            let (sent, end) = (queue.sent(), queue.end());
            queue.deadlines.push(nanos(now), sent, end, nanos(due), pace);
            let check_at = queue.deadlines.check_at();
            self.deadline_check_at = self.deadline_check_at.min(check_at);
        }
        self.refresh(class);
    }

    /// Records that `bytes` of queued data were discarded, for example by a stream reset.
    pub fn handle_dropped(&mut self, class: TrafficClass, bytes: u64) {
        self.queue(class).handle_dropped(bytes);
        self.refresh(class);
    }

    /// Marks `class` as blocked by the peer's flow control.
    pub fn handle_blocked(&mut self, class: TrafficClass) {
        self.queue(class).blocked = true;
        self.refresh(class);
    }

    /// Marks `class` as no longer blocked by flow control.
    pub fn handle_unblocked(&mut self, class: TrafficClass) {
        self.queue(class).blocked = false;
        self.refresh(class);
    }

    /// Returns the traffic class that may send next and how many bytes it may send, at most
    /// `budget_bytes`. Repeated calls return the same decision until [`Self::handle_sent`] reports
    /// the bytes as sent.
    pub fn poll_grant(&mut self, now: Duration, budget_bytes: u64) -> Option<Grant> {
        self.resume_at = None;
        self.decision = None;
        if budget_bytes == 0 || self.waiting.is_empty() {
            return None;
        }
        if nanos(now) >= self.deadline_check_at {
            self.check_deadlines(now);
        }
        let ready = self.ready(now);
        let due = self.due_of(ready);
        let (class, reason, grant_max) = self.choose(now, ready, due)?;
        let queue = &self.queues[class as usize];
        let wanted = grant_max.min(budget_bytes).min(queue.backlog());
        let (mut bytes, mut grain) = (wanted, wanted);
        if let Some(bucket) = &queue.bucket {
            bytes = bytes.min(bucket.available(now));
            grain = grain.min(bucket.min_grant_bytes());
        }
        if let Some(site) = &self.site {
            // If the connection's total rate cap does not allow this send yet, wait instead of
            // trying another traffic class. Otherwise the selected class would lose its turn.
            let available = site.available(now);
            if available < grain.min(site.min_grant_bytes()) {
                self.resume_at = site.ready_at(grain);
                return None;
            }
            bytes = bytes.min(available);
        }
        let grant = Grant { class, bytes, reason };
        self.decision = Some(PendingGrant { grant, ready, due });
        Some(grant)
    }

    /// Records that `class` sent `bytes`, which may be less than it was granted.
    pub fn handle_sent(&mut self, now: Duration, class: TrafficClass, bytes: u64) {
        let decision = self.decision.take().filter(|decision| decision.grant.class == class);
        if bytes == 0 {
            return;
        }
        if let Some(site) = &mut self.site {
            site.spend(now, bytes);
        }
        let queue = &mut self.queues[class as usize];
        queue.handle_sent(now, bytes);
        if let Some(bucket) = &mut queue.bucket {
            bucket.spend(now, bytes);
        }
        if let Some(decision) = decision {
            queue.last_reason = Some(decision.grant.reason);
            self.charge(decision, bytes);
        }
        self.refresh(class);
    }

    /// Counts protocol overhead (headers, ACKs, retransmissions and duplicates sent to hide loss)
    /// against the combined rate cap of all classes. The cap's token balance may become negative.
    pub fn handle_overhead(&mut self, now: Duration, bytes: u64) {
        if let Some(site) = &mut self.site {
            site.spend(now, bytes);
        }
    }

    /// Clears the timer of [`Self::poll_timeout`] if it has expired.
    pub fn handle_timeout(&mut self, now: Duration) {
        self.resume_at = self.resume_at.filter(|at| *at > now);
    }

    /// Returns the time at which sending may resume, if a rate cap blocked the last
    /// [`Self::poll_grant`].
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.resume_at
    }

    /// Returns the bytes queued for `class`.
    pub fn backlog(&self, class: TrafficClass) -> u64 {
        self.queues[class as usize].backlog()
    }

    /// Returns the total bytes sent by `class`.
    pub fn sent(&self, class: TrafficClass) -> u64 {
        self.queues[class as usize].sent()
    }

    /// Returns why the scheduler selected `class` the last time that the class sent data.
    pub fn last_reason(&self, class: TrafficClass) -> Option<GrantReason> {
        self.queues[class as usize].last_reason
    }

    /// Returns how many deadlines `class` met and missed.
    pub fn deadlines(&self, class: TrafficClass) -> DeadlineCount {
        let deadlines = &self.queues[class as usize].deadlines;
        DeadlineCount { met: deadlines.met(), missed: deadlines.missed() }
    }

    /// Returns the reason why `class` is not sending.
    pub fn hold(&self, now: Duration, class: TrafficClass) -> HoldReason {
        let queue = &self.queues[class as usize];
        if queue.backlog() == 0 {
            return HoldReason::Idle;
        }
        if queue.blocked {
            return HoldReason::FlowControl;
        }
        let wait = |bucket: &TokenBucket| {
            let until = bucket.ready_at(queue.backlog());
            until.is_none_or(|until| until > now).then_some(until)
        };
        if let Some(until) = queue.bucket.as_ref().and_then(wait) {
            return HoldReason::Cap { until };
        }
        if let Some(until) = self.site.as_ref().and_then(wait) {
            return HoldReason::SiteCap { until };
        }
        HoldReason::Turn
    }

    /// Returns the traffic classes that have data to send and are within their rate caps. If there
    /// are none, records when the first capped class may send again.
    fn ready(&mut self, now: Duration) -> ClassSet {
        let mut ready = self.waiting;
        for class in self.waiting {
            let queue = &self.queues[class as usize];
            let Some(bucket) = &queue.bucket else { continue };
            let wanted = queue.backlog().min(QUANTUM_BYTES);
            if bucket.available(now) < wanted.min(bucket.min_grant_bytes()) {
                ready.remove(class);
                let at = bucket.ready_at(wanted);
                self.resume_at = self.resume_at.into_iter().chain(at).min();
            }
        }
        if !ready.is_empty() {
            self.resume_at = None;
        }
        ready
    }

    /// Returns the traffic class that sends next, the reason for selecting it, and the maximum
    /// bytes that it may send.
    fn choose(
        &self,
        now: Duration,
        ready: ClassSet,
        due: ClassSet,
    ) -> Option<(TrafficClass, GrantReason, u64)> {
        let urgent = ready.and(ClassSet::URGENT);
        let shared = ready.and(ClassSet::SHARED);
        if urgent.is_empty() || !shared.is_empty() && self.urgent.remaining() == 0 {
            let (class, reason, grant_max) = self.choose_shared(now, shared, due)?;
            if urgent.is_empty() {
                return Some((class, reason, grant_max));
            }
            let run = ByteCount(self.urgent.bytes_max());
            return Some((class, GrantReason::AfterUrgent { run }, grant_max.min(QUANTUM_BYTES)));
        }
        let mut grant_max = QUANTUM_BYTES;
        if !shared.is_empty() {
            grant_max = grant_max.min(self.urgent.remaining());
        }
        let command = ready.has(TrafficClass::Command);
        if ready.has(TrafficClass::Lease) && !(command && self.leases.remaining() == 0) {
            if command {
                grant_max = grant_max.min(self.leases.remaining());
            }
            return Some((TrafficClass::Lease, GrantReason::Urgent, grant_max));
        }
        let reason = if ready.has(TrafficClass::Lease) {
            GrantReason::AfterLeases { run: ByteCount(self.leases.bytes_max()) }
        } else {
            GrantReason::Urgent
        };
        Some((TrafficClass::Command, reason, grant_max))
    }

    fn choose_shared(
        &self,
        now: Duration,
        shared: ClassSet,
        due: ClassSet,
    ) -> Option<(TrafficClass, GrantReason, u64)> {
        let others = shared.without(due);
        if !due.is_empty() && (others.is_empty() || self.due.remaining() > 0) {
            let deadline = |class: &TrafficClass| self.queues[*class as usize].deadlines.due_ns();
            let class = due.min_by_key(deadline)?;
            let grant_max = if others.is_empty() { QUANTUM_BYTES } else { self.due.remaining() };
            let due_ns = deadline(&class).unwrap_or_default();
            return Some((
                class,
                deadline_reason(nanos(now), due_ns),
                grant_max.min(QUANTUM_BYTES),
            ));
        }
        let (class, of) = self.fair.next(others)?;
        let (weight, quantum) = (self.fair.weight(class), self.fair.quantum(class));
        if !due.is_empty() {
            return Some((
                class,
                GrantReason::AfterDue { run: ByteCount(self.due.bytes_max()) },
                quantum,
            ));
        }
        if weight == of {
            return Some((class, GrantReason::Alone, QUANTUM_ALONE_BYTES));
        }
        Some((class, GrantReason::Share { weight, of }, quantum))
    }

    /// Accounts for the `bytes` that a traffic class has sent. Updates the fair queueing state, and
    /// the byte limits that keep high-priority traffic from starving other traffic.
    fn charge(&mut self, PendingGrant { grant, ready, due }: PendingGrant, bytes: u64) {
        let class = grant.class;
        let shared = ready.and(ClassSet::SHARED);
        if ClassSet::URGENT.has(class) {
            spend(&mut self.urgent, bytes, shared);
            match class {
                TrafficClass::Lease => {
                    spend(
                        &mut self.leases,
                        bytes,
                        ready.and(ClassSet::EMPTY.with(TrafficClass::Command)),
                    );
                }
                _ => self.leases.earn(bytes),
            }
            return;
        }
        self.urgent.earn(bytes);
        if due.has(class) {
            spend(&mut self.due, bytes, shared.without(due));
            self.fair.charge_ahead(class, bytes);
        } else {
            self.due.earn(bytes);
            self.fair.charge(class, bytes);
        }
    }

    fn due_of(&self, ready: ClassSet) -> ClassSet {
        let mut due = ClassSet::EMPTY;
        for class in ready.and(ClassSet::SHARED) {
            let queue = &self.queues[class as usize];
            if queue.deadlines.is_ahead(queue.sent()) {
                due.insert(class);
            }
        }
        due
    }

    fn check_deadlines(&mut self, now: Duration) {
        self.deadline_check_at = u64::MAX;
        for queue in &mut self.queues {
            let sent = queue.sent();
            queue.deadlines.check(nanos(now), sent, self.pace);
            self.deadline_check_at = self.deadline_check_at.min(queue.deadlines.check_at());
        }
    }

    fn refresh(&mut self, class: TrafficClass) {
        if self.queues[class as usize].is_waiting() {
            self.waiting.insert(class);
        } else {
            self.waiting.remove(class);
        }
    }

    fn queue(&mut self, class: TrafficClass) -> &mut ClassQueue {
        &mut self.queues[class as usize]
    }
}

fn spend(run: &mut PriorityBudget, bytes: u64, waiting: ClassSet) {
    if waiting.is_empty() {
        run.renew();
    } else {
        run.spend(bytes);
    }
}

fn deadline_reason(now_ns: u64, due_ns: u64) -> GrantReason {
    match due_ns.checked_sub(now_ns) {
        Some(slack) => GrantReason::Deadline { slack: Duration::from_nanos(slack) },
        None => GrantReason::Overdue { by: Duration::from_nanos(now_ns - due_ns) },
    }
}

/// Applies `cap` to a token bucket. An existing bucket keeps its tokens; a new one starts full.
fn update_cap(bucket: &mut Option<TokenBucket>, now: Duration, cap: Option<Bitrate>) {
    match (bucket.as_mut(), cap) {
        (Some(bucket), Some(cap)) => bucket.set_cap(now, cap),
        (_, cap) => *bucket = cap.map(|cap| TokenBucket::new(now, cap)),
    }
}

fn pace_of(bandwidth: Bitrate) -> SendRate {
    let kib = ByteCount(1 << 10) / bandwidth;
    SendRate { nanos_per_kib: nanos(kib) }
}

/// Converts to nanoseconds, saturating at 584 years.
fn nanos(span: Duration) -> u64 {
    span.as_secs().saturating_mul(1_000_000_000).saturating_add(u64::from(span.subsec_nanos()))
}
