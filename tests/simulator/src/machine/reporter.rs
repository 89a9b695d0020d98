//! Simulates the agent's reporting to the leader. After a leader change or reconnect, the agent
//! sends the host's inventory and the status of all VMs. From then on it sends changes and
//! heartbeats.

use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_agent_core::leadership::Leadership;
use novacron_protocol::host::{HostInventory, HostSummary};
use novacron_protocol::wire::agent::{FromAgent, Heartbeat};
use novacron_protocol::{MemberId, Millis, Term};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Reporter {
    leadership: Leadership,
    last_sent: Option<LastSent>,
    next_heartbeat: Duration,
}

/// Records the agent's last VM status report: its version, and the Raft term and session in which
/// it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct LastSent {
    term: Term,
    session: u64,
    version: Option<u64>,
}

impl Reporter {
    pub(super) fn receive_leadership(&mut self, term: Term, leader: Option<MemberId>) {
        self.leadership.handle_announcement(term, leader);
    }

    pub(super) fn send_again(&mut self) {
        self.last_sent = None;
    }

    pub(super) fn next_heartbeat(&self) -> Duration {
        self.next_heartbeat
    }

    /// Adds the `messages` that are due, and returns the index of the leader if it is connected.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        core: &HostReconciler,
        inventory: &HostInventory,
        session: impl Fn(MemberId) -> Option<u64>,
        messages: &mut Vec<(usize, FromAgent)>,
    ) -> Option<usize> {
        let is_beat = now >= self.next_heartbeat;
        if is_beat {
            self.next_heartbeat = now + HEARTBEAT_INTERVAL;
        }
        let leader = self.leadership.leader();
        let Some((leader, session)) = leader.and_then(|id| Some((id, session(id)?))) else {
            self.last_sent = None;
            return None;
        };
        let to = leader.0 as usize - 1;
        let term = self.leadership.term();
        let last_sent = self
            .last_sent
            .filter(|last_sent| (last_sent.term, last_sent.session) == (term, session));
        if last_sent.is_none() {
            messages.push((to, FromAgent::Inventory(inventory.clone().into())));
        }
        let version = core.report_version();
        let is_new = last_sent.and_then(|last_sent| last_sent.version) != Some(version);
        let report = is_new.then(|| core.report()).flatten();
        let is_sent = report.is_some()
            || last_sent.is_some_and(|last_sent| last_sent.version == Some(version));
        messages.extend(report.map(|report| (to, FromAgent::Report(report))));
        self.last_sent = Some(LastSent { term, session, version: is_sent.then_some(version) });
        if is_beat || last_sent.is_none() {
            let (generation, summary) = (core.generation(), HostSummary::default());
            let (sent, hypervisor) = (Millis::from(now), core.hypervisor());
            let beat = Heartbeat { sent, generation, hypervisor, summary };
            messages.push((to, FromAgent::Heartbeat(beat)));
        }
        Some(to)
    }
}
