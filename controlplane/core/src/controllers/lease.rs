//! Host leases. The leader grants them in response to heartbeats, without writing to the Raft log.
//!
//! A lease starts when the agent sends its heartbeat, so the receiver knows its latest expiry even
//! if the response is lost ([`novacron_protocol::vm::lease`]). Three rules keep this true across leader
//! changes, failovers and reboots:
//!
//! - A heartbeat is answered only after a quorum confirms leadership *after its arrival*. Any later
//!   leader is therefore elected after that heartbeat, and waits one lease period.
//! - A host with a pending failover gets no lease until the failover is decided, and then only with
//!   a desired set that excludes the moved VMs.
//! - The response uses the heartbeat's own session. Another session may belong to another boot,
//!   whose clock would extend the lease.

use std::collections::BTreeMap;

#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::{Generation, HostId, Millis};

use crate::resources::host::Host;
use crate::state::State;

/// Grants HA leases in response to host heartbeats. The caller must confirm its Raft leadership
/// with a quorum whenever [`LeaseIssuer::poll_confirmation`] returns true.
#[derive(Debug, Default)]
pub struct LeaseIssuer {
    /// Each host's newest heartbeat that is waiting for the next Raft leadership confirmation to
    /// start.
    waiting: BTreeMap<HostId, PendingHeartbeat>,
    /// Host heartbeats that arrived before the current Raft leadership confirmation started, and
    /// can be answered once it succeeds.
    confirming: Option<BTreeMap<HostId, PendingHeartbeat>>,
    /// Hosts that get no lease because a failover is pending, each with the generation of its
    /// desired state when the failover was proposed.
    suspended: BTreeMap<HostId, Generation>,
}

#[derive(Debug, Clone, Copy)]
struct PendingHeartbeat {
    session: u64,
    sent: Millis,
    generation: Generation,
}

/// A lease for `host`, in response to its heartbeat with timestamp `sent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseGrant {
    pub host: HostId,
    /// The agent connection on which the heartbeat arrived. The lease must not be sent on any other
    /// connection.
    pub session: u64,
    pub sent: Millis,
}

impl LeaseIssuer {
    /// Queues a heartbeat. `session` identifies the connection on which it arrived.
    pub fn handle_heartbeat(&mut self, host: HostId, session: u64, heartbeat: &Heartbeat) {
        let beat =
            PendingHeartbeat { session, sent: heartbeat.sent, generation: heartbeat.generation };
        self.waiting.insert(host, beat);
    }

    /// Returns true if the caller must start a leadership confirmation. Report the result with
    /// [`Self::handle_confirmed`] or [`Self::handle_unconfirmed`].
    pub fn poll_confirmation(&mut self) -> bool {
        let wanted = self.confirming.is_none() && !self.waiting.is_empty();
        if wanted {
            self.confirming = Some(std::mem::take(&mut self.waiting));
        }
        wanted
    }

    /// Grants leases after a quorum has confirmed leadership. `state` must include all entries
    /// committed before the confirmation started.
    pub fn handle_confirmed(&mut self, state: &State) -> Vec<LeaseGrant> {
        self.settle(state);
        let beats = self.confirming.take().unwrap_or_default();
        let is_eligible = |(id, beat): &(HostId, PendingHeartbeat)| {
            // Grant a lease only once the replicated state shows the host as connected, because
            // until then its VMs may fail over.
            let is_known =
                |host: &Host| beat.generation >= host.status.fence && host.is_connected();
            let known = state.host(*id).is_some_and(is_known);
            known && !self.suspended.contains_key(id)
        };
        #[cfg(feature = "planted")]
        let is_eligible = |beat: &(HostId, PendingHeartbeat)| {
            is_eligible(beat) || planted::is_injected(planted::InjectedBug::GrantLeaseTwice)
        };
        let grant =
            |(host, PendingHeartbeat { session, sent, .. })| LeaseGrant { host, session, sent };
        beats.into_iter().filter(is_eligible).map(grant).collect()
    }

    /// Drops the host heartbeats for which Raft leadership could not be confirmed, without granting
    /// leases. The agents will send new heartbeats.
    pub fn handle_unconfirmed(&mut self) {
        self.confirming = None;
    }

    /// Withholds HA leases from `host` while its failover is pending, which lasts until the host's
    /// desired state advances past `generation`.
    pub(crate) fn suspend(&mut self, host: HostId, generation: Generation) {
        self.suspended.insert(host, generation);
    }

    /// Whether a failover of `host` is pending.
    pub(crate) fn is_suspended(&self, host: HostId) -> bool {
        self.suspended.contains_key(&host)
    }

    /// Allows HA leases again for hosts whose proposed failover has been applied or can no longer
    /// apply.
    pub(crate) fn settle(&mut self, state: &State) {
        self.suspended.retain(|id, generation| {
            state.host(*id).is_some_and(|host| host.status.generation <= *generation)
        });
    }
}
