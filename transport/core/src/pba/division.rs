//! Divides a host's bandwidth cap between its sessions.
//!
//! Each session enforces only its own cap, so the agent periodically reassigns the caps according
//! to recent usage.

use novacron_protocol::Bitrate;
use novacron_protocol::limits::CAP_MIN;

/// An idle session is still allocated 1/64 of the host's bandwidth cap, so that its next message is
/// not delayed.
const IDLE_PART: u64 = 64;

/// Divides the bandwidth `cap` between sessions. `usage` holds each session's recent rate.
///
/// Each session asks for 125 % of its recent rate, so that a throttled session's share can grow.
/// These demands are met by max-min fairness (Bertsekas and Gallager, "Data Networks", section
/// 6.5.2). Leftover bandwidth is split evenly.
///
/// Every session gets at least [`CAP_MIN`], so that the host can always renew its lease. This
/// minimum can push the total above `cap`.
pub fn divide(cap: Bitrate, usage: &[Bitrate]) -> Vec<Bitrate> {
    let idle = cap.0 / IDLE_PART;
    let wanted: Vec<u64> =
        usage.iter().map(|usage| (usage.0 / 4).saturating_add(usage.0).max(idle)).collect();
    let mut by_demand: Vec<usize> = (0..wanted.len()).collect();
    by_demand.sort_by_key(|session| wanted[*session]);
    let mut parts = vec![0; wanted.len()];
    let mut remaining = cap.0;
    for (done, session) in by_demand.into_iter().enumerate() {
        parts[session] = wanted[session].min(remaining / (wanted.len() - done) as u64);
        remaining -= parts[session];
    }
    let spare = remaining.checked_div(parts.len() as u64).unwrap_or(0);
    parts.into_iter().map(|part| Bitrate(part + spare).max(CAP_MIN)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Returns each session's share of `cap` after `rounds` reallocations. Sessions marked in
    /// `sends` use their whole share, and the others are idle.
    fn after(rounds: usize, cap: Bitrate, sends: &[bool]) -> Vec<Bitrate> {
        let mut usage = vec![Bitrate::ZERO; sends.len()];
        for _ in 0..rounds {
            let parts = divide(cap, &usage);
            usage = std::iter::zip(parts, sends)
                .map(|(part, sends)| if *sends { part } else { Bitrate::ZERO })
                .collect();
        }
        divide(cap, &usage)
    }

    #[test]
    fn a_single_sender_has_nearly_all_of_the_link_within_seconds() {
        let parts = after(5, Bitrate::mbit(20), &[false, true, false]);
        assert!(parts[1] >= Bitrate::mbit(19), "{parts:?}");
        assert!(parts[0] >= Bitrate::kbit(300), "{parts:?}");
    }

    #[test]
    fn new_session_converges_to_equal_share() {
        let cap = Bitrate::mbit(20);
        let mut usage = [cap, Bitrate::ZERO];
        for _ in 0..20 {
            usage = divide(cap, &usage).try_into().unwrap();
        }
        assert!(usage[0].0.abs_diff(usage[1].0) < cap.0 / 50, "{usage:?}");
    }

    #[test]
    fn every_session_gets_minimum_rate() {
        assert_eq!(divide(Bitrate::ZERO, &[Bitrate::ZERO; 3]), [CAP_MIN; 3]);
        assert_eq!(divide(CAP_MIN, &[]), []);
    }

    proptest! {
        #[test]
        fn the_parts_never_add_up_to_more_than_the_cap(
            cap in 1_000_000_u64..u64::MAX / 2,
            usage in prop::collection::vec(any::<u64>().prop_map(Bitrate), 1..8),
        ) {
            let parts = divide(Bitrate(cap), &usage);
            let sum: u128 = parts.iter().map(|part| u128::from(part.0)).sum();
            prop_assert!(sum <= u128::from(cap), "{:?}", parts);
            prop_assert!(sum + 8 >= u128::from(cap), "{:?}", parts);
        }
    }
}
