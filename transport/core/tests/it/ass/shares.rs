//! Tests that traffic classes share bandwidth in proportion to their weights, whether they send
//! continuously or in bursts.

use std::num::NonZeroU16;
use std::time::Duration;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::ass::{QUANTUM_BYTES, SchedulerPolicy};
use proptest::prelude::*;

use crate::ass::fluid::{Demand, divide};
use crate::ass::link::{Link, SECOND};
use crate::rng::TestRng;

const SHARED: [TrafficClass; 5] = [
    TrafficClass::Event,
    TrafficClass::Console,
    TrafficClass::Telemetry,
    TrafficClass::Migration,
    TrafficClass::Bulk,
];

fn weighted(weights: [u16; 5]) -> SchedulerPolicy {
    SHARED.into_iter().zip(weights).fold(SchedulerPolicy::default(), |policy, (class, weight)| {
        policy.with_weight(class, NonZeroU16::new(weight).unwrap())
    })
}

fn subset() -> impl Strategy<Value = Vec<TrafficClass>> {
    proptest::sample::subsequence(SHARED.to_vec(), 1..=5)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn in_every_second_busy_classes_get_their_weights_within_five_percent(
        busy in subset(),
        weights in prop::array::uniform5(5_u16..=100),
        rate_mbit in prop_oneof![4_u64..20, 20_u64..1_000],
        tick_us in 100_u64..2_000,
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let mut link = Link::new(weighted(weights), rate, Duration::from_micros(tick_us));
        while link.now < 3 * SECOND {
            busy.iter().for_each(|class| link.saturate(*class));
            link.step();
        }
        let demands: Vec<_> = busy.iter().map(|class| Demand {
            weight: weighted(weights).class(*class).weight.get().into(),
            max: f64::INFINITY,
        }).collect();
        let expected = divide((rate * SECOND).0 as f64, &demands);
        for start_ms in (10..2_000).step_by(90).map(Duration::from_millis) {
            let sent = link.between(start_ms, start_ms + SECOND);
            for (class, expected) in busy.iter().zip(&expected) {
                // The tolerance is 5 % or one packet, whichever is larger.
                let off = (sent[*class as usize] as f64 - expected).abs();
                prop_assert!(off <= (0.05 * expected).max(1_400.0), "{class}: {off} of {expected}");
            }
        }
    }

    /// Feeds the same traffic to the scheduler and to an ideal model of weighted fair sharing, and
    /// compares the bytes sent every 100 us.
    #[test]
    fn intermittent_classes_track_fluid_model(
        weights in prop::array::uniform5(5_u16..=100),
        rate_mbit in 5_u64..500,
        seed in any::<u64>(),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let tick = Duration::from_micros(100);
        let per_tick = (rate * tick).0 as f64;
        let policy = weighted(weights);
        let mut link = Link::new(policy.clone(), rate, tick);
        let mut rng = TestRng::new(seed);
        let mut waiting = [0.0_f64; 5];
        let mut served = [0.0_f64; 5];
        while link.now < 2 * SECOND {
            for (index, class) in SHARED.into_iter().enumerate() {
                // On average, each class queues a burst every 300 ticks, and a burst takes about 60
                // ticks to send. The five classes together therefore keep the link almost always
                // busy.
                if rng.fraction() < 1.0 / 300.0 {
                    let bytes = (per_tick * 110.0 * rng.fraction()) as u64 + 1;
                    link.queue(class, bytes, None);
                    waiting[index] += bytes as f64;
                }
            }
            let demands: Vec<_> = SHARED.into_iter().zip(waiting).map(|(class, max)| Demand {
                weight: policy.class(class).weight.get().into(), max,
            }).collect();
            for (index, given) in divide(per_tick, &demands).into_iter().enumerate() {
                waiting[index] -= given;
                served[index] += given;
            }
            link.step();
            // Maximum bytes by which a class may lag behind ideal fair sharing. Each of the five
            // classes may send `QUANTUM_BYTES` in one turn, and pacing may delay data by two ticks.
            let bound = (5 * QUANTUM_BYTES) as f64 + 2.0 * per_tick;
            for (index, class) in SHARED.into_iter().enumerate() {
                let behind = served[index] - link.ass.sent(class) as f64;
                prop_assert!(behind <= bound, "{class} is {behind} bytes behind at {:?}", link.now);
            }
        }
    }
}
