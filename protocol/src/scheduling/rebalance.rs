//! Settings and plans of the rebalancer.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Bitrate, ByteCount, HostId, HostRef, Millis, Timestamp, VmId, VmRef};

/// Maximum number of migrations in one plan.
pub const PLAN_MOVES_MAX: usize = 256;
const MINUTE_MS: u64 = 60_000;
const DAY_MINUTES: u64 = 24 * 60;

/// Whether the rebalancer makes plans, and who applies them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::EnumString, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum RebalanceMode {
    Off,
    /// An operator applies plans.
    Recommend,
    /// The leader applies plans.
    Automatic,
}

/// What the rebalancer aims for. Every goal repairs broken rules and relieves contended hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::EnumString, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum RebalanceGoal {
    /// Migrate as little as possible.
    Relieve,
    /// Also even out CPU load and reserved memory.
    Balance,
    /// Also empty hosts, so that they can be switched off.
    Consolidate,
}

/// A daily period in UTC. It may span midnight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String, format = "daily-window", example = "22:00-06:00")]
pub struct DailyWindow([u64; 2]);

/// Error parsing a [`DailyWindow`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid time window: expected two different times of day, such as 22:00-06:00")]
pub struct DailyWindowError;

impl DailyWindow {
    /// Whether `at` is in the period, which excludes its end.
    pub fn contains(self, at: Timestamp) -> bool {
        let [start, end] = self.0;
        let since_start = |minute: u64| (minute + DAY_MINUTES - start) % DAY_MINUTES;
        since_start(at.0 / MINUTE_MS) < since_start(end)
    }
}

impl FromStr for DailyWindow {
    type Err = DailyWindowError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let minute = |time: &str| {
            let (hour, minute) = time.split_once(':')?;
            let (hour, minute): (u64, u64) = (hour.parse().ok()?, minute.parse().ok()?);
            (hour < 24 && minute < 60).then(|| hour * 60 + minute)
        };
        let ends = text.split_once('-').and_then(|(a, b)| Some([minute(a)?, minute(b)?]));
        ends.filter(|[start, end]| start != end).map(Self).ok_or(DailyWindowError)
    }
}

impl fmt::Display for DailyWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [start, end] = self.0;
        write!(f, "{:02}:{:02}-{:02}:{:02}", start / 60, start % 60, end / 60, end % 60)
    }
}

impl TryFrom<String> for DailyWindow {
    type Error = DailyWindowError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<DailyWindow> for String {
    fn from(window: DailyWindow) -> Self {
        window.to_string()
    }
}

/// The settings of the rebalancer. An omitted field takes its default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct RebalancerSettings {
    pub mode: RebalanceMode,
    pub goal: RebalanceGoal,
    /// A host is contended when its VMs demand more of its physical CPUs: 1 to 100.
    pub cpu_percent: u32,
    /// The same for the memory of a host with memory overcommit: 1 to 100.
    pub memory_percent: u32,
    /// Concurrent migrations, 1 to 16. A host takes part in one at a time.
    pub parallel: u32,
    /// Migrations that may start in any hour: 1 to 1,000.
    pub moves_per_hour: u32,
    /// Estimated bytes of the migrations that may start in any hour.
    pub bytes_per_hour: ByteCount,
    /// A VM stays if its migration is estimated to take longer.
    pub duration_max: Millis,
    /// How long a VM stays after any migration has started, also a manual or failed one.
    pub cooldown: Millis,
    /// Up to 8 periods in which automatic migrations may start. If empty, they may always start.
    pub windows: Vec<DailyWindow>,
    /// Whether VMs may move to another site.
    pub across_sites: bool,
    /// The bandwidth assumed within a site, and for links without a prediction.
    pub bandwidth: Bitrate,
}

impl Default for RebalancerSettings {
    fn default() -> Self {
        Self {
            mode: RebalanceMode::Recommend,
            goal: RebalanceGoal::Relieve,
            cpu_percent: 90,
            memory_percent: 90,
            parallel: 2,
            moves_per_hour: 60,
            bytes_per_hour: ByteCount::tib(2),
            duration_max: Millis(60 * MINUTE_MS),
            cooldown: Millis(60 * MINUTE_MS),
            windows: Vec::new(),
            across_sites: false,
            bandwidth: Bitrate::gbit(1),
        }
    }
}

impl RebalancerSettings {
    /// Whether the leader may start migrations by itself at `at`.
    pub fn is_automatic_at(&self, at: Timestamp) -> bool {
        self.mode == RebalanceMode::Automatic
            && (self.windows.is_empty() || self.windows.iter().any(|it| it.contains(at)))
    }
}

/// Why the rebalancer moves a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum MoveReason {
    BrokenRule,
    Contention,
    Imbalance,
    Consolidation,
}

/// The estimated cost of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MoveCost {
    /// The full size of the memory and disks, before compression.
    pub bytes: ByteCount,
    pub duration: Millis,
    pub downtime: Millis,
    pub bandwidth: Bitrate,
    /// Whether `bandwidth` is the transport's prediction, and not the one in the settings.
    pub is_predicted: bool,
}

/// One migration of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct PlannedMove {
    pub vm: VmRef,
    pub project: crate::Name,
    pub from: HostRef,
    pub to: HostRef,
    pub reason: MoveReason,
    /// What the move achieves, such as `h1: CPU 104 % to 79 %`.
    pub gain: String,
    pub cost: MoveCost,
}

/// The migrations that the rebalancer recommends now.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct RebalancePlan {
    /// In the order in which they must start.
    pub moves: Vec<PlannedMove>,
    /// The hosts that consolidation leaves without VMs.
    pub emptied_hosts: Vec<HostRef>,
    /// The power saved if those hosts are switched off. `null` if there are none, or if a host
    /// involved has no power model.
    pub watts_saved: Option<i64>,
    /// Problems that the plan does not solve, and hosts that it leaves out.
    pub notes: Vec<String>,
}

/// A move that an operator has reviewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReviewedMove {
    pub vm: VmId,
    pub to: HostId,
}

impl RebalancePlan {
    /// Identifies the plan in an [`ApplyRebalance`] request.
    pub fn reviewed(&self) -> Vec<ReviewedMove> {
        self.moves.iter().map(|it| ReviewedMove { vm: it.vm.id, to: it.to.id }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_may_span_midnight() {
        let hours = |text: &str| {
            let window: DailyWindow = text.parse().unwrap();
            assert_eq!(window.to_string(), text);
            let is_open = |hour: &u64| window.contains(Timestamp((48 + hour) * 60 * MINUTE_MS));
            (0..24).filter(is_open).collect::<Vec<_>>()
        };
        assert_eq!(hours("22:00-02:00"), [0, 1, 22, 23]);
        assert_eq!(hours("08:30-10:01"), [9, 10]);
        for text in ["", "22:00", "24:00-01:00", "01:60-02:00", "03:00-03:00"] {
            assert_eq!(text.parse::<DailyWindow>(), Err(DailyWindowError), "{text}");
        }
    }
}
