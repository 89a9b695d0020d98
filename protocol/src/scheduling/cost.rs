//! Prices, power draw, cost estimates and usage reports.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::repr::serde_as_text;
use crate::{ByteCount, Name, VcpuCount};

/// Hours in an average month: 365 * 24 / 12.
pub const HOURS_PER_MONTH: u64 = 730;
/// Number of days for which the usage of a project is kept.
pub const USAGE_DAYS_MAX: u64 = 400;

/// An amount in the operator's currency, written as a decimal string with up to six decimals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, utoipa::ToSchema)]
#[schema(value_type = String, pattern = r"^[0-9]{1,12}(\.[0-9]{1,6})?$", example = "0.015")]
pub struct Money(u64);

/// Error parsing [`Money`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be an amount such as \"0.015\", with at most 12 digits and 6 decimals")]
pub struct MoneyError;

impl Money {
    const MICROS_MAX: u64 = 10u64.pow(18) - 1;

    /// Converts millionths of the currency unit, saturating at the largest amount.
    pub fn from_micros(micros: u128) -> Self {
        Self(u64::try_from(micros).unwrap_or(u64::MAX).min(Self::MICROS_MAX))
    }

    /// Returns the amount in millionths of the currency unit.
    pub const fn micros(self) -> u64 {
        self.0
    }
}

impl FromStr for Money {
    type Err = MoneyError;

    fn from_str(text: &str) -> Result<Self, MoneyError> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let is_digits = |part: &str, max| {
            (1..=max).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit())
        };
        if !is_digits(whole, 12) || !is_digits(fraction, 6) {
            return Err(MoneyError);
        }
        format!("{whole}{fraction:0<6}").parse().map(Self).map_err(|_| MoneyError)
    }
}

impl fmt::Display for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fraction = format!("{:06}", self.0 % 1_000_000);
        f.pad(&format!("{}.{:0<2}", self.0 / 1_000_000, fraction.trim_end_matches('0')))
    }
}

serde_as_text!(Money);

/// Hourly prices of the resources that a VM reserves. An omitted price is zero.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Prices {
    pub vcpu_hour: Money,
    pub memory_gib_hour: Money,
    pub disk_gib_hour: Money,
    /// Price of each GPU or other PCI device.
    pub device_hour: Money,
}

impl Prices {
    /// Returns the price of reserving these resources for one hour.
    pub fn hourly(
        &self,
        cpus: VcpuCount,
        memory: ByteCount,
        disk: ByteCount,
        devices: u32,
    ) -> Money {
        let times = |price: Money, count: u64| u128::from(price.0) * u128::from(count);
        let sized = times(self.memory_gib_hour, memory.0) + times(self.disk_gib_hour, disk.0);
        let counted =
            times(self.vcpu_hour, cpus.0.into()) + times(self.device_hour, devices.into());
        Money::from_micros(counted + sized / u128::from(ByteCount::gib(1).0))
    }
}

/// The power draw of one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PowerModel {
    /// Draw with idle CPUs.
    pub idle_watts: u32,
    /// Draw with all CPUs busy. At least `idle_watts`.
    pub max_watts: u32,
}

impl PowerModel {
    /// Estimates the draw in watts at a CPU utilisation from 0 to 1000.
    ///
    /// Uses the linear model of Fan et al., "Power Provisioning for a Warehouse-sized Computer"
    /// (ISCA 2007).
    pub fn watts(&self, cpu_permille: u32) -> u32 {
        let range = self.max_watts.saturating_sub(self.idle_watts);
        self.idle_watts + range.saturating_mul(cpu_permille.min(1000)) / 1000
    }

    /// Returns a validation message if the model is invalid.
    pub fn error(&self) -> Option<String> {
        (self.max_watts < self.idle_watts)
            .then(|| "max_watts must be at least idle_watts".to_owned())
    }
}

/// The price of one or more VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[derive(Serialize, Deserialize, utoipa::ToSchema, derive_more::Display)]
#[display("{hourly} per hour, {monthly} per month")]
pub struct CostEstimate {
    pub hourly: Money,
    /// The price of 730 hours.
    pub monthly: Money,
}

impl From<Money> for CostEstimate {
    fn from(hourly: Money) -> Self {
        let monthly = Money::from_micros(u128::from(hourly.0) * u128::from(HOURS_PER_MONTH));
        Self { hourly, monthly }
    }
}

/// The usage of one project, including that of VMs that have since been deleted.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProjectUsageTotals {
    pub project: Name,
    pub vm_hours: f64,
    pub vcpu_hours: f64,
    pub memory_gib_hours: f64,
    pub disk_gib_hours: f64,
    pub device_hours: f64,
    /// The cost at the prices that were in force at the time.
    pub cost: Money,
    /// The price of the VMs that the project has now.
    pub current: CostEstimate,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_round_trip_and_malformed_ones_are_rejected() {
        for text in ["0.00", "0.015", "12.50", "0.000001", "999999999999.999999"] {
            assert_eq!(text.parse::<Money>().unwrap().to_string(), text);
        }
        assert_eq!("3".parse(), Ok(Money(3_000_000)));
        for text in ["", ".5", "1.", "-1", "+1", "1e3", "0.0000001", "1000000000000", "1.2.3"] {
            assert_eq!(text.parse::<Money>(), Err(MoneyError), "{text}");
        }
    }

    #[test]
    fn hourly_price_sums_all_resources_and_saturates() {
        let [vcpu_hour, memory_gib_hour, disk_gib_hour, device_hour] =
            ["0.01", "0.004", "0.0001", "2"].map(|text| text.parse().unwrap());
        let prices = Prices { vcpu_hour, memory_gib_hour, disk_gib_hour, device_hour };
        let hourly = prices.hourly(VcpuCount(2), ByteCount::mib(512), ByteCount::gib(5), 1);
        assert_eq!(CostEstimate::from(hourly).to_string(), "2.0225 per hour, 1476.425 per month");
        let most = Money::from_micros(u128::MAX);
        let prices = Prices { disk_gib_hour: most, ..prices };
        assert_eq!(prices.hourly(VcpuCount(1), ByteCount::ZERO, ByteCount(u64::MAX), 0), most);
    }

    #[test]
    fn power_rises_linearly_from_idle_to_the_maximum() {
        let model = PowerModel { idle_watts: 100, max_watts: 300 };
        assert_eq!([0, 250, 1000, 4000].map(|load| model.watts(load)), [100, 150, 300, 300]);
        assert!(model.error().is_none());
        assert!(PowerModel { max_watts: 99, ..model }.error().is_some());
    }
}
