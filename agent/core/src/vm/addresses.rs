//! Tracks a running guest's IP addresses and schedules their lookups.

use std::net::IpAddr;
use std::time::Duration;

use novacron_protocol::limits::VM_ADDRESSES_MAX;

/// The interval between lookups grows by this step, because addresses mostly change during boot.
const INTERVAL_STEP: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct AddressTracker {
    known: Vec<IpAddr>,
    interval: Duration,
    due: Duration,
}

impl AddressTracker {
    pub(super) fn known(&self) -> &[IpAddr] {
        &self.known
    }

    /// Returns whether a lookup is due, and if so schedules the next one.
    pub(super) fn poll_lookup(&mut self, now: Duration) -> bool {
        let is_due = self.due <= now;
        if is_due {
            self.interval = INTERVAL_MAX.min(self.interval + INTERVAL_STEP);
            self.due = now + self.interval;
        }
        is_due
    }

    /// Returns whether the addresses changed. An empty result is ignored, because the ARP entry of
    /// an idle guest expires, and every change costs a Raft entry.
    pub(super) fn handle_found(&mut self, mut found: Vec<IpAddr>) -> bool {
        found.sort_by_key(IpAddr::is_ipv6);
        found.dedup();
        found.truncate(VM_ADDRESSES_MAX);
        let has_changed = !found.is_empty() && found != self.known;
        if has_changed {
            self.known = found;
        }
        has_changed
    }
}
