//! Host failure detection on the Raft leader.
//!
//! A host that sends no message within the timeout is marked `Disconnected`. It is not marked
//! `Down` (confirmed to be off), because its VMs may still be running. After an election, the
//! timeout starts again for every host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::wire::agent::{METERED_HEARTBEAT_INTERVAL, ReconnectWindow};

use crate::resources::host::Host;

/// Additional time for a host in a metered site, which covers a lost heartbeat and a reconnection.
const METERED_SLACK: Duration = METERED_HEARTBEAT_INTERVAL.saturating_mul(2);

/// Tracks the last message from each host. `now` is monotonic time.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostLiveness {
    configured_timeout: Duration,
    timeout: Duration,
    /// Monotonic time at which this member became the Raft leader.
    since: Duration,
    /// The time of each host's last message, plus [`METERED_SLACK`] for those in `metered`.
    seen_at: BTreeMap<HostId, Duration>,
    metered: BTreeSet<HostId>,
    /// The hosts that are recorded as connected, by the time of their last message, if any.
    connected: BTreeSet<(Option<Duration>, HostId)>,
    /// The hosts that are not recorded as connected, but may have sent a message recently.
    returning: BTreeSet<HostId>,
}

impl HostLiveness {
    /// Creates the detector. A host counts as disconnected after `timeout` without a message.
    pub(crate) fn new(now: Duration, timeout: Duration) -> Self {
        Self { configured_timeout: timeout, timeout, since: now, ..Self::default() }
    }

    /// Lengthens the timeout for a large fleet, whose `hosts` reconnect later and send fewer
    /// heartbeats.
    pub(crate) fn handle_fleet(&mut self, hosts: usize) {
        self.timeout = self.configured_timeout.max(ReconnectWindow::for_fleet(hosts).duration());
    }

    pub(crate) fn handle_contact(&mut self, now: Duration, host: HostId) {
        let now = if self.metered.contains(&host) { now + METERED_SLACK } else { now };
        // A host whose site is no longer metered may not know that yet.
        let now = self.seen_at.get(&host).map_or(now, |before| now.max(*before));
        let before = self.seen_at.insert(host, now);
        match self.connected.remove(&(before, host)) {
            true => self.connected.insert((Some(now), host)),
            false => self.returning.insert(host),
        };
    }

    /// Takes note of a changed record of a host. `None` means that the host does not exist.
    pub(crate) fn handle_host(&mut self, id: HostId, host: Option<&Host>) {
        let entry = (self.seen_at.get(&id).copied(), id);
        let is_metered =
            host.and_then(|it| it.status.site.as_ref()).is_some_and(|site| site.is_metered);
        let has_become_metered = is_metered && self.metered.insert(id);
        if !is_metered {
            self.metered.remove(&id);
        }
        if host.is_some_and(Host::is_connected) {
            self.connected.insert(entry);
            self.returning.remove(&id);
            if has_become_metered {
                self.handle_contact(entry.0.unwrap_or(self.since), id);
            }
            return;
        }
        self.connected.remove(&entry);
        self.returning.insert(id);
        if host.is_none() {
            self.seen_at.remove(&id);
        }
    }

    /// Returns the hosts that have connected or disconnected but are not yet recorded as such, each
    /// with its new connectivity, in id order.
    pub(crate) fn poll_changes(&mut self, now: Duration) -> Vec<(HostId, Connectivity)> {
        self.returning.retain(|id| self.seen_at.get(id).is_some_and(|at| now < *at + self.timeout));
        let late = self.deadlines().map(|hosts| hosts.take_while(|(at, _)| *at <= now));
        let lost = late.into_iter().flatten().map(|(_, id)| (id, Connectivity::Disconnected));
        let back = self.returning.iter().map(|id| (*id, Connectivity::Connected));
        let mut changes: Vec<_> = lost.chain(back).collect();
        changes.sort_unstable_by_key(|(id, _)| *id);
        changes
    }

    /// The earliest time at which a connected host can time out.
    pub(crate) fn poll_timeout(&self) -> Option<Duration> {
        self.deadlines().into_iter().filter_map(|mut hosts| Some(hosts.next()?.0)).min()
    }

    /// The hosts that have sent a message but are not recorded as connected.
    pub(crate) fn returning(&self) -> impl Iterator<Item = HostId> {
        self.returning.iter().copied()
    }

    /// Lists when the connected hosts time out, in ascending order: those that this leader has not
    /// heard from, and the others.
    fn deadlines(&self) -> [impl Iterator<Item = (Duration, HostId)>; 2] {
        let (first, timeout) = (self.since + self.timeout, self.timeout);
        let split = (Some(Duration::ZERO), HostId::from_uuid(Default::default()));
        [self.connected.range(..split), self.connected.range(split..)].map(move |hosts| {
            hosts.map(move |(seen_at, id)| (seen_at.map_or(first, |at| at + timeout), *id))
        })
    }
}
