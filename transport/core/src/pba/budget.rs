//! Converts a bandwidth prediction into byte budgets per traffic class.
//!
//! The *expected* budget uses the median predicted bandwidth. The *assured* budget uses the low end
//! of the prediction interval, for cautious estimates such as a migration's duration.
//!
//! Urgent classes are served first. The other classes divide the remaining bytes by weighted
//! max-min fairness (Bertsekas and Gallager, "Data Networks", section 6.5.2).
//!
//! Budgets are for planning and reporting. The scheduler does not enforce them.

use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};

use super::prediction::Prediction;
use crate::ass::SchedulerPolicy;

/// One byte count for each traffic class, in the order of [`TrafficClass::ALL`].
pub type PerClass = [ByteCount; TrafficClass::ALL.len()];

/// Byte budget of each traffic class for one interval.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClassBudgets {
    expected: PerClass,
    assured: PerClass,
}

impl ClassBudgets {
    /// Divides the bytes predicted for `span` between classes according to `demand` and `policy`.
    /// `cap` is the current limit from [`BandwidthCaps`](super::BandwidthCaps).
    pub fn new(
        prediction: &Prediction,
        span: Duration,
        demand: &PerClass,
        policy: &SchedulerPolicy,
        cap: Option<Bitrate>,
    ) -> Self {
        let share = |rate: Bitrate| {
            let caps = [cap, policy.site_cap].into_iter().flatten();
            let rate = caps.fold(rate, Ord::min);
            allocate(rate * span, span, demand, policy)
        };
        Self { expected: share(prediction.bandwidth), assured: share(prediction.low) }
    }

    /// Returns the bytes that `class` can send at the median predicted bandwidth.
    pub fn expected(&self, class: TrafficClass) -> ByteCount {
        self.expected[class as usize]
    }

    /// Returns a cautious estimate of the bytes that the traffic class can send. It assumes a low
    /// bandwidth, which the path is predicted to exceed 90 % of the time.
    pub fn assured(&self, class: TrafficClass) -> ByteCount {
        self.assured[class as usize]
    }
}

fn allocate(
    bytes: ByteCount,
    span: Duration,
    demand: &PerClass,
    policy: &SchedulerPolicy,
) -> PerClass {
    let wanted = TrafficClass::ALL.map(|class| {
        let wanted = demand[class as usize];
        policy.class(class).cap.map_or(wanted, |cap| wanted.min(cap * span))
    });
    let mut shares = [ByteCount::ZERO; TrafficClass::ALL.len()];
    let mut remaining = bytes;
    for class in TrafficClass::ALL.into_iter().filter(|class| class.is_urgent()) {
        shares[class as usize] = wanted[class as usize].min(remaining);
        remaining = remaining.saturating_sub(shares[class as usize]);
    }
    fill(remaining, &wanted, policy, &mut shares);
    shares
}

/// Divides `remaining` between the non-urgent traffic classes by weighted max-min fairness. Each
/// iteration fully serves the classes that demand at most their weighted share, and the next
/// iteration divides the leftover bytes between the other classes.
fn fill(
    mut remaining: ByteCount,
    wanted: &PerClass,
    policy: &SchedulerPolicy,
    shares: &mut PerClass,
) {
    let weight = |class: TrafficClass| u128::from(policy.class(class).weight.get());
    let mut open: Vec<TrafficClass> =
        TrafficClass::ALL.into_iter().filter(|class| !class.is_urgent()).collect();
    loop {
        let weights: u128 = open.iter().map(|class| weight(*class)).sum();
        let part = |class: TrafficClass| match (u128::from(remaining.0) * weight(class))
            .checked_div(weights)
        {
            Some(part) => ByteCount(part as u64),
            None => ByteCount::ZERO,
        };
        let (satisfied, unsatisfied): (Vec<TrafficClass>, Vec<TrafficClass>) =
            open.iter().partition(|class| wanted[**class as usize] <= part(**class));
        for class in &open {
            shares[*class as usize] = wanted[*class as usize].min(part(*class));
        }
        if satisfied.is_empty() {
            return;
        }
        let given: ByteCount = satisfied.iter().map(|class| wanted[*class as usize]).sum();
        remaining = remaining.saturating_sub(given);
        open = unsatisfied;
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::num::NonZeroU16;

    use super::*;
    use crate::pba::PredictionBasis;
    use proptest::prelude::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn prediction(low: u64, bandwidth: u64, high: u64) -> Prediction {
        let [low, bandwidth, high] = [low, bandwidth, high].map(Bitrate::mbit);
        Prediction { bandwidth, low, high, reason: PredictionBasis::Typical }
    }

    fn demand(wanted: [(TrafficClass, u64); 4]) -> PerClass {
        let mut demand = [ByteCount::ZERO; 7];
        for (class, bytes) in wanted {
            demand[class as usize] = ByteCount(bytes);
        }
        demand
    }

    #[test]
    fn budgets_match_snapshot() {
        let demand = demand([
            (TrafficClass::Command, 100_000),
            (TrafficClass::Telemetry, 500_000),
            (TrafficClass::Migration, u64::MAX),
            (TrafficClass::Bulk, u64::MAX),
        ]);
        let slow_bulk =
            SchedulerPolicy::default().with_cap(TrafficClass::Bulk, Some(Bitrate::mbit(8)));
        let mut shown = String::new();
        for (case, prediction, policy, cap) in [
            ("80 Mbit/s, low 24", prediction(24, 80, 99), SchedulerPolicy::default(), None),
            ("bulk capped at 8", prediction(24, 80, 99), slow_bulk, None),
            (
                "site capped at 40",
                prediction(24, 80, 99),
                SchedulerPolicy::default(),
                Some(Bitrate::mbit(40)),
            ),
            ("outage near", prediction(0, 4, 99), SchedulerPolicy::default(), None),
        ] {
            let budgets = ClassBudgets::new(&prediction, SECOND, &demand, &policy, cap);
            writeln!(shown, "{case}").unwrap();
            for class in TrafficClass::ALL {
                let (expected, assured) = (budgets.expected(class).0, budgets.assured(class).0);
                if demand[class as usize] > ByteCount::ZERO {
                    writeln!(shown, "  {class:<10} {expected:>9} expected {assured:>9} assured")
                        .unwrap();
                }
            }
        }
        insta::assert_snapshot!(shown);
    }

    proptest! {
        #[test]
        fn budgets_are_work_conserving_and_within_link_and_demand(
            low in 0..=u64::MAX, over in 0..=u64::MAX, millis in 0_u64..100_000,
            demand in prop::array::uniform7(any::<u64>()), weights in prop::array::uniform7(1_u16..),
        ) {
            let (low, bandwidth) = (Bitrate(low), Bitrate(low.saturating_add(over)));
            let prediction = Prediction { bandwidth, low, high: bandwidth, reason: PredictionBasis::Typical };
            let demand = demand.map(|bytes| ByteCount(bytes / 8));
            let policy = TrafficClass::ALL.into_iter().fold(SchedulerPolicy::default(), |policy, class| {
                policy.with_weight(class, NonZeroU16::new(weights[class as usize]).unwrap())
            });
            let span = Duration::from_millis(millis);
            let budgets = ClassBudgets::new(&prediction, span, &demand, &policy, None);
            for (shares, rate) in [(budgets.expected, bandwidth), (budgets.assured, low)] {
                let total: ByteCount = shares.into_iter().sum();
                let wanted: ByteCount = demand.into_iter().sum();
                prop_assert!(total <= rate * span);
                // Allow 7 bytes of error, because each of the seven class budgets is rounded down
                // to whole bytes.
                prop_assert!(total.0 + 7 >= (rate * span).min(wanted).0);
                for class in TrafficClass::ALL {
                    prop_assert!(shares[class as usize] <= demand[class as usize]);
                }
            }
            for class in [TrafficClass::Lease, TrafficClass::Command] {
                prop_assert!(budgets.assured(class) <= budgets.expected(class));
            }
        }
    }
}
