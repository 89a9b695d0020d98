//! Scenario and property tests for bandwidth prediction.

use std::fmt::Write as _;
use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::{Bitrate, ByteCount, Timestamp, UtcTime};
use proptest::prelude::*;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::SeedableRng as _;

use super::*;
use crate::ass::SchedulerPolicy;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);

/// Returns element `at` of a deterministic noise sequence in `-1.0..1.0`.
fn noise(at: u64) -> f64 {
    // The SplitMix64 random generator adds this constant to its state for each output. A seed of
    // `n * STEP` therefore skips `n` outputs without computing them.
    const STEP: u64 = 0x9E37_79B9_7F4A_7C15;
    let mut rng = SplitMix64::seed_from_u64(at.wrapping_sub(1).wrapping_mul(STEP));
    (rng.next_u64() >> 11) as f64 / (1_u64 << 52) as f64 - 1.0
}

fn mbit(mbps: f64) -> Bitrate {
    Bitrate((mbps.max(0.0) * 1e6) as u64)
}

/// A simulated site whose clock starts on Monday, 2026-11-30T00:00:00Z.
struct TestSite {
    now: Duration,
    path: Pba,
    week: BandwidthProfile,
    caps: BandwidthCaps,
    shown: String,
}

impl TestSite {
    fn new(caps: &str) -> Self {
        let caps = caps.parse().unwrap();
        let week = BandwidthProfile::new(UtcOffset::UTC);
        Self { now: Duration::ZERO, path: Pba::new(), week, caps, shown: String::new() }
    }

    fn at(&self) -> Timestamp {
        let monday: UtcTime = "2026-11-30T00:00:00Z".parse().unwrap();
        Timestamp(monday.0.0 + self.now.as_millis() as u64)
    }

    /// Advances time by `seconds`, with one sample per second.
    fn advance(&mut self, seconds: u64, limit: LimitedBy, mbps: impl Fn(u64) -> f64) {
        for _ in 0..seconds {
            self.now += SECOND;
            let rate = mbit(mbps(self.now.as_secs()));
            self.path.handle_sample(self.now, rate, limit);
            if limit == LimitedBy::Network {
                self.week.handle_sample(self.at(), rate);
            }
        }
    }

    fn show(&mut self, label: &str) {
        let [near, far, later] =
            [1, 5, 600].map(|ahead| self.path.predict(self.now, Duration::from_secs(ahead)));
        writeln!(self.shown, "{} {label}", UtcTime(self.at())).unwrap();
        writeln!(self.shown, "    in 1 s: {near}\n    in 5 s: {far}\n    in 10 min: {later}")
            .unwrap();
    }

    fn show_plans(&mut self) {
        let near = self.path.predict(self.now, SECOND);
        let cap = self.caps.cap_at(self.at());
        let mut demand = [ByteCount::ZERO; TrafficClass::ALL.len()];
        demand[TrafficClass::Command as usize] = ByteCount(20_000);
        demand[TrafficClass::Telemetry as usize] = ByteCount(200_000);
        demand[TrafficClass::Migration as usize] = ByteCount::gib(1);
        let budgets = ClassBudgets::new(&near, SECOND, &demand, &SchedulerPolicy::default(), cap);
        let cap = cap.map_or("none".to_owned(), |cap| cap.to_string());
        writeln!(self.shown, "    cap: {cap}").unwrap();
        for class in [TrafficClass::Command, TrafficClass::Telemetry, TrafficClass::Migration] {
            let (expected, assured) = (budgets.expected(class), budgets.assured(class));
            writeln!(self.shown, "    {class}: {expected} expected, {assured} assured").unwrap();
        }
    }
}

#[test]
fn site_scenario_matches_snapshot() {
    let mut site = TestSite::new("mon-fri 08:00-18:00 20Mbit/s; else 100Mbit/s");
    site.show("no samples yet");
    site.advance(1, LimitedBy::App, |_| 3.0);
    site.show("a heartbeat went through");
    site.advance(600, LimitedBy::Network, |at| 90.0 + 5.0 * noise(at));
    site.show("a backup fills the link");
    site.advance(1, LimitedBy::Network, |_| 45.0);
    site.show("one bad second");
    site.advance(120, LimitedBy::Network, |at| 45.0 + 2.0 * noise(at));
    site.show("a neighbour took half of the link two minutes ago");
    site.advance(30, LimitedBy::Network, |_| 0.0);
    site.show("the link is down for 30 s");
    site.advance(60, LimitedBy::Network, |at| 90.0 + 5.0 * noise(at));
    site.show("and up again for a minute");
    site.advance(600, LimitedBy::App, |at| 2.0 + noise(at));
    site.show("the backup has ended 10 min ago");
    site.advance(1, LimitedBy::App, |_| 97.0);
    site.show("a burst exceeds the forecast");

    site.now = 9 * HOUR;
    site.path.handle_typical(site.week.typical_at(site.at()));
    site.show("office hours, no recent samples");
    site.advance(1_200, LimitedBy::Network, |at| 25.0 + 5.0 * noise(at));
    site.show("a migration runs");
    site.show_plans();

    site.now = 33 * HOUR;
    site.path.handle_typical(site.week.typical_at(site.at()));
    site.show("next morning, predicted from the profile");
    site.show_plans();
    insta::assert_snapshot!(site.shown);
}

#[test]
fn predictor_fits_memory_limit() {
    assert!(size_of::<Pba>() <= PATH_BYTES_MAX, "{}", size_of::<Pba>());
}

/// Runs the predictor on a link whose bandwidth is a random walk with dips. Returns:
///
/// 1. The fraction of actual rates outside the predicted range.
/// 2. The median prediction error.
/// 3. The median error of a baseline that predicts the last sample.
fn evaluate(ahead: u64, seconds: u64) -> (f64, f64, f64) {
    let mut path = Pba::new();
    let mut level = 100.0;
    let rates: Vec<f64> = (0..seconds)
        .map(|at| {
            level = (level + 2.0 * noise(at)).clamp(20.0, 200.0);
            let dip = if noise(at + 1_000_000) > 0.8 { 0.5 } else { 1.0 };
            dip * level + 10.0 * noise(at + 2_000_000)
        })
        .collect();
    let (mut missed, mut errors, mut errors_of_last) = (0.0, Vec::new(), Vec::new());
    for (at, rate) in rates.iter().enumerate() {
        let now = Duration::from_secs(at as u64);
        path.handle_sample(now, mbit(*rate), LimitedBy::Network);
        let Some(actual) = rates.get(at + ahead as usize) else { continue };
        let prediction = path.predict(now, Duration::from_secs(ahead));
        let inside = (prediction.low..=prediction.high).contains(&mbit(*actual));
        missed += if inside { 0.0 } else { 1.0 / rates.len() as f64 };
        errors.push((prediction.bandwidth.0 as f64 / 1e6 - actual).abs());
        errors_of_last.push((rate - actual).abs());
    }
    let median = |errors: &mut Vec<f64>| {
        errors.sort_by(f64::total_cmp);
        errors[errors.len() / 2]
    };
    (missed, median(&mut errors), median(&mut errors_of_last))
}

#[test]
fn interval_covers_80_percent_and_beats_last_sample_baseline() {
    for ahead in [1, 5] {
        let (missed, error, error_of_last) = evaluate(ahead, 4_000);
        assert!((0.17..=0.23).contains(&missed), "miss rate at {ahead} s ahead is {missed}");
        assert!(error < 0.8 * error_of_last, "{ahead} s ahead: {error} of {error_of_last}");
    }
}

#[test]
fn prediction_is_independent_of_sample_frequency() {
    let (mut often, mut seldom) = (Pba::new(), Pba::new());
    for second in 0..200_u64 {
        let rate = mbit(100.0 + 30.0 * noise(second));
        for tenth in 1..=10 {
            let now = Duration::from_millis(second * 1_000 + tenth * 100);
            often.handle_sample(now, rate, LimitedBy::Network);
        }
        seldom.handle_sample(Duration::from_secs(second + 1), rate, LimitedBy::Network);
    }
    let now = Duration::from_secs(200);
    for ahead in [1, 5] {
        let ahead = Duration::from_secs(ahead);
        let [often, seldom] = [&often, &seldom].map(|path| path.predict(now, ahead).bandwidth.0);
        assert!(often.abs_diff(seldom) < seldom / 20, "{often} and {seldom}");
    }
}

#[test]
fn an_idle_application_does_not_make_a_path_look_slow() {
    let mut path = Pba::new();
    for second in 0..60 {
        path.handle_sample(Duration::from_secs(second), Bitrate::mbit(80), LimitedBy::Network);
    }
    for second in 60..4_000 {
        path.handle_sample(Duration::from_secs(second), Bitrate::kbit(10), LimitedBy::App);
    }
    let prediction = path.predict(Duration::from_secs(4_000), SECOND);
    assert!(prediction.bandwidth.0.abs_diff(80_000_000) < 1_000_000, "{prediction}");
    assert_eq!(prediction.reason, PredictionBasis::Typical);
}

fn limit() -> impl Strategy<Value = LimitedBy> {
    prop_oneof![Just(LimitedBy::App), Just(LimitedBy::Network)]
}

fn hostile_rate() -> impl Strategy<Value = u64> {
    prop_oneof![any::<u64>(), 0..200_000_000_u64, Just(0), Just(u64::MAX)]
}

/// Generates amounts in milliseconds by which the test clock jumps forwards or backwards.
fn step() -> impl Strategy<Value = i64> {
    prop_oneof![Just(1_000_i64), 50..2_000_i64, -5_000..500_000_i64, 0..i64::MAX / 1_000]
}

proptest! {
    #[test]
    fn interval_is_ordered_for_any_samples_and_clocks(
        samples in prop::collection::vec((step(), hostile_rate(), limit()), 0..200),
        ahead_ms in prop_oneof![0..10_000_u64, any::<u64>()],
        typical in prop::option::of(prop::array::uniform3(any::<u64>())),
    ) {
        let mut path = Pba::new();
        path.handle_typical(typical.map(|mut typical| {
            typical.sort_unstable();
            let [low, median, high] = typical.map(Bitrate);
            TypicalBandwidth { low, median, high }
        }));
        let mut now_ms = 0_u64;
        for (step_ms, rate, limit) in samples {
            now_ms = now_ms.saturating_add_signed(step_ms);
            let now = Duration::from_millis(now_ms);
            path.handle_sample(now, Bitrate(rate), limit);
            let prediction = path.predict(now, Duration::from_millis(ahead_ms));
            prop_assert!(prediction.low <= prediction.bandwidth, "{:?}", prediction);
            prop_assert!(prediction.bandwidth <= prediction.high, "{:?}", prediction);
            prop_assert!(path.losses().iter().flatten().all(|loss| (0.0..=1.0).contains(loss)));
        }
        path.predict(Duration::MAX, Duration::MAX);
    }
}
