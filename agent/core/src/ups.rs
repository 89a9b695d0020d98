//! Decides from the readings of a UPS when the host must shut down.

use std::time::Duration;

/// Time without a reading after which that is reported, and an earlier outage is forgotten.
const UNREADABLE_AFTER: Duration = Duration::from_secs(60);

/// What a UPS says about the site's power.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpsReading {
    OnLine,
    OnBattery,
    /// On battery, and about to cut the power.
    Critical,
    /// There is no clear answer, for the given reason. This never counts as being on battery.
    Unknown(String),
}

impl UpsReading {
    /// Interprets NUT's variable `ups.status`, such as `OB DISCHRG LB` (RFC 9271 section 5.1).
    pub fn from_status(status: &str) -> Self {
        let has = |flag: &str| status.split_whitespace().any(|it| it == flag);
        match (has("OL"), has("OB")) {
            (true, false) => Self::OnLine,
            // A calibration drains the battery on purpose, while there is power.
            (_, true) if has("CAL") => Self::OnLine,
            (false, true) if has("LB") || has("FSD") => Self::Critical,
            (false, true) => Self::OnBattery,
            _ => Self::Unknown(format!("its status is {:?}", status.trim())),
        }
    }
}

/// A change that the readings of a UPS show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UpsChange {
    OnBattery,
    OnLine,
    Unreadable(String),
    ShutDown,
}

/// Follows the readings of one UPS.
#[derive(Debug, Default)]
pub(crate) struct UpsMonitor {
    on_battery_since: Option<Duration>,
    unreadable_since: Option<Duration>,
    /// Whether the last change was [`UpsChange::Unreadable`].
    is_unreadable: bool,
}

impl UpsMonitor {
    /// Handles a reading. The host may run on battery for `delay`.
    pub(crate) fn handle(
        &mut self,
        now: Duration,
        reading: UpsReading,
        delay: Duration,
    ) -> Option<UpsChange> {
        if let UpsReading::Unknown(cause) = reading {
            let since = *self.unreadable_since.get_or_insert(now);
            if self.is_unreadable || now < since + UNREADABLE_AFTER {
                return None;
            }
            (self.is_unreadable, self.on_battery_since) = (true, None);
            return Some(UpsChange::Unreadable(cause));
        }
        let before = std::mem::take(self);
        if reading == UpsReading::OnLine {
            let is_news = before.on_battery_since.is_some() || before.is_unreadable;
            return is_news.then_some(UpsChange::OnLine);
        }
        let since = before.on_battery_since.unwrap_or(now);
        self.on_battery_since = Some(since);
        if reading == UpsReading::Critical || now >= since + delay {
            return Some(UpsChange::ShutDown);
        }
        before.on_battery_since.is_none().then_some(UpsChange::OnBattery)
    }

    pub(crate) fn is_on_battery(&self) -> bool {
        self.on_battery_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::UpsChange::{OnBattery, OnLine, ShutDown, Unreadable};
    use super::*;

    /// Returns the changes after the statuses at the given seconds, with a delay of 30 s.
    fn changes(readings: &[(u64, &str)]) -> Vec<(u64, UpsChange)> {
        let (mut monitor, seconds) = (UpsMonitor::default(), Duration::from_secs);
        let change = |&(at, status): &(u64, &str)| {
            Some((at, monitor.handle(seconds(at), UpsReading::from_status(status), seconds(30))?))
        };
        readings.iter().filter_map(change).collect()
    }

    #[test]
    fn host_shuts_down_after_an_unbroken_delay_on_battery() {
        let readings = [(0, "OL"), (1, "OB"), (30, "OL CHRG"), (31, "OB"), (60, "OB"), (61, "OB")];
        let expected = [(1, OnBattery), (30, OnLine), (31, OnBattery), (61, ShutDown)];
        assert_eq!(changes(&readings), expected);
    }

    #[test]
    fn low_battery_counts_only_during_an_outage() {
        assert!(changes(&[(0, "OL CHRG LB"), (1, "OB CAL LB"), (2, "FSD OL")]).is_empty());
        assert_eq!(changes(&[(0, "OB DISCHRG LB")]), [(0, ShutDown)]);
        assert_eq!(changes(&[(0, "FSD OB")]), [(0, ShutDown)]);
    }

    #[test]
    fn unreadable_ups_is_reported_once_and_is_never_on_battery() {
        let readings = [(0, "OB"), (1, ""), (40, "OL OB"), (61, "WAIT"), (200, ""), (201, "OB")];
        let unreadable = Unreadable("its status is \"WAIT\"".to_owned());
        assert_eq!(changes(&readings), [(0, OnBattery), (61, unreadable), (201, OnBattery)]);
    }
}
