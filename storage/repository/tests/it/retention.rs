//! Retention rules.

use jiff::Timestamp;
use jiff::tz::{self, TimeZone};
use novacron_repository::{RetentionCandidate, RetentionPolicy};

const TIMES: [&str; 7] = [
    "2025-06-01T12:00Z",
    "2026-11-30T12:00Z",
    // A Sunday, and then three days of ISO week 53.
    "2026-12-27T12:00Z",
    "2026-12-28T12:00Z",
    "2026-12-31T23:30Z",
    "2027-01-01T18:00Z",
    "2027-01-01T06:00Z",
];

/// Returns the positions in [`TIMES`] that are kept.
fn kept(rules: [u32; 5], offset_hours: i8, protected: &[usize]) -> Vec<usize> {
    let [last, daily, weekly, monthly, yearly] = rules;
    let backups = Vec::from_iter(TIMES.iter().enumerate().map(|(index, time)| {
        let created_ms = time.parse::<Timestamp>().unwrap().as_millisecond() as u64;
        RetentionCandidate {
            sequence: created_ms,
            created_ms,
            protected: protected.contains(&index),
        }
    }));
    let keep = RetentionPolicy { last, daily, weekly, monthly, yearly }
        .keep(&backups, &TimeZone::fixed(tz::offset(offset_hours)));
    (0..TIMES.len()).filter(|&index| keep[index]).collect()
}

#[test]
fn each_rule_keeps_the_newest_backup_of_its_periods() {
    assert_eq!(kept([2, 0, 0, 0, 0], 0, &[]), [5, 6]);
    assert_eq!(kept([0, 3, 0, 0, 0], 0, &[]), [3, 4, 5]);
    assert_eq!(kept([0, 0, 2, 0, 0], 0, &[]), [2, 5]);
    assert_eq!(kept([0, 0, 0, 3, 0], 0, &[]), [1, 4, 5]);
    assert_eq!(kept([0, 0, 0, 0, 9], 0, &[]), [0, 4, 5]);
    assert_eq!(kept([2, 1, 2, 0, 0], 0, &[]), [2, 5, 6]);
}

#[test]
fn periods_follow_the_time_zone() {
    assert_eq!(kept([0, 0, 0, 0, 2], 1, &[]), [3, 5]);
}

#[test]
fn protected_backups_are_kept_in_addition() {
    assert_eq!(kept([1, 0, 0, 0, 0], 0, &[0, 5]), [0, 5, 6]);
}

#[test]
fn an_empty_policy_keeps_everything() {
    assert_eq!(kept([0; 5], 0, &[]).len(), TIMES.len());
}

#[test]
fn the_backups_made_last_are_kept_whatever_their_dates() {
    let backups = [(1, 100), (2, 900), (3, 101), (4, 5)].map(|(sequence, day)| {
        RetentionCandidate { sequence, created_ms: day * 86_400_000, protected: false }
    });
    let none = RetentionPolicy::default();
    for policy in [RetentionPolicy { last: 2, ..none }, RetentionPolicy { daily: 2, ..none }] {
        assert_eq!(policy.keep(&backups, &TimeZone::UTC), [false, false, true, true]);
    }
}
