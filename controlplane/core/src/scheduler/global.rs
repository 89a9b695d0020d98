//! Ranks the clusters that have offered to take a VM.

use std::cmp::Reverse;

use novacron_protocol::federation::placement::ClusterPreference;
use novacron_protocol::scheduling::cost::Money;

/// The round-trip time that halves the rating of latency.
const HALF_RATING_MS: u64 = 100;

/// What is known about a cluster that can take the VM. An unknown value gets the worst rating.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ClusterOffer {
    /// The free share of the cluster's CPUs or memory, whichever is smaller, from 0 to 1000.
    pub free_permille: Option<u32>,
    /// The VM's hourly price.
    pub price: Option<Money>,
    pub rtt_ms: Option<u64>,
}

/// Returns each offer's position in `offers` with its score from 0 to 1000, best first.
///
/// Capacity is rated as the free share, cost as the lowest price divided by the offer's, and
/// latency as 100 ms / (100 ms + round-trip time). The score is the preferred rating. Ties go to
/// the higher mean of all three, then to the earlier offer.
pub fn rank(offers: &[ClusterOffer], preference: ClusterPreference) -> Vec<(usize, u32)> {
    let lowest = offers.iter().filter_map(|offer| offer.price).min().unwrap_or_default();
    let ratio = |part: u64, whole: u64| match whole {
        0 => 1000,
        _ => (u128::from(part) * 1000 / u128::from(whole)) as u32,
    };
    let rate = |offer: &ClusterOffer| {
        let capacity = offer.free_permille.unwrap_or(0).min(1000);
        let cost = offer.price.map_or(0, |price| ratio(lowest.micros(), price.micros()));
        let latency =
            offer.rtt_ms.map_or(0, |rtt| ratio(HALF_RATING_MS, HALF_RATING_MS.saturating_add(rtt)));
        let mean = (capacity + cost + latency) / 3;
        match preference {
            ClusterPreference::Balanced => (mean, mean),
            ClusterPreference::Capacity => (capacity, mean),
            ClusterPreference::Cost => (cost, mean),
            ClusterPreference::Latency => (latency, mean),
        }
    };
    let mut rated: Vec<_> = offers.iter().map(rate).enumerate().collect();
    rated.sort_by_key(|(_, rating)| Reverse(*rating));
    rated.into_iter().map(|(at, (score, _))| (at, score)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(free_permille: u32, price: &str, rtt_ms: u64) -> ClusterOffer {
        ClusterOffer {
            free_permille: Some(free_permille),
            price: price.parse().ok(),
            rtt_ms: Some(rtt_ms),
        }
    }

    #[test]
    fn each_preference_chooses_its_own_winner() {
        let offers =
            [offer(100, "4", 0), offer(900, "4", 300), offer(100, "1", 300), offer(600, "2", 25)];
        let best = |preference| rank(&offers, preference)[0];
        assert_eq!(best(ClusterPreference::Latency), (0, 1000));
        assert_eq!(best(ClusterPreference::Capacity), (1, 900));
        assert_eq!(best(ClusterPreference::Cost), (2, 1000));
        assert_eq!(best(ClusterPreference::Balanced), (3, (600 + 500 + 800) / 3));
    }

    #[test]
    fn unknown_values_rate_worst_and_ties_keep_their_order() {
        let offers = [ClusterOffer::default(), offer(500, "", 0), offer(500, "", 0)];
        assert_eq!(rank(&offers, ClusterPreference::Cost), [(1, 0), (2, 0), (0, 0)]);
        let offers = [offer(0, "1", u64::MAX), offer(0, "0", u64::MAX)];
        assert_eq!(rank(&offers, ClusterPreference::Cost), [(1, 1000), (0, 0)]);
    }
}
