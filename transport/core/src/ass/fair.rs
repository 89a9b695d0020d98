//! Weighted start-time fair queueing between traffic classes.
//!
//! Each class has a *tag*: its bytes sent divided by its weight. The class with the smallest tag
//! sends next. Its *quantum* is the number of bytes that it may send in one turn. *Virtual time* is
//! the highest tag at which a turn has started.
//!
//! An idle or blocked class may fall at most one quantum behind virtual time. This small head start
//! lets a rate-capped class send promptly, before its token bucket overflows.
//!
//! For two backlogged classes, over any interval (Goyal, Vin and Cheng, theorem 1):
//!
//! ```text
//! | bytes1 / weight1 - bytes2 / weight2 | <= quantum1 / weight1 + quantum2 / weight2
//! ```
//!
//! Quanta are proportional to weights, so each class stays within one round of its fair share.

use novacron_protocol::wire::TrafficClass;

use super::QUANTUM_BYTES;
use super::policy::SchedulerPolicy;
use super::set::ClassSet;

/// Lower bound on the bytes that fair queueing lets a traffic class send at a time. About one
/// packet, so that low-weight classes do not send tiny packets.
const QUANTUM_MIN_BYTES: u64 = 1_400;
/// Bytes sent out of turn to meet deadlines are deducted from the traffic class's later turns, up
/// to this limit. Without a limit, the class would starve after a burst of deadlines.
const DEBT_MAX_BYTES: u64 = 64 << 10;

/// Fair queueing state of one connection. Each traffic class has a virtual time tag: its sent bytes
/// divided by its weight, in fixed point with 32 fractional bits.
#[derive(Debug, Clone)]
pub(super) struct FairQueue {
    virtual_time: u128,
    tags: [u128; TrafficClass::ALL.len()],
    weights: [ClassWeight; TrafficClass::ALL.len()],
}

#[derive(Debug, Clone, Copy, Default)]
struct ClassWeight {
    weight: u32,
    tag_per_byte: u64,
    quantum: u64,
}

impl FairQueue {
    pub(super) fn new(policy: &SchedulerPolicy) -> Self {
        let classes = TrafficClass::ALL.len();
        debug_assert_eq!(classes, 7);
        let mut fair = Self { virtual_time: 0, tags: [0; 7], weights: [ClassWeight::default(); 7] };
        fair.set_weights(policy);
        fair
    }

    pub(super) fn set_weights(&mut self, policy: &SchedulerPolicy) {
        let weight = |class| u32::from(policy.class(class).weight.get());
        let heaviest = ClassSet::SHARED.map(weight).max().unwrap_or(1);
        self.weights = TrafficClass::ALL.map(|class| {
            let weight = weight(class);
            let quantum = QUANTUM_BYTES * u64::from(weight) / u64::from(heaviest);
            ClassWeight {
                weight,
                tag_per_byte: (1 << 32) / u64::from(weight),
                quantum: quantum.clamp(QUANTUM_MIN_BYTES, QUANTUM_BYTES),
            }
        });
    }

    /// Returns the traffic class in `ready` that is furthest behind its fair share, and the total
    /// weight of the `ready` classes.
    pub(super) fn next(&self, ready: ClassSet) -> Option<(TrafficClass, u32)> {
        let mut total_weight = 0;
        let mut best: Option<(u128, TrafficClass)> = None;
        for class in ready {
            total_weight += self.weight(class);
            let start = self.start(class);
            if best.is_none_or(|(least, _)| start < least) {
                best = Some((start, class));
            }
        }
        best.map(|(_, class)| (class, total_weight))
    }

    /// Counts `bytes` sent in fair queueing order against the share of `class`, and advances the
    /// fair queue's virtual time.
    pub(super) fn charge(&mut self, class: TrafficClass, bytes: u64) {
        let start = self.start(class);
        self.virtual_time = self.virtual_time.max(start);
        self.tags[class as usize] = start + self.cost(class, bytes);
    }

    /// Records that the traffic class `class` bypassed fair queueing and sent `bytes` to meet a
    /// deadline. To compensate, the class may send that many fewer bytes later. This debt is
    /// limited to [`DEBT_MAX_BYTES`].
    pub(super) fn charge_ahead(&mut self, class: TrafficClass, bytes: u64) {
        let most = self.virtual_time + self.cost(class, DEBT_MAX_BYTES);
        let start = self.start(class);
        self.tags[class as usize] = (start + self.cost(class, bytes)).min(most.max(start));
    }

    pub(super) const fn weight(&self, class: TrafficClass) -> u32 {
        self.weights[class as usize].weight
    }

    pub(super) const fn quantum(&self, class: TrafficClass) -> u64 {
        self.weights[class as usize].quantum
    }

    fn start(&self, class: TrafficClass) -> u128 {
        let saved = self.cost(class, self.quantum(class));
        self.tags[class as usize].max(self.virtual_time.saturating_sub(saved))
    }

    fn cost(&self, class: TrafficClass, bytes: u64) -> u128 {
        u128::from(bytes) * u128::from(self.weights[class as usize].tag_per_byte)
    }
}
