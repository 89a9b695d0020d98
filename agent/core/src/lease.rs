//! Computes how long VMs may run while the control plane is unreachable.
//!
//! A VM that needs a lease may run for the lease's TTL. A VM with the `stop-after` policy may run
//! for its configured delay. Both periods start at the send time of the last heartbeat that the
//! leader acknowledged. Other VMs may run indefinitely.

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

    /// Renews the host's lease. The new lease period starts at `sent`, the send time of the
    /// acknowledged heartbeat.
    pub fn handle_granted(&mut self, sent: Duration) {
        self.granted = self.granted.max(Some(sent));
    }

    /// Returns the deadline and the method for stopping a VM if the control plane stays
    /// unreachable. Returns `None` if the VM may run indefinitely.
    ///
    /// A spec change, such as enabling HA, can make a VM depend on the host's lease.
    /// `protected_since` is the time of that change. The VM may run for one full lease period from
    /// that time, even if the lease is not renewed. This is safe because the control plane cannot
    /// restart the VM on another host until the agent has acknowledged the change.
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
