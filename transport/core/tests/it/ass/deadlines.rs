//! Telemetry meets its deadlines at 95 % load and on a saturated link.

use std::time::Duration;

use novacron_protocol::Bitrate;
use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::ass::SchedulerPolicy;
use proptest::prelude::*;

use crate::ass::link::{Link, SECOND};
use crate::rng::TestRng;

/// Poisson source of messages that average `bytes` in size.
struct Source {
    class: TrafficClass,
    per_second: f64,
    bytes: u64,
    next_at: Duration,
}

impl Source {
    fn new(class: TrafficClass, rate: Bitrate, load: f64, bytes: u64) -> Self {
        let per_second = (rate * SECOND).0 as f64 * load / bytes as f64;
        Self { class, per_second, bytes, next_at: Duration::ZERO }
    }

    fn step(&mut self, link: &mut Link, rng: &mut TestRng, freshness: Option<Duration>) {
        while self.next_at <= link.now {
            let bytes = rng.between(self.bytes / 2, self.bytes * 3 / 2).max(1);
            link.queue(self.class, bytes, freshness.map(|freshness| link.now + freshness));
            self.next_at += rng.gap(self.per_second);
        }
    }
}

/// Returns the number of missed deadlines and the total number of deadlines.
fn late(link: &Link) -> (usize, usize) {
    let due = || link.delivered.iter().filter(|message| message.deadline.is_some());
    (due().filter(|message| Some(message.sent_at) > message.deadline).count(), due().count())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    /// All traffic together needs 95 % of the link's bandwidth. Telemetry alone needs 5 to 50 %,
    /// although its scheduling weight guarantees it only 15 %.
    #[test]
    fn telemetry_deadlines_are_met_at_95_percent_load(
        telemetry in 0.05..0.5_f64,
        rate_mbit in 10_u64..500,
        tick_us in 200_u64..2_000,
        freshness_ms in 50_u64..1_000,
        seed in any::<u64>(),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let mut rng = TestRng::new(seed);
        let tick = Duration::from_micros(tick_us);
        let mut link = Link::new(SchedulerPolicy::default(), rate, tick);
        let freshness = Duration::from_millis(freshness_ms);
        // `ms` is the number of bytes that the link sends per millisecond. Mean message sizes are
        // multiples of it, so that they scale with the link rate.
        let ms = (rate * SECOND).0 / 1_000;
        let mut fresh = Source::new(TrafficClass::Telemetry, rate, telemetry, ms);
        let rest = (0.95 - telemetry - 0.05) / 3.0;
        let mut others = [
            Source::new(TrafficClass::Command, rate, 0.05, 500),
            Source::new(TrafficClass::Event, rate, rest, 50 * ms),
            Source::new(TrafficClass::Migration, rate, rest, 200 * ms),
            Source::new(TrafficClass::Bulk, rate, rest, 200 * ms),
        ];
        while link.now < 5 * SECOND {
            fresh.step(&mut link, &mut rng, Some(freshness));
            others.iter_mut().for_each(|source| source.step(&mut link, &mut rng, None));
            link.step();
        }
        let (late, all) = late(&link);
        prop_assert_eq!(late, 0, "missed deadlines out of {}", all);
        let counted = link.ass.deadlines(TrafficClass::Telemetry);
        prop_assert_eq!(counted.missed, 0);
        prop_assert!(counted.met > 0);
    }

    /// Telemetry and commands need up to 85 % of the link. They compete with bulk and migration
    /// traffic, which always has data to send.
    #[test]
    fn telemetry_deadlines_are_met_on_saturated_link(
        telemetry in 0.1..0.8_f64,
        rate_mbit in 10_u64..500,
        freshness_ms in 150_u64..2_000,
        seed in any::<u64>(),
    ) {
        let rate = Bitrate::mbit(rate_mbit);
        let mut rng = TestRng::new(seed);
        let mut link = Link::new(SchedulerPolicy::default(), rate, Duration::from_micros(500));
        let freshness = Duration::from_millis(freshness_ms);
        let ms = (rate * SECOND).0 / 1_000;
        let mut fresh = Source::new(TrafficClass::Telemetry, rate, telemetry, ms);
        let mut commands = Source::new(TrafficClass::Command, rate, 0.05, 500);
        while link.now < 5 * SECOND {
            fresh.step(&mut link, &mut rng, Some(freshness));
            commands.step(&mut link, &mut rng, None);
            [TrafficClass::Bulk, TrafficClass::Migration].iter().for_each(|class| link.saturate(*class));
            link.step();
        }
        let (late, all) = late(&link);
        prop_assert_eq!(late, 0, "missed deadlines out of {}", all);
    }

    #[test]
    fn impossible_deadlines_do_not_starve_the_others(rate_mbit in 10_u64..500) {
        let rate = Bitrate::mbit(rate_mbit);
        let mut link = Link::new(SchedulerPolicy::default(), rate, Duration::from_micros(500));
        while link.now < 3 * SECOND {
            if link.ass.backlog(TrafficClass::Telemetry) < 4 << 20 {
                link.queue(TrafficClass::Telemetry, 1 << 20, Some(link.now));
            }
            link.saturate(TrafficClass::Bulk);
            link.step();
        }
        let sent = link.between(SECOND, 3 * SECOND);
        let part = sent[TrafficClass::Bulk as usize] as f64 / sent.iter().sum::<u64>() as f64;
        prop_assert!((0.04..0.15).contains(&part), "bulk got {part}");
    }
}
