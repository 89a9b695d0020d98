//! Judges each of a host's uplinks by probes, and chooses those that carry its sessions.
//!
//! An uplink is left at the first bad result, and used again only after it has been better for a while, so that
//! a flapping line does not take the sessions along.

use std::time::Duration;

/// Time for which the results must be better than an uplink's health before that changes.
const HOLD_DOWN: Duration = Duration::from_secs(10);
/// Intervals between probes, as `[flat rate, metered]`. A session that stalls causes a probe at once.
const WHILE_UP: [Duration; 2] = [Duration::from_secs(60), Duration::from_secs(3_600)];
const WHILE_BAD: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(30)];

/// How well an uplink works, from best to worst.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum UplinkHealth {
    #[default]
    Up,
    /// It loses many packets.
    Degraded,
    Down,
}

/// What is known of one uplink.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UplinkStatus {
    /// The lowest number is preferred.
    pub priority: u8,
    pub is_metered: bool,
    pub health: UplinkHealth,
    better_since: Option<Duration>,
}

impl UplinkStatus {
    pub fn new(priority: u8, is_metered: bool) -> Self {
        Self { priority, is_metered, ..Self::default() }
    }

    /// Returns the time from one probe to the next.
    pub fn probe_interval(&self) -> Duration {
        match self.health {
            UplinkHealth::Up => WHILE_UP[usize::from(self.is_metered)],
            _ if self.better_since.is_some() => WHILE_BAD[0],
            _ => WHILE_BAD[usize::from(self.is_metered)],
        }
    }
}

/// Records the `result` of a probe of `uplinks[at]`.
pub fn handle_result(uplinks: &mut [UplinkStatus], at: usize, now: Duration, result: UplinkHealth) {
    let is_needed = uplinks.iter().all(|it| it.health == UplinkHealth::Down);
    let uplink = &mut uplinks[at];
    if result >= uplink.health
        || is_needed
        || now >= *uplink.better_since.get_or_insert(now) + HOLD_DOWN
    {
        (uplink.health, uplink.better_since) = (result, None);
    }
}

/// Returns the positions of the uplinks to use: of the healthiest ones, those with the best priority.
pub fn active(uplinks: &[UplinkStatus]) -> impl Iterator<Item = usize> {
    let rank = |it: &UplinkStatus| (it.health, it.priority);
    let best = uplinks.iter().map(rank).min();
    (0..uplinks.len()).filter(move |at| Some(rank(&uplinks[*at])) == best)
}

#[cfg(test)]
mod tests {
    use super::UplinkHealth::{Degraded, Down, Up};
    use super::*;

    #[test]
    fn sessions_leave_at_once_and_return_after_the_hold_down() {
        let mut uplinks =
            [(1, false), (1, false), (2, true)].map(|it| UplinkStatus::new(it.0, it.1));
        let mut after = |at, now_s, result| {
            handle_result(&mut uplinks, at, Duration::from_secs(now_s), result);
            Vec::from_iter(active(&uplinks))
        };
        assert_eq!(after(2, 0, Up), [0, 1]);
        assert_eq!(after(1, 1, Down), [0]);
        assert_eq!(after(0, 2, Degraded), [2]);
        for (now_s, result) in [(4, Up), (12, Degraded), (14, Up), (22, Up)] {
            assert_eq!(after(0, now_s, result), [2], "a flapping line stays unused");
        }
        assert_eq!(after(0, 24, Up), [0]);
        after(2, 25, Down);
        assert_eq!(after(0, 26, Down), [0, 1], "without a working uplink, none costs money");
        assert_eq!(after(2, 27, Up), [2]);
    }
}
