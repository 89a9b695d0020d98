//! Selecting the backups to keep.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;

/// How many backups of one group to keep. A policy of all zeros keeps everything.
///
/// Each calendar rule keeps the newest backup in each of the latest periods that have a backup.
/// The rules are independent, as in `restic forget`: one backup can satisfy several.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RetentionPolicy {
    pub last: u32,
    pub daily: u32,
    /// Counts ISO 8601 weeks, which start on Monday.
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

/// A complete backup, as far as retention is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetentionCandidate {
    /// Decides which of two backups is newer.
    pub sequence: u64,
    /// Unix milliseconds. It only assigns the backup to a period, because the clock may be wrong.
    pub created_ms: u64,
    /// A protected backup is always kept, and counts towards no rule.
    pub protected: bool,
}

/// Maps a date to its year and the number of its period in that year.
type PeriodOf = fn(Date) -> (i16, i16);

impl RetentionPolicy {
    /// Returns whether to keep each of `backups`, which may be in any order.
    ///
    /// Periods follow the calendar of `zone`. The newest backup is always kept. The current time
    /// plays no part, so old backups do not expire while new ones fail.
    pub fn keep(&self, backups: &[RetentionCandidate], zone: &TimeZone) -> Vec<bool> {
        let keep_all = *self == Self::default();
        let mut keep: Vec<bool> = backups.iter().map(|it| keep_all || it.protected).collect();
        let mut newest_first: Vec<usize> = (0..backups.len()).filter(|&it| !keep[it]).collect();
        newest_first.sort_by_key(|&index| Reverse((backups[index].sequence, index)));
        for &index in newest_first.iter().take(self.last as usize) {
            keep[index] = true;
        }
        let rules: [(u32, PeriodOf); 4] = [
            (self.daily, |date| (date.year(), date.day_of_year())),
            (self.weekly, |date| (date.iso_week_date().year(), date.iso_week_date().week().into())),
            (self.monthly, |date| (date.year(), date.month().into())),
            (self.yearly, |date| (date.year(), 0)),
        ];
        for (count, period_of) in rules {
            let mut periods = BTreeSet::new();
            let newest_in_period = newest_first.iter().filter(|&&index| {
                periods.insert(period_of(local_date(backups[index].created_ms, zone)))
            });
            newest_in_period.take(count as usize).for_each(|&index| keep[index] = true);
        }
        keep
    }
}

fn local_date(time_ms: u64, zone: &TimeZone) -> Date {
    let time = Timestamp::from_millisecond(time_ms.try_into().unwrap_or(i64::MAX));
    zone.to_datetime(time.unwrap_or(Timestamp::MAX)).date()
}
