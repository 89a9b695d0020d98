//! CPU demand by hour of the day.

use bincode::{Decode, Encode};

pub(super) const HOUR_MS: u64 = 3_600_000;
/// The stored value that stands for all of a VM's vCPUs.
const SCALE: u64 = 60_000;
/// The newest day has at least the inverse of this as its weight.
const DAYS_MAX: u8 = 7;

/// The CPU demand of a VM in each UTC hour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct DailyProfile {
    limit_milli: u32,
    means: [u16; 24],
    peaks: [u16; 24],
}

impl DailyProfile {
    /// The mean in thousandths of a CPU. `hour` is taken modulo 24.
    pub fn mean_milli(&self, hour: usize) -> u32 {
        self.to_milli(self.means[hour % 24])
    }

    /// The highest sample of recent days in thousandths of a CPU. `hour` is taken modulo 24.
    pub fn peak_milli(&self, hour: usize) -> u32 {
        self.to_milli(self.peaks[hour % 24])
    }

    fn set(&mut self, hour: usize, mean_milli: u32, peak_milli: u32) {
        let limit = u64::from(self.limit_milli.max(1));
        let stored = |milli: u32| (u64::from(milli) * SCALE).div_ceil(limit).min(SCALE) as u16;
        (self.means[hour], self.peaks[hour]) = (stored(mean_milli), stored(peak_milli));
    }

    fn to_milli(self, stored: u16) -> u32 {
        (u64::from(stored) * u64::from(self.limit_milli) / SCALE) as u32
    }
}

/// Learns a [`DailyProfile`] by exponential smoothing of each hour across days.
#[derive(Debug, Clone, Default)]
pub(super) struct ProfileBuilder {
    profile: DailyProfile,
    /// On how many days each hour was observed, up to [`DAYS_MAX`].
    days: [u8; 24],
    /// The incomplete hour, counted from the Unix epoch, to which the other fields apply.
    hour: u64,
    sum_milli: u64,
    max_milli: u32,
    samples: u32,
}

impl ProfileBuilder {
    /// Adds the sample that ends at `end_ms`.
    pub(super) fn add(&mut self, end_ms: u64, cpu_milli: u32, limit_milli: u32) {
        if limit_milli != self.profile.limit_milli {
            let old = self.profile;
            self.profile.limit_milli = limit_milli;
            for hour in 0..24 {
                self.profile.set(hour, old.mean_milli(hour), old.peak_milli(hour));
            }
        }
        let hour = end_ms.saturating_sub(1) / HOUR_MS;
        if hour != self.hour {
            self.finish_hour();
            (self.hour, self.sum_milli, self.max_milli, self.samples) = (hour, 0, 0, 0);
        }
        self.sum_milli += u64::from(cpu_milli);
        self.max_milli = self.max_milli.max(cpu_milli);
        self.samples += 1;
    }

    /// Returns the profile, with the given values for the hours that were never observed.
    pub(super) fn build(&self, mean_milli: u32, peak_milli: u32) -> DailyProfile {
        let mut profile = self.profile;
        for hour in (0..24).filter(|hour| self.days[*hour] == 0) {
            profile.set(hour, mean_milli, peak_milli);
        }
        profile
    }

    fn finish_hour(&mut self) {
        let Some(mean) = self.sum_milli.checked_div(u64::from(self.samples)) else { return };
        let hour = (self.hour % 24) as usize;
        self.days[hour] = DAYS_MAX.min(self.days[hour] + 1);
        let days = u64::from(self.days[hour]);
        let smooth = |old: u32, new: u64| ((u64::from(old) * (days - 1) + new) / days) as u32;
        let peak = smooth(self.profile.peak_milli(hour), u64::from(self.max_milli));
        let mean = smooth(self.profile.mean_milli(hour), mean);
        self.profile.set(hour, mean, peak.max(self.max_milli));
    }
}
