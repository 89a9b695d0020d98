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
use novacron_protocol::vm::OnDisconnect;
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::{Generation, HostId, Millis};

use crate::resources::host::{Host, HostSpec};
use crate::resources::vm::Vm;
use crate::state::State;

/// From this number of hosts on, those whose VMs do not depend on answers get fewer of them.
const LARGE_FLEET_HOSTS: usize = 250;
/// Heartbeats of such a host that stay unanswered after each answer.
const UNANSWERED_HEARTBEATS: u8 = 3;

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
    /// For hosts that need no lease: the last answered heartbeat, and how many more to ignore.
    ignoring: BTreeMap<HostId, (PendingHeartbeat, u8)>,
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

/// Whether the host has its current desired state, in which all VMs run without the control plane.
fn needs_no_answers(state: &State, id: HostId, beat: &PendingHeartbeat) -> bool {
    let runs_on = |vm: &Vm| !vm.spec.needs_lease() && vm.spec.on_disconnect == OnDisconnect::Keep;
    state.host(id).is_some_and(|host| host.status.generation == beat.generation)
        && state.vms_on(id).all(runs_on)
}

impl LeaseIssuer {
    /// Queues a heartbeat. `session` identifies the connection on which it arrived.
    pub fn handle_heartbeat(&mut self, host: HostId, session: u64, heartbeat: &Heartbeat) {
        let beat =
            PendingHeartbeat { session, sent: heartbeat.sent, generation: heartbeat.generation };
        // A new generation may have brought a VM that waits for a lease.
        if let Some((last, left)) = self.ignoring.remove(&host)
            && left > 0
            && (last.session, last.generation) == (session, beat.generation)
        {
            self.ignoring.insert(host, (last, left - 1));
            return;
        }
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
        let eligible: Vec<_> = beats.into_iter().filter(is_eligible).collect();
        if state.store::<HostSpec>().len() >= LARGE_FLEET_HOSTS {
            let idle = eligible.iter().filter(|(id, beat)| needs_no_answers(state, *id, beat));
            self.ignoring.extend(idle.map(|(id, beat)| (*id, (*beat, UNANSWERED_HEARTBEATS))));
        }
        eligible.into_iter().map(grant).collect()
    }

    /// Forgets a host that was removed from the cluster.
    pub(crate) fn forget(&mut self, host: HostId) {
        self.ignoring.remove(&host);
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
