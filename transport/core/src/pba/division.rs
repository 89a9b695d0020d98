//! Divides a bandwidth cap by demand: a site's among its hosts, and a host's among its sessions.
//!
//! Each sender enforces only its own limit, so the limits are reassigned periodically.

use novacron_protocol::Bitrate;

/// Idle senders together keep up to 1/32 of the cap, so that their next message is not delayed.
const IDLE_PART: u64 = 32;

/// Estimates the rate that a sender needs from the rate that it `used` under its `limit`.
///
/// A sender that reached 85 % of its limit was throttled and asks for eight times its rate. Any
/// other asks for a third more, which keeps it below that threshold.
pub fn demand(used: Bitrate, limit: Option<Bitrate>) -> Bitrate {
    match limit {
        Some(limit) if used.0 >= limit.0 / 20 * 17 => Bitrate(used.0.saturating_mul(8)),
        _ => used + Bitrate(used.0 / 3),
    }
}

/// Divides `cap` into one part for each element of `wanted`, which has the same unit.
///
/// Demands are met by max-min fairness (Bertsekas and Gallager, "Data Networks", section 6.5.2).
/// The remainder is split evenly.
pub fn divide(cap: u64, wanted: &[u64]) -> Vec<u64> {
    let count = wanted.len() as u64;
    let mut by_demand: Vec<usize> = (0..wanted.len()).collect();
    by_demand.sort_by_key(|sender| wanted[*sender]);
    let mut parts = vec![0; wanted.len()];
    let mut remaining = cap;
    for (done, sender) in (0..).zip(by_demand) {
        parts[sender] = wanted[sender].max(cap / IDLE_PART / count).min(remaining / (count - done));
        remaining -= parts[sender];
    }
    parts.into_iter().map(|part| part + remaining / count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CAP: u64 = 24_000_000;

    /// Returns the limits after two divisions in which the senders try to send at `offered`.
    fn settle(mut limits: Vec<u64>, offered: [u64; 3]) -> Vec<u64> {
        for _ in 0..2 {
            let wanted = std::iter::zip(limits, offered)
                .map(|(limit, rate)| demand(Bitrate(rate.min(limit)), Some(Bitrate(limit))).0);
            limits = divide(CAP, &wanted.collect::<Vec<_>>());
        }
        limits
    }

    #[test]
    fn limits_follow_demand_within_two_divisions() {
        let alone = settle(divide(CAP, &[0; 3]), [0, CAP, 0]);
        assert_eq!(alone, [250_000, 23_500_000, 250_000]);
        let shared = settle(alone, [CAP, CAP, 1_500_000]);
        assert_eq!(shared, [11_000_000, 11_000_000, 2_000_000]);
        assert!(divide(CAP, &[]).is_empty());
    }

    proptest! {
        #[test]
        fn the_parts_add_up_to_the_cap(
            cap in any::<u64>(), wanted in prop::collection::vec(any::<u64>(), 1..8),
        ) {
            let sum: u64 = divide(cap, &wanted).iter().sum();
            prop_assert!((cap.saturating_sub(8)..=cap).contains(&sum));
        }
    }
}
