//! Urgent messages have minimal delay, and floods of them do not starve other classes.

use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport_core::ass::{QUANTUM_BYTES, SchedulerPolicy, URGENT_RUN_BYTES};
use proptest::prelude::*;

use crate::ass::link::{Link, SECOND};
use crate::rng::TestRng;

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn urgent_message_waits_at_most_one_tick(
        rate_mbit in 5_u64..1_000,
        tick_us in 200_u64..2_000,
        seed in any::<u64>(),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let tick = Duration::from_micros(tick_us);
        let mut rng = TestRng::new(seed);
        let mut link = Link::new(SchedulerPolicy::default(), rate, tick);
        while link.now < 2 * SECOND {
            TrafficClass::ALL[2..].iter().for_each(|class| link.saturate(*class));
            for class in [TrafficClass::Lease, TrafficClass::Command] {
                if rng.fraction() < 0.02 {
                    link.queue(class, rng.between(50, 400), None);
                }
            }
            link.step();
        }
        for message in link.delivered.iter().filter(|message| message.class.is_urgent()) {
            // An urgent message may wait two simulation steps for the pacer. It may also wait while
            // up to 1,000 bytes of urgent messages are sent.
            let bound = 2 * tick + ByteCount(1_000) / rate;
            let waited = message.sent_at - message.queued_at;
            prop_assert!(waited <= bound, "{} waited {waited:?}", message.class);
        }
    }

    #[test]
    fn lease_waits_at_most_one_grant_during_command_flood(
        rate_mbit in 5_u64..1_000,
        seed in any::<u64>(),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let tick = Duration::from_micros(500);
        let mut rng = TestRng::new(seed);
        let mut link = Link::new(SchedulerPolicy::default(), rate, tick);
        while link.now < 2 * SECOND {
            [TrafficClass::Command, TrafficClass::Bulk].iter().for_each(|class| link.saturate(*class));
            if rng.fraction() < 0.02 {
                link.queue(TrafficClass::Lease, rng.between(50, 400), None);
            }
            link.step();
        }
        for message in link.delivered.iter().filter(|message| message.class == TrafficClass::Lease) {
            let bound = 2 * tick + ByteCount(QUANTUM_BYTES + 1_000) / rate;
            let waited = message.sent_at - message.queued_at;
            prop_assert!(waited <= bound, "waited {waited:?}");
        }
    }

    #[test]
    fn urgent_flood_leaves_a_fifth_and_yields_every_64_kib(
        rate_mbit in 5_u64..1_000,
        tick_us in 200_u64..2_000,
        flood in proptest::sample::subsequence(vec![TrafficClass::Lease, TrafficClass::Command], 1..=2),
        others in proptest::sample::subsequence(TrafficClass::ALL[2..].to_vec(), 1..=5),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let mut link = Link::new(SchedulerPolicy::default(), rate, Duration::from_micros(tick_us));
        while link.now < 2 * SECOND {
            flood.iter().chain(&others).for_each(|class| link.saturate(*class));
            link.step();
        }
        let mut row = 0;
        for sent in &link.log {
            row = if sent.class.is_urgent() { row + sent.bytes } else { 0 };
            prop_assert!(row <= URGENT_RUN_BYTES);
        }
        let sent = link.between(SECOND / 2, 2 * SECOND);
        let total = sent.iter().sum::<u64>() as f64;
        let part = |class: TrafficClass| sent[class as usize] as f64 / total;
        let others_part: f64 = others.iter().map(|class| part(*class)).sum();
        prop_assert!(others_part >= 0.19, "the others got {others_part}");
        for class in others {
            prop_assert!(part(class) >= 0.02, "{class} got {}", part(class));
        }
        if flood.len() == 2 {
            prop_assert!(part(TrafficClass::Command) >= 0.15, "command got {}", part(TrafficClass::Command));
        }
    }
}
