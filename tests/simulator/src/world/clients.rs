//! Event handlers for clients.

use super::{Event, Payload, World};
use crate::checks::Violation;
use crate::client::{ClientIntent, ClientReply, ClientStep};
use crate::env::network::Node;
use crate::member::Caller;

impl World {
    pub(super) fn step_client(&mut self, node: usize) {
        let (last, members) = (self.case.quiet_at(), self.case.members);
        loop {
            let client = &mut self.clients[node];
            match client.poll(self.now, members, last) {
                ClientStep::Send { member, payload, until } => {
                    if let Some(ClientIntent::Fleet { halts: Some(vm), .. }) = client.intent() {
                        self.checks.machines.allow_halt(*vm);
                    }
                    let turn = client.turn;
                    let caller =
                        Caller { client: node, request: client.request, forwarded_by: None };
                    let load = Payload::Request(caller, payload);
                    self.send(Node::Client(node), Node::Member(member), load);
                    return self.queue.schedule(until, Event::Client { client: node, turn });
                }
                ClientStep::Stop => return,
                ClientStep::GiveUp { name, record } => self.checks.history.add(&name, record),
            }
        }
    }

    pub(super) fn reply_to_client(
        &mut self,
        node: usize,
        caller: Caller,
        reply: ClientReply,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[node];
        if client.request != caller.request {
            return Ok(());
        }
        let (completed, next) = client.handle_reply(self.now, reply);
        self.queue.schedule(next, Event::Client { client: node, turn: client.turn });
        let Some(completed) = completed else { return Ok(()) };
        self.trace_log.record(self.now, || {
            let result = completed.written.as_ref().map(|(written, _)| written);
            format!("client {}: {:?} {:?} {result:?}", node + 1, completed.intent, completed.record)
        });
        if let (ClientIntent::Name { name, .. }, Some(record)) =
            (&completed.intent, completed.record)
        {
            self.checks.history.add(name, record);
        }
        let Some((written, key)) = completed.written else { return Ok(()) };
        if let (ClientIntent::Fleet { operation: Some(operation), .. }, Ok(_)) =
            (&completed.intent, &written.applied)
        {
            self.checks.fleet.observe_accepted(*operation);
        }
        self.checks.observe_acknowledged(written.index, key)
    }
}
