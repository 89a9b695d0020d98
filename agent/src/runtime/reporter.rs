//! Reports this host's inventory, VM states and replica status to the leader.
//!
//! All three are sent after a leader change or a reconnection. Afterwards, each is sent only when
//! it changes. If the send queue is full, the next event loop iteration retries. A VM state report
//! lists every VM, so hosts with more VMs wait longer between reports.

use std::future::pending;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_agent_core::leadership::Leadership;
use novacron_protocol::host::HostInventory;
use novacron_protocol::site::register::Proposal;
use novacron_protocol::storage::replica::ObservedReplica;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, HostReport};
use novacron_protocol::{MemberId, Term};
use novacron_transport::{Session, SessionError};
use tokio::time::{Instant, sleep_until};

use crate::control::uplink::Uplink;

/// Sends reports and heartbeats to the current leader.
#[derive(Debug, Default)]
pub(super) struct Reporter {
    leadership: Leadership,
    reported: Option<ReportedState>,
}

/// The inventory, VM states and replica status last sent to the leader in the current Raft term and
/// session.
#[derive(Debug)]
struct ReportedState {
    term: Term,
    session_id: u64,
    inventory: Option<HostInventory>,
    report: Option<HostReport>,
    replicas: Option<Vec<ObservedReplica>>,
    /// Value of the change counter [`HostReconciler::report_version`] when the VM states were last
    /// compared with those sent to the leader.
    version: Option<u64>,
    /// Earliest time at which the rate limit allows the next VM status report to the leader.
    next_report_at: Instant,
    /// Whether a VM status report is waiting to be sent. The rate limit delays it until
    /// `next_report_at`.
    is_due: bool,
}

/// The minimum interval between status reports to the leader is this value times the number of VMs:
/// 1 ms for ten VMs, 100 ms for a thousand.
const DELAY_PER_VM: Duration = Duration::from_micros(100);

impl Reporter {
    /// Records a member's leadership announcement and returns whether the leader changed.
    pub(super) fn handle_leadership(&mut self, term: Term, leader: Option<MemberId>) -> bool {
        self.leadership.handle_announcement(term, leader)
    }

    pub(super) fn leader(&self) -> Option<MemberId> {
        self.leadership.leader()
    }

    /// Sends the leader this host's inventory, VM states and replica status, each only if it
    /// changed.
    pub(super) fn send_changes(
        &mut self,
        uplink: &Uplink,
        core: &HostReconciler,
        inventory: Option<&HostInventory>,
        replicas: &[ObservedReplica],
    ) -> LeaderSession {
        let Some(session) = self.session(uplink) else {
            self.reported = None;
            return LeaderSession::Disconnected;
        };
        let (term, session_id) = (self.leadership.term(), session.stable_id());
        let same =
            |reported: &ReportedState| reported.term == term && reported.session_id == session_id;
        let (reported, status) = match self.reported.take().filter(same) {
            Some(reported) => (self.reported.insert(reported), LeaderSession::Same),
            None => {
                (self.reported.insert(ReportedState::new(term, session_id)), LeaderSession::New)
            }
        };
        reported.send_inventory(&session, inventory);
        // A report frees the quota of released disks, so it must not overtake the inventory that
        // lists them as volumes.
        if inventory.is_none() || reported.inventory.as_ref() == inventory {
            reported.send_report(&session, core);
        } else {
            reported.is_due = false;
        }
        reported.send_replicas(&session, replicas);
        status
    }

    /// Sends a heartbeat to the leader, if connected.
    pub(super) fn send_heartbeat(&mut self, uplink: &Uplink, heartbeat: Heartbeat) {
        if let Some(session) = self.session(uplink) {
            sent(&session, TrafficClass::Lease, &FromAgent::Heartbeat(heartbeat));
        }
    }

    /// Asks the control plane for its vote. Any member passes the request on, if the leader is unknown.
    pub(super) fn send_proposal(&self, uplink: &Uplink, proposal: Box<Proposal>) {
        if let Some(session) = self.session(uplink).or_else(|| uplink.sessions().pop()) {
            sent(&session, TrafficClass::Lease, &FromAgent::Propose(proposal));
        }
    }

    /// Whether there is a session to the leader.
    pub(super) fn is_connected(&self) -> bool {
        self.reported.is_some()
    }

    /// Completes when a rate-limited report may be sent.
    pub(super) async fn report_due(&self) {
        match self.reported.as_ref().filter(|reported| reported.is_due) {
            Some(reported) => sleep_until(reported.next_report_at).await,
            None => pending().await,
        }
    }

    fn session(&self, uplink: &Uplink) -> Option<Session> {
        self.leadership.leader().and_then(|leader| uplink.session(leader))
    }
}

/// State of the session to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaderSession {
    Disconnected,
    /// The Raft leader, its term or this host's connection to it has changed.
    New,
    Same,
}

impl ReportedState {
    fn new(term: Term, session_id: u64) -> Self {
        let next_report_at = Instant::now();
        let (inventory, report, version, replicas) = (None, None, None, None);
        Self {
            term,
            session_id,
            inventory,
            report,
            replicas,
            version,
            next_report_at,
            is_due: false,
        }
    }

    fn send_inventory(&mut self, session: &Session, inventory: Option<&HostInventory>) {
        if let Some(inventory) =
            inventory.filter(|inventory| self.inventory.as_ref() != Some(inventory))
            && sent(session, TrafficClass::Command, &FromAgent::Inventory(inventory.clone().into()))
        {
            self.inventory = Some(inventory.clone());
        }
    }

    fn send_replicas(&mut self, session: &Session, replicas: &[ObservedReplica]) {
        if self.replicas.as_deref() != Some(replicas)
            && sent(session, TrafficClass::Command, &FromAgent::Replicas(replicas.to_vec()))
        {
            self.replicas = Some(replicas.to_vec());
        }
    }

    fn send_report(&mut self, session: &Session, core: &HostReconciler) {
        let now = Instant::now();
        let has_changed = self.version != Some(core.report_version());
        self.is_due = has_changed && now < self.next_report_at;
        if !has_changed || self.is_due {
            return;
        }
        let changed = core.report().filter(|report| self.report.as_ref() != Some(report));
        if let Some(message) = changed.map(FromAgent::Report) {
            if !sent(session, TrafficClass::Command, &message) {
                return;
            }
            if let FromAgent::Report(report) = message {
                let vms = u32::try_from(report.vms.len()).unwrap_or(u32::MAX);
                self.next_report_at = now + DELAY_PER_VM.saturating_mul(vms);
                self.report = Some(report);
            }
        }
        self.version = Some(core.report_version());
    }
}

fn sent(session: &Session, class: TrafficClass, message: &FromAgent) -> bool {
    match session.try_send(class, message) {
        Ok(()) => true,
        Err(SessionError::TooLong(detail)) => {
            tracing::error!(detail, "message to the leader exceeds the size limit");
            true
        }
        Err(error) => {
            tracing::debug!(%error, %class, "cannot send message to the leader");
            false
        }
    }
}
