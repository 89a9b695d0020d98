//! Metrics of this process's requests to BMCs, and of its latest reading of the UPS.

use novacron_agent_core::telemetry::Readings;
use novacron_agent_core::ups::UpsReading;
use novacron_protocol::power::HostPower;
use parking_lot::Mutex;

const BMC_RESULTS: [&str; 3] = ["on", "off", "error"];
const UPS_STATES: [&str; 4] = ["on-line", "on-battery", "low-battery", "unreadable"];

pub(crate) static POWER_METRICS: Mutex<PowerMetrics> = Mutex::new(PowerMetrics::new());

/// A host that uses no BMC and no UPS has none of these series.
#[derive(Debug)]
pub(crate) struct PowerMetrics {
    /// Indexed like [`BMC_RESULTS`].
    bmc_requests: [u64; 3],
    /// Whether a row has had the counters. Their first reading only sets the baseline.
    has_baseline: bool,
    /// An index into [`UPS_STATES`].
    ups: Option<usize>,
}

impl PowerMetrics {
    const fn new() -> Self {
        Self { bmc_requests: [0; 3], has_baseline: false, ups: None }
    }

    /// Counts a request that ended with `power`, or with an error.
    pub(crate) fn count_bmc_request(&mut self, power: Option<HostPower>) {
        let index = match power {
            Some(HostPower::On) => 0,
            Some(HostPower::Off) => 1,
            None => 2,
        };
        self.bmc_requests[index] += 1;
    }

    /// Sets the latest reading, or `None` if the site has no UPS.
    pub(crate) fn set_ups(&mut self, reading: Option<&UpsReading>) {
        self.ups = reading.map(|reading| match reading {
            UpsReading::OnLine => 0,
            UpsReading::OnBattery => 1,
            UpsReading::Critical => 2,
            UpsReading::Unknown(_) => 3,
        });
    }

    pub(crate) fn read(&mut self) -> Readings {
        let mut readings = Readings::default();
        if self.bmc_requests != [0; 3] {
            for (result, count) in BMC_RESULTS.into_iter().zip(self.bmc_requests) {
                let count = if self.has_baseline { count } else { 0 };
                readings.counter("novacron_agent_bmc_requests_total", &[result], Some(count), 1);
            }
            self.has_baseline = true;
        }
        if let Some(current) = self.ups {
            for (index, state) in UPS_STATES.into_iter().enumerate() {
                let value = if index == current { 1.0 } else { 0.0 };
                readings.gauge("novacron_host_ups_state", &[state], value);
            }
        }
        readings
    }
}

#[cfg(test)]
mod tests {
    use novacron_agent_core::telemetry::SeriesTracker;

    use super::*;

    #[test]
    fn series_begin_with_their_first_use_and_count_it() {
        let (mut metrics, mut tracker) = (PowerMetrics::new(), SeriesTracker::default());
        let mut row = |metrics: &mut PowerMetrics| {
            let mut values = Vec::new();
            tracker.handle_row([metrics.read()], |_, value| values.push(value));
            values
        };
        assert!(row(&mut metrics).is_empty());
        metrics.count_bmc_request(Some(HostPower::Off));
        assert_eq!(row(&mut metrics), [0, 0, 0]);
        metrics.set_ups(Some(&UpsReading::OnBattery));
        assert_eq!(row(&mut metrics), [0, 1, 0, 0, 1, 0, 0]);
    }
}
