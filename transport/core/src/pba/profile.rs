//! Bandwidth profile: a site's typical bandwidth for each hour of the week.
//!
//! An hour without enough samples falls back to the same hour on other days, then to all hours. A
//! profile never exceeds [`SITE_BYTES_MAX`] bytes.

use std::array;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::{Bitrate, Millis, Timestamp};

use super::calendar::{LocalTime, UtcOffset};
use super::prediction::TypicalBandwidth;
use super::quantiles::RateQuantiles;

/// Maximum size of one bandwidth profile, in memory or encoded.
pub const SITE_BYTES_MAX: usize = 4 << 10;

/// Format version of [`BandwidthProfile::encode`].
const VERSION: u16 = 1;
const HOURS: usize = 24;
const DAYS: usize = 7;
/// Minimum time between two samples in a site's bandwidth history. More frequent samples are
/// dropped, because they add little information. A site with many hosts thus collects samples no
/// faster than a site with one host.
const SAMPLE_INTERVAL: Millis = Millis(10_000);
/// Number of samples (ten minutes' worth) that makes an hourly slot of the bandwidth profile
/// reliable. A slot with fewer samples is averaged with other slots.
const SAMPLES_TRUSTED: u32 = 60;

/// Bandwidth distribution of one site per hour of the week.
#[derive(Debug, Clone, PartialEq)]
pub struct BandwidthProfile {
    offset: UtcOffset,
    sample_at: Option<Timestamp>,
    week: [[RateQuantiles; HOURS]; DAYS],
}

/// On-disk form of [`BandwidthProfile`].
#[derive(Debug, Encode, Decode)]
struct StoredProfile {
    offset_minutes: i16,
    week: Vec<RateQuantiles>,
}

/// Error decoding a stored bandwidth profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProfileError {
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("malformed bandwidth profile")]
    Malformed,
}

impl BandwidthProfile {
    /// Creates an empty profile for a site whose local time is `offset` ahead of UTC.
    pub fn new(offset: UtcOffset) -> Self {
        Self { offset, sample_at: None, week: [[RateQuantiles::EMPTY; HOURS]; DAYS] }
    }

    /// Records a bandwidth sample. `rate` must have been measured while the path was saturated.
    pub fn handle_sample(&mut self, at: Timestamp, rate: Bitrate) {
        // Ignore a sample that comes too soon after the last one. If the system clock was set back,
        // this ignores all samples until the clock has passed the last sample's time again.
        if self.sample_at.is_some_and(|last| at < last + SAMPLE_INTERVAL) {
            return;
        }
        self.sample_at = Some(at);
        let (day, hour) = self.hour_of_week(at);
        self.week[day][hour].handle_sample(rate);
    }

    /// Returns the typical bandwidth at `at`, or `None` if the profile has no samples.
    pub fn typical_at(&self, at: Timestamp) -> Option<TypicalBandwidth> {
        let (day, hour) = self.hour_of_week(at);
        let this = &self.week[day][hour];
        if this.samples() >= SAMPLES_TRUSTED {
            return this.typical();
        }
        let same_hour =
            RateQuantiles::pooled(self.week.iter().map(|hours| &hours[hour]), SAMPLES_TRUSTED);
        let all = || RateQuantiles::pooled(self.week.iter().flatten(), SAMPLES_TRUSTED);
        same_hour
            .filter(|spread| spread.samples() >= SAMPLES_TRUSTED)
            .or_else(all)
            .and_then(|spread| spread.typical())
    }

    /// Encodes the profile as a checksummed record of at most [`SITE_BYTES_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        let week = self.week.iter().flatten().copied().collect();
        let stored = StoredProfile { offset_minutes: self.offset.minutes(), week };
        record::encode(VERSION, &stored).expect("encoding numbers cannot fail")
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`ProfileError`] if the record is corrupt or its values are out of range.
    pub fn decode(bytes: &[u8]) -> Result<Self, ProfileError> {
        let stored: StoredProfile = record::decode(VERSION, bytes)?;
        let offset =
            UtcOffset::from_minutes(stored.offset_minutes).ok_or(ProfileError::Malformed)?;
        if stored.week.len() != HOURS * DAYS || !stored.week.iter().all(RateQuantiles::is_valid) {
            return Err(ProfileError::Malformed);
        }
        let week = array::from_fn(|day| array::from_fn(|hour| stored.week[day * HOURS + hour]));
        Ok(Self { offset, sample_at: None, week })
    }

    fn hour_of_week(&self, at: Timestamp) -> (usize, usize) {
        let local = LocalTime::new(at, self.offset);
        (usize::from(local.weekday()), usize::from(local.minute_of_day() / 60))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HOUR_MS: u64 = 3_600_000;
    /// 2026-11-30T00:00:00Z, a Monday.
    const MONDAY: u64 = 1_796_000_400_000 - 1_796_000_400_000 % 86_400_000;

    /// Models an office link that is congested from 08:00 to 18:00 on weekdays.
    fn office(at: Timestamp) -> Bitrate {
        let hour = at.0 / HOUR_MS % 24;
        let weekday = (at.0 / HOUR_MS / 24 + 3) % 7;
        Bitrate::mbit(if weekday < 5 && (8..18).contains(&hour) { 20 } else { 100 })
    }

    fn learned(hours: u64) -> BandwidthProfile {
        let mut site = BandwidthProfile::new(UtcOffset::UTC);
        for ten_seconds in 0..hours * 360 {
            let at = Timestamp(MONDAY + ten_seconds * 10_000);
            site.handle_sample(at, office(at));
        }
        site
    }

    fn median_at(site: &BandwidthProfile, day: u64, hour: u64) -> u64 {
        let typical = site.typical_at(Timestamp(MONDAY + (day * 24 + hour) * HOUR_MS)).unwrap();
        (typical.median.0 + 500_000) / 1_000_000
    }

    #[test]
    fn profile_learns_each_hour_of_week() {
        let site = learned(7 * 24);
        assert_eq!(median_at(&site, 8, 9), 20);
        assert_eq!(median_at(&site, 8, 3), 100);
        assert_eq!(median_at(&site, 12, 9), 100);
    }

    #[test]
    fn unsampled_hour_falls_back_to_other_days() {
        let site = learned(24);
        assert_eq!(median_at(&site, 1, 9), 20);
        assert_eq!(median_at(&site, 1, 3), 100);
        // With samples only from 00:00 to 02:00, the estimate for 09:00 falls back to those hours.
        let site = learned(2);
        assert_eq!(median_at(&site, 0, 9), 100);
        assert_eq!(BandwidthProfile::new(UtcOffset::UTC).typical_at(Timestamp(MONDAY)), None);
    }

    #[test]
    fn samples_are_limited_to_one_per_ten_seconds() {
        let mut frequent = BandwidthProfile::new(UtcOffset::UTC);
        let mut sparse = frequent.clone();
        for tenth in 0..36_000_u64 {
            let at = Timestamp(MONDAY + tenth * 100);
            frequent.handle_sample(at, Bitrate::mbit(7));
            if tenth % 100 == 0 {
                sparse.handle_sample(at, Bitrate::mbit(7));
            }
        }
        assert_eq!(frequent, sparse);
    }

    #[test]
    fn profile_round_trips_within_size_limit() {
        let site = learned(7 * 24 * 3);
        let bytes = site.encode();
        assert!(bytes.len() <= SITE_BYTES_MAX, "{}", bytes.len());
        assert!(size_of::<BandwidthProfile>() <= SITE_BYTES_MAX);
        let read = BandwidthProfile::decode(&bytes).unwrap();
        assert_eq!(read.week, site.week);
        // Compare the encoded bytes with a stored copy, to detect accidental changes to the on-disk
        // format.
        let empty = BandwidthProfile::new(UtcOffset::from_minutes(90).unwrap()).encode();
        let hex: String = empty.iter().take(24).map(|byte| format!("{byte:02x}")).collect();
        insta::assert_snapshot!(format!("{} bytes: {hex}..", empty.len()));
    }

    #[test]
    fn malformed_profiles_are_rejected() {
        let valid = RateQuantiles::EMPTY;
        let broken = StoredProfile { offset_minutes: 0, week: vec![valid; 167] };
        let zone = StoredProfile { offset_minutes: 999, week: vec![valid; 168] };
        for stored in [broken, zone] {
            let bytes = record::encode(VERSION, &stored).unwrap();
            assert_eq!(BandwidthProfile::decode(&bytes), Err(ProfileError::Malformed));
        }
        let mut bytes = learned(1).encode();
        bytes[40] ^= 1;
        assert!(matches!(BandwidthProfile::decode(&bytes), Err(ProfileError::Record(_))));
    }

    proptest! {
        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            let _ = BandwidthProfile::decode(&bytes);
            let framed = record::encode(VERSION, &bytes).unwrap();
            let _ = BandwidthProfile::decode(&framed);
        }

        #[test]
        fn typical_quantiles_are_ordered_for_any_samples(
            samples in prop::collection::vec((any::<u64>(), any::<u64>()), 0..100), at in any::<u64>(),
        ) {
            let mut site = BandwidthProfile::new(UtcOffset::UTC);
            for (at, rate) in samples {
                site.handle_sample(Timestamp(at), Bitrate(rate));
            }
            if let Some(typical) = site.typical_at(Timestamp(at)) {
                prop_assert!(typical.low <= typical.median && typical.median <= typical.high);
            }
        }
    }
}
