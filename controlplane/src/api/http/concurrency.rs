//! Limits how many connections, requests or streams one client has open.

use std::collections::HashMap;
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::sync::Arc;

use parking_lot::Mutex;

/// A non-blocking semaphore for each key. Keys without permits use no memory.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit<K> {
    max: NonZeroU32,
    open: Arc<Mutex<HashMap<K, u32>>>,
}

/// Counts towards a [`ConcurrencyLimit`] until it is dropped.
#[derive(Debug)]
pub(crate) struct ConcurrencyPermit<K: Hash + Eq> {
    key: K,
    open: Arc<Mutex<HashMap<K, u32>>>,
}

impl<K: Hash + Eq + Copy> ConcurrencyLimit<K> {
    pub(crate) fn new(max: NonZeroU32) -> Self {
        Self { max, open: Arc::default() }
    }

    /// Returns `None` if `key` already holds the maximum number of permits.
    pub(crate) fn try_acquire(&self, key: K) -> Option<ConcurrencyPermit<K>> {
        let mut open = self.open.lock();
        let count = open.entry(key).or_default();
        if *count >= self.max.get() {
            return None;
        }
        *count += 1;
        Some(ConcurrencyPermit { key, open: Arc::clone(&self.open) })
    }
}

impl<K: Hash + Eq> Drop for ConcurrencyPermit<K> {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        match open.get_mut(&self.key) {
            Some(count) if *count > 1 => *count -= 1,
            _ => {
                open.remove(&self.key);
            }
        }
    }
}

/// Returns the key of per-address limits: the IPv4 address, or the IPv6 /64 prefix, which one host
/// may own entirely.
pub(crate) fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            IpAddr::V6(Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0))
        }
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_counted_per_key_and_freed_on_drop() {
        let limit = ConcurrencyLimit::new(NonZeroU32::new(2).unwrap());
        let [first, second] = [1, 1].map(|key| limit.try_acquire(key).unwrap());
        assert!(limit.try_acquire(1).is_none());
        assert!(limit.try_acquire(2).is_some());
        drop(first);
        assert!(limit.try_acquire(1).is_some());
        drop(second);
        assert!(limit.open.lock().is_empty());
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
