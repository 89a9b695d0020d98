//! HA leases, which allow a host to run its HA VMs for a limited time. The leader grants them in
//! response to heartbeats, without writing to the Raft log.
//!
//! A lease is timed from the moment the agent sent the heartbeat
//! ([`novacron_protocol::vm::lease`]). The leader therefore knows that the lease expires at most
//! one lease period after the heartbeat arrived. Three rules keep failover safe:
//!
//! - After a heartbeat arrives, the leader confirms its leadership with a quorum before responding.
//!   Any later leader is thus elected after the lease began, and only has to wait one lease period.
//! - A host gets no lease while its failover is pending. Afterwards, the host must first learn
//!   which VMs were moved away.
//! - A lease is sent only on the connection that carried the heartbeat. On another connection, the
//!   host may have rebooted and reset its clock, which would extend the lease.

use std::collections::BTreeMap;

#[cfg(feature = "planted")]
use novacron_protocol::planted;
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::{Generation, HostId, Millis};

use crate::resources::host::Host;
use crate::state::State;

/// Answers host heartbeats with leases. A lease allows a host to run its HA VMs for a limited time.
///
/// Only the current Raft leader may grant leases. Whenever [`LeaseIssuer::poll_confirmation`]
/// returns true, the caller must ask a quorum to confirm that this member is still the leader.
#[derive(Debug, Default)]
pub struct LeaseIssuer {
    /// The newest unanswered heartbeat of each host. These heartbeats wait for the next check that
    /// this member is still the Raft leader.
    waiting: BTreeMap<HostId, PendingHeartbeat>,
    /// Host heartbeats that wait while a quorum confirms that this member is still the Raft leader.
    /// All of them arrived before that check began. `None` if no check is in progress.
    confirming: Option<BTreeMap<HostId, PendingHeartbeat>>,
    /// Hosts that get no HA lease because their failover is pending. The value is the version of
    /// the host's desired state on which the failover is based.
    suspended: BTreeMap<HostId, Generation>,
}

#[derive(Debug, Clone, Copy)]
struct PendingHeartbeat {
    session: u64,
    sent: Millis,
    generation: Generation,
}

/// A lease that allows `host` to run its HA VMs for a limited time. It answers the heartbeat that
/// the host sent at time `sent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseGrant {
    pub host: HostId,
    /// The connection on which the host's heartbeat arrived. Send the lease only on this
    /// connection. A new connection may mean that the host has rebooted and reset the clock that
    /// times the lease.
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

    /// Returns true if the caller must now ask a quorum to confirm that this member is still the
    /// Raft leader. The caller then reports the result with [`Self::handle_confirmed`] or
    /// [`Self::handle_unconfirmed`].
    pub fn poll_confirmation(&mut self) -> bool {
        let wanted = self.confirming.is_none() && !self.waiting.is_empty();
        if wanted {
            self.confirming = Some(std::mem::take(&mut self.waiting));
        }
        wanted
    }

    /// Grants HA leases after a quorum has confirmed that this member is still the leader. `state`
    /// must include all Raft entries that were committed before this check began.
    pub fn handle_confirmed(&mut self, state: &State) -> Vec<LeaseGrant> {
        self.settle(state);
        let beats = self.confirming.take().unwrap_or_default();
        let is_eligible = |(id, beat): &(HostId, PendingHeartbeat)| {
            // Grant no lease while the replicated state shows the host as disconnected, because the
            // leader may be about to fail over the host's VMs.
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

    /// Stops granting HA leases to `host`, because its VMs are about to fail over. `generation` is
    /// the current version of the host's desired state. The suspension ends once that version
    /// increases.
    pub(crate) fn suspend(&mut self, host: HostId, generation: Generation) {
        self.suspended.insert(host, generation);
    }

    /// The hosts whose failover is pending.
    pub(crate) fn suspended(&self) -> impl Iterator<Item = HostId> {
        self.suspended.keys().copied()
    }

    /// Whether a failover of `host` is pending.
    pub(crate) fn is_suspended(&self, host: HostId) -> bool {
        self.suspended.contains_key(&host)
    }

    /// Resumes granting HA leases to hosts whose failover is no longer pending. This is the case
    /// once the host's desired state has changed: the failover command has then either been applied
    /// or can no longer take effect.
    pub(crate) fn settle(&mut self, state: &State) {
        self.suspended.retain(|id, generation| {
            state.host(*id).is_some_and(|host| host.status.generation <= *generation)
        });
    }
}
