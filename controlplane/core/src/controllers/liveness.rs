//! Host failure detection on the Raft leader.
//!
//! A host that sends no message within the timeout is marked `Disconnected`. It is not marked
//! `Down` (confirmed to be off), because its VMs may still be running. After an election, the
//! timeout starts again for every host.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;

use crate::state::State;

/// Tracks the last message from each host. `now` is monotonic time.
#[derive(Debug, Clone, Default)]
pub struct HostLiveness {
    timeout: Duration,
    /// Monotonic time at which this member became the Raft leader.
    since: Duration,
    seen_at: BTreeMap<HostId, Duration>,
}

impl HostLiveness {
    /// Creates the detector. A host counts as disconnected after `timeout` without a message.
    pub fn new(now: Duration, timeout: Duration) -> Self {
        Self { timeout, since: now, seen_at: BTreeMap::new() }
    }

    pub fn handle_contact(&mut self, now: Duration, host: HostId) {
        self.seen_at.insert(host, now);
    }

    /// Returns the hosts that have connected or disconnected but are not yet recorded as such in
    /// `state`, each with its new connectivity.
    pub fn poll_changes(&self, now: Duration, state: &State) -> Vec<(HostId, Connectivity)> {
        let change = |id: HostId, connectivity: Connectivity| match (
            connectivity,
            self.is_reachable(now, id),
        ) {
            (Connectivity::Connected, false) => Some((id, Connectivity::Disconnected)),
            (Connectivity::Joining | Connectivity::Disconnected | Connectivity::Down, true)
                if self.seen_at.contains_key(&id) =>
            {
                Some((id, Connectivity::Connected))
            }
            _ => None,
        };
        state.hosts().filter_map(|host| change(host.meta.id, host.status.connectivity)).collect()
    }

    /// The earliest time at which a connected host can time out.
    pub fn poll_timeout(&self, state: &State) -> Option<Duration> {
        let connected = state.hosts().filter(|host| host.is_connected());
        connected.map(|host| self.last_seen(host.meta.id) + self.timeout).min()
    }

    /// Stops tracking hosts that have been removed from the cluster.
    pub fn retain_known(&mut self, state: &State) {
        self.seen_at.retain(|id, _| state.host(*id).is_some());
    }

    fn is_reachable(&self, now: Duration, host: HostId) -> bool {
        now < self.last_seen(host) + self.timeout
    }

    /// Time of the last message from `host`, or the start of this leadership if that is later.
    pub fn last_seen(&self, host: HostId) -> Duration {
        self.seen_at.get(&host).copied().unwrap_or(self.since).max(self.since)
    }
}
