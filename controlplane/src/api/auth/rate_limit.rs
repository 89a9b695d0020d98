//! Rate limit on failed logins per client address.
//!
//! The limit protects resources: a failed login can cost a linearizable read and log space. It is
//! not needed against guessing, because secrets have 256 random bits. A valid token is accepted
//! even from an address that is over the limit.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::api::http::concurrency::network_of;
use crate::clock::Clock;

/// Number of failed logins allowed per client address per minute before the API returns 429. This
/// is well above the rate of a person retrying with an invalid token.
const FAILURES_MAX: u32 = 20;
const WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of client addresses that the login rate limiter tracks, at about 64 bytes each.
/// At the limit, expired entries are evicted. If none has expired, the table is cleared, because a
/// per-address limit cannot stop an attacker with that many addresses anyway.
const ADDRESSES_MAX: usize = 10_000;

/// Counts failed logins per address in fixed windows.
#[derive(Debug)]
pub(crate) struct LoginLimiter {
    clock: Clock,
    state: Mutex<FailureTable>,
}

#[derive(Debug, Default)]
struct FailureTable {
    windows: BTreeMap<IpAddr, FailureWindow>,
}

#[derive(Debug, Clone, Copy)]
struct FailureWindow {
    since: Duration,
    failures: u32,
}

impl LoginLimiter {
    pub(crate) fn new(clock: Clock) -> Self {
        Self { clock, state: Mutex::default() }
    }

    /// Counts a failed login.
    ///
    /// # Errors
    /// The time to wait, if the address is over the limit.
    pub(crate) fn count_failure(&self, address: IpAddr) -> Result<(), Duration> {
        self.locked().count_failure(self.clock.now(), network_of(address))
    }

    fn locked(&self) -> std::sync::MutexGuard<'_, FailureTable> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FailureTable {
    fn count_failure(&mut self, now: Duration, address: IpAddr) -> Result<(), Duration> {
        if self.windows.len() >= ADDRESSES_MAX && !self.windows.contains_key(&address) {
            self.windows.retain(|_, window| now < window.since + WINDOW);
            if self.windows.len() >= ADDRESSES_MAX {
                self.windows.clear();
            }
        }
        let window =
            self.windows.entry(address).or_insert(FailureWindow { since: now, failures: 0 });
        if now >= window.since + WINDOW {
            *window = FailureWindow { since: now, failures: 0 };
        }
        window.failures = window.failures.saturating_add(1);
        match window.failures > FAILURES_MAX {
            true => Err(window.since + WINDOW - now),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn address(n: u32) -> IpAddr {
        IpAddr::V4(std::net::Ipv4Addr::from_bits(n))
    }

    #[test]
    fn limit_applies_per_address() {
        let mut table = FailureTable::default();
        for _ in 0..FAILURES_MAX {
            assert_eq!(table.count_failure(SECOND, address(1)), Ok(()));
        }
        assert_eq!(table.count_failure(2 * SECOND, address(1)), Err(WINDOW - SECOND));
        assert_eq!(table.count_failure(2 * SECOND, address(2)), Ok(()));
        assert_eq!(table.count_failure(SECOND + WINDOW, address(1)), Ok(()));
    }

    #[test]
    fn table_size_is_bounded() {
        let mut table = FailureTable::default();
        for n in 0..3 * u32::try_from(ADDRESSES_MAX).unwrap() {
            let _ = table.count_failure(SECOND, address(n));
            assert!(table.windows.len() <= ADDRESSES_MAX);
        }
    }

    #[test]
    fn neighbours_in_one_ipv6_subnet_are_one_address() {
        let one: IpAddr = "2001:db8:1:2::1".parse().unwrap();
        let other: IpAddr = "2001:db8:1:2:ffff::9".parse().unwrap();
        assert_eq!(network_of(one), network_of(other));
        let mapped: IpAddr = "::ffff:10.0.0.1".parse().unwrap();
        assert_eq!(network_of(mapped), "10.0.0.1".parse::<IpAddr>().unwrap());
    }
}
