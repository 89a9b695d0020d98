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

/// Heartbeats that await a lease. The caller confirms leadership whenever
/// [`LeaseIssuer::poll_confirmation`] returns true.
#[derive(Debug, Default)]
pub struct LeaseIssuer {
    /// The newest heartbeat of each host that no confirmation covers yet.
    waiting: BTreeMap<HostId, PendingHeartbeat>,
    /// Heartbeats covered by the leadership confirmation in progress.
    confirming: Option<BTreeMap<HostId, PendingHeartbeat>>,
    /// Hosts with a pending failover, and the generation at which it was proposed.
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
    /// The only session on which the lease may be sent.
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
            // A host must be recorded as connected first, because until then its VMs may fail over.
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

    /// Drops the heartbeats of a failed confirmation. The agents will send new ones.
    pub fn handle_unconfirmed(&mut self) {
        self.confirming = None;
    }

    /// Withholds leases from `host` until its desired set is newer than `generation`.
    pub(crate) fn suspend(&mut self, host: HostId, generation: Generation) {
        self.suspended.insert(host, generation);
    }

    /// Whether a failover of `host` is pending.
    pub(crate) fn is_suspended(&self, host: HostId) -> bool {
        self.suspended.contains_key(&host)
    }

    /// Lifts the suspension of hosts whose failover has been decided.
    pub(crate) fn settle(&mut self, state: &State) {
        self.suspended.retain(|id, generation| {
            state.host(*id).is_some_and(|host| host.status.generation <= *generation)
        });
    }
}
