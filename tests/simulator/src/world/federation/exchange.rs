//! Carries the requests of migrations between two clusters. The production controller makes the
//! decisions, and each read and write goes through a member's Raft driver.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::controllers::cluster_move::{
    handle_request, handle_response, requests, response,
};
use novacron_protocol::Timestamp;
use novacron_protocol::federation::migration::{MoveRequest, MoveResponse, MoveStep};

use super::{Federation, LinkEvent};
use crate::bootstrap::cluster_id;
use crate::client::{ClientReply, ClientRequest};
use crate::env::release;
use crate::member::Caller;
use crate::world::{PEER_CLIENT, Payload};

const LATENCY: Duration = Duration::from_millis(50);
/// Longest delay of a late message. Several migrations of a VM fit in this time.
const DELAY_MAX: Duration = Duration::from_secs(15);
/// Shorter than in production, so that it can expire within the quiet period of a run.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);

/// A request of the member `sender`, or the response to it.
#[derive(Debug)]
pub(super) struct PeerMessage {
    sender: usize,
    request: MoveRequest,
    response: Option<MoveResponse>,
}

/// A request that `member` is serving.
#[derive(Debug)]
pub(super) struct ServedRequest {
    member: usize,
    message: PeerMessage,
}

impl Federation<'_> {
    /// Sends the requests of each member that considers itself the leader, even if it was deposed.
    pub(super) fn send_requests(&mut self, side: usize) {
        for sender in 0..self.worlds[side].members.len() {
            let member = &self.worlds[side].members[sender];
            let leads =
                self.now >= member.paused_until && member.status().is_some_and(|it| it.ready);
            let Some(state) = member.state().filter(|_| leads) else { continue };
            for (_, request) in requests(&state) {
                let since = *self.preparing.entry(request.id).or_insert(self.now);
                if matches!(request.step, MoveStep::Prepare(_))
                    && self.now > since + PREPARE_TIMEOUT
                {
                    let response = Some(MoveResponse::Refused { reason: "timeout".to_owned() });
                    self.arrive(side, PeerMessage { sender, request, response });
                } else {
                    self.send(1 - side, PeerMessage { sender, request, response: None });
                }
            }
        }
    }

    fn send(&mut self, side: usize, message: PeerMessage) {
        let delay = match self.rng.below(10) {
            _ if self.now < self.cut_until => return,
            0 if self.has_faults() => return,
            1 if self.has_faults() => self.rng.duration(LATENCY..DELAY_MAX),
            _ => LATENCY,
        };
        self.queue
            .schedule(self.now + delay, LinkEvent::Arrive { side, message: Box::new(message) });
    }

    pub(super) fn arrive(&mut self, side: usize, message: PeerMessage) {
        let members = &self.worlds[side].members;
        let Some(answer) = message.response else {
            let member = self.rng.index(members.len());
            let call = self.call_member(side, member, None);
            self.served.insert(call, ServedRequest { member, message });
            return;
        };
        if let Some(state) = members[message.sender].state()
            && let Some(command) =
                handle_response(&state, cluster_id(1 - side), &message.request, answer)
        {
            self.call_member(side, message.sender, Some(command.into()));
        }
    }

    /// Continues to serve a peer's request with the `reply` to the read or write `call`.
    pub(super) fn serve(&mut self, side: usize, call: u64, reply: ClientReply) {
        let Some(served) = self.served.remove(&call) else { return };
        let (peer, request) = (cluster_id(1 - side), &served.message.request);
        let (command, response) = match reply {
            ClientReply::State(state) => match handle_request(&state, peer, request) {
                Some(command) => (Some(command.into()), None),
                None => (None, Some(response(&state, peer, request))),
            },
            ClientReply::Written(written) => {
                (None, written.applied.err().map(|it| MoveResponse::Refused { reason: it.message }))
            }
            ClientReply::TooNew | ClientReply::Unavailable => return,
        };
        if response.is_some() {
            return self.send(1 - side, PeerMessage { response, ..served.message });
        }
        let call = self.call_member(side, served.member, command);
        self.served.insert(call, served);
    }

    /// Makes `member` propose `command`, or else read linearizably. Returns the call's number.
    pub(super) fn call_member(
        &mut self,
        side: usize,
        member: usize,
        command: Option<Command>,
    ) -> u64 {
        self.calls += 1;
        let caller = Caller { client: PEER_CLIENT, request: self.calls, forwarded_by: None };
        let envelope = command.map(|command| Box::new(release::envelope(Timestamp(0), command)));
        let request = envelope.map_or(ClientRequest::Read, ClientRequest::Write);
        self.worlds[side].receive(member, Payload::Request(caller, request));
        self.calls
    }
}
