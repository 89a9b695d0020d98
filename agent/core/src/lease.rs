//! Computes how long VMs may run while the control plane is unreachable.
//!
//! Time counts from the sending of the latest heartbeat that the leader acknowledged. A protected
//! VM may run for the lease's TTL, a `stop-after` VM for its configured delay, and any other VM
//! indefinitely.

use std::time::Duration;

use novacron_protocol::vm::lease::{self, FENCE_MARGIN};
use novacron_protocol::vm::{OnDisconnect, StopMode, VmSpec};

/// The agent's view of its host's lease.
#[derive(Debug, Clone, Copy)]
pub struct HostLease {
    /// Send time of the latest acknowledged heartbeat; initially the agent's start time.
    last_contact: Duration,
    /// Send time of the latest heartbeat that renewed the lease.
    granted: Option<Duration>,
}

impl HostLease {
    pub fn new(now: Duration) -> Self {
        Self { last_contact: now, granted: None }
    }

    /// Records the acknowledgement of the heartbeat sent at `sent`. Acknowledgements may be
    /// reordered.
    pub fn handle_contact(&mut self, sent: Duration) {
        self.last_contact = self.last_contact.max(sent);
    }

    /// Renews the lease from the heartbeat sent at `sent`.
    pub fn handle_granted(&mut self, sent: Duration) {
        self.granted = self.granted.max(Some(sent));
    }

    /// Returns when and how a VM must be stopped, or `None` if it may run indefinitely.
    ///
    /// A VM that became protected at `protected_since` gets its first lease from that time. This is
    /// safe because it cannot fail over before the agent has acknowledged the change.
    pub fn stop_deadline(
        &self,
        spec: &VmSpec,
        protected_since: Option<Duration>,
    ) -> Option<(Duration, StopMode)> {
        if spec.needs_lease() {
            let end = lease::expiry(self.granted, protected_since);
            return Some((end.saturating_sub(FENCE_MARGIN), StopMode::Force));
        }
        match spec.on_disconnect {
            OnDisconnect::StopAfter(delay) => {
                Some((self.last_contact + Duration::from(delay), StopMode::Graceful))
            }
            OnDisconnect::Keep | OnDisconnect::Fence => None,
        }
    }
}
