//! A simulated API client. It retries on random members with the same idempotency key and records
//! the responses.

mod fleet;
mod names;
mod scheduling;

use std::time::Duration;

use novacron_controlplane::cluster::WriteResult;
use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::{Digest, OperationId, RequestId, Timestamp, VmId};

use self::fleet::FleetWorkload;
use self::names::NameWorkload;
use self::scheduling::SchedulingWorkload;
use crate::case::TestCase;
use crate::checks::{RegisterOp, RequestRecord};
use crate::env::release;
use crate::env::rng::SimRng;

/// A request to a member.
#[derive(Debug, Clone)]
pub enum ClientRequest {
    /// Proposes a command.
    Write(Box<Envelope>),
    /// A linearizable read of the cluster state.
    Read,
}

/// A member's response.
#[derive(Debug, Clone)]
pub enum ClientReply {
    Written(WriteResult),
    State(Box<State>),
    /// The command was rejected, because it needs a newer protocol version than the cluster uses.
    TooNew,
    /// The member could not complete the request, which may or may not have taken effect.
    Unavailable,
}

/// The intended effect of a simulated client's request. The invariant checks use it to judge the
/// outcome.
#[derive(Debug, Clone)]
pub enum ClientIntent {
    /// A request to create, delete or look up the user `name`. Several clients use the same names,
    /// so their requests conflict.
    Name { name: String, op: RegisterOp },
    /// A request about VMs or hosts.
    Fleet {
        operation: Option<OperationId>,
        /// The VM, if any, that this request may cause to stop. The invariant checks report VMs
        /// that stop without such a request.
        halts: Option<VmId>,
    },
}

/// How long a client waits for a member before it asks another.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Time after which a client gives up on a request. Longer than most faults.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum pause between two requests when a simulated client sends several in quick succession.
const BURST_PAUSE: Duration = Duration::from_millis(5);
/// Interval, in seconds, between the instants at which simulated clients send requests together to
/// provoke races.
const SYNC_INTERVAL_S: u64 = 2;
/// Maximum delay before a simulated client retries a request.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// A client with at most one request in flight.
#[derive(Debug)]
pub struct Client {
    node: usize,
    rng: SimRng,
    workload: Workload,
    /// Sequence number of the client's current request. The client ignores replies to earlier
    /// requests.
    pub request: u64,
    /// Sequence number of the client's latest timer. Timer events with an older number are ignored.
    pub turn: u64,
    pending: Option<PendingRequest>,
    /// Maximum pause between this client's requests at its normal pace. The client sometimes uses
    /// the much shorter `BURST_PAUSE` instead.
    pause: Duration,
}

#[derive(Debug)]
enum Workload {
    Names(NameWorkload),
    Fleet(FleetWorkload),
    Scheduling(SchedulingWorkload),
}

#[derive(Debug)]
struct PendingRequest {
    intent: ClientIntent,
    payload: ClientRequest,
    key: RequestId,
    started: Duration,
}

/// The action that a simulated client takes when it is polled.
#[derive(Debug)]
pub enum ClientStep {
    /// Sends a request to `member`. The client retries if no reply has arrived by the time `until`.
    Send { member: usize, payload: ClientRequest, until: Duration },
    /// The client sends no more requests, because the simulation is about to end.
    Stop,
    /// The request timed out.
    GiveUp { name: String, record: RequestRecord },
}

/// A request with its final response.
#[derive(Debug)]
pub struct CompletedRequest {
    pub intent: ClientIntent,
    /// The request's timing and result, for the linearizability checker. `None` unless the request
    /// was to create, delete or look up a user.
    pub record: Option<RequestRecord>,
    /// The request's result and idempotency key, if it was a write to the cluster state.
    pub written: Option<(WriteResult, RequestId)>,
}

impl Client {
    /// Creates a client. Even-numbered clients compete to create and delete the same user names;
    /// odd-numbered clients manage VMs. In a run with scheduling, client 2 configures that instead.
    pub fn new(node: usize, case: &TestCase, mut rng: SimRng) -> Self {
        let pause = Duration::from_secs([2, 5, 10][rng.index(3)]);
        let workload = match node % 2 {
            _ if node == 2 && case.has_scheduling() => {
                Workload::Scheduling(SchedulingWorkload::new(case.cluster, case.hosts))
            }
            0 => Workload::Names(NameWorkload::default()),
            _ => Workload::Fleet(FleetWorkload::new(node, case)),
        };
        Self { node, rng, workload, request: 0, turn: 0, pending: None, pause }
    }

    pub fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Returns the intended effect of the client's pending request, if there is one.
    pub fn intent(&self) -> Option<&ClientIntent> {
        self.pending.as_ref().map(|pending| &pending.intent)
    }

    /// Retries the pending request or starts a new one. `last` is the simulation time at which the
    /// client stops starting new requests.
    pub fn poll(&mut self, now: Duration, members: usize, last: Duration) -> ClientStep {
        self.turn += 1;
        if self.pending.is_none() {
            if now >= last {
                return ClientStep::Stop;
            }
            self.request += 1;
            self.pending = Some(self.next_request(now));
        }
        let pending = self.pending.as_ref().expect("a request was just created");
        if now >= pending.started + REQUEST_TIMEOUT
            && let Some(PendingRequest { intent: ClientIntent::Name { name, op }, started, .. }) =
                self.pending.take_if(is_name_request)
        {
            return ClientStep::GiveUp {
                name,
                record: RequestRecord { client: self.node, started, op, end: None },
            };
        }
        let payload = self.pending.as_ref().expect("the request is still pending").payload.clone();
        ClientStep::Send { member: self.rng.index(members), payload, until: now + ATTEMPT_TIMEOUT }
    }

    /// Handles a member's reply. Returns the completed request (`None` if it needs a retry) and the
    /// time at which to poll the client next.
    pub fn handle_reply(
        &mut self,
        now: Duration,
        reply: ClientReply,
    ) -> (Option<CompletedRequest>, Duration) {
        self.turn += 1;
        let completed = self.take_reply(now, reply);
        let (from, pause) = match (&completed, self.rng.below(4)) {
            (None, _) => (now, RETRY_PAUSE),
            (_, 0) => (now, BURST_PAUSE),
            (_, 1) => (
                Duration::from_secs(
                    now.as_secs() / SYNC_INTERVAL_S * SYNC_INTERVAL_S + SYNC_INTERVAL_S,
                ),
                BURST_PAUSE,
            ),
            _ => (now, self.pause),
        };
        (completed, from + self.rng.duration(Duration::from_millis(1)..pause))
    }

    fn take_reply(&mut self, now: Duration, reply: ClientReply) -> Option<CompletedRequest> {
        if matches!(reply, ClientReply::Unavailable) {
            return None;
        }
        let PendingRequest { intent, key, started, .. } = self.pending.take()?;
        let record = match (&mut self.workload, &intent) {
            (Workload::Names(names), ClientIntent::Name { name, op }) => {
                let end = Some((now, names.handle_reply(name, *op, &reply)));
                Some(RequestRecord { client: self.node, started, op: *op, end })
            }
            (Workload::Fleet(fleet), _) => {
                fleet.handle_reply(&reply);
                None
            }
            _ => None,
        };
        let written = match reply {
            ClientReply::Written(written) => Some((written, key)),
            _ => None,
        };
        Some(CompletedRequest { intent, record, written })
    }

    fn next_request(&mut self, now: Duration) -> PendingRequest {
        let (intent, command) = match &mut self.workload {
            Workload::Names(names) => names.next_request(now, &mut self.rng),
            Workload::Fleet(fleet) => fleet.next_request(&mut self.rng),
            Workload::Scheduling(scheduling) => {
                let intent = ClientIntent::Fleet { operation: None, halts: None };
                (intent, scheduling.next_command(&mut self.rng))
            }
        };
        let key = RequestId::from_uuid(self.rng.uuid());
        let payload = command.map_or(ClientRequest::Read, |command| write_request(command, key));
        PendingRequest { intent, payload, key, started: now }
    }
}

/// Returns whether the request creates, deletes or looks up a user. The client gives up on these
/// requests after a timeout. It retries all others until they get a response.
fn is_name_request(pending: &mut PendingRequest) -> bool {
    matches!(pending.intent, ClientIntent::Name { .. })
}

/// Builds a write request for `command` with the idempotency key `key`. The leader fills in the
/// timestamp.
fn write_request(command: Command, key: RequestId) -> ClientRequest {
    let envelope = release::envelope(Timestamp(0), command);
    ClientRequest::Write(Box::new(
        envelope.once(RequestKey { id: key, fingerprint: Digest([0; 32]) }),
    ))
}
