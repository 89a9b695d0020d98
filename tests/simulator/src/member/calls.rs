//! Pending client requests and snapshot installs on a member.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use novacron_controlplane::cluster::WriteResult;
use novacron_controlplane::raft::{
    ProposeRejection, RaftHandle, ReadRejection, SnapshotDelivery, SnapshotRejection,
};
use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::State;
use novacron_controlplane_core::scheduler::proposal;
use novacron_protocol::{LogIndex, MemberId, Timestamp};

use super::MemberTurn;
use crate::client::{ClientReply, ClientRequest};

/// Identifies a client request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    pub client: usize,
    pub request: u64,
    /// The member that forwarded the client's request to the leader, if any. It relays the reply.
    pub forwarded_by: Option<usize>,
}

/// How a member handled an incoming request.
#[derive(Debug)]
pub enum Admission {
    Accepted,
    /// The request must be forwarded to the leader.
    Forward(MemberId, ClientRequest),
    Rejected,
}

#[derive(Default)]
pub struct PendingCalls {
    waiting: Vec<PendingCall>,
}

/// A possibly pending response from the Raft driver, which the simulator polls without an async
/// runtime.
pub(super) enum DriverResponse<T> {
    Ready(T),
    Pending(Pin<Box<dyn Future<Output = T>>>),
}

enum PendingCall {
    Write {
        caller: Caller,
        response: DriverResponse<Result<WriteResult, ProposeRejection>>,
    },
    Index {
        caller: Caller,
        until: Duration,
        response: DriverResponse<Result<LogIndex, ReadRejection>>,
    },
    Read {
        caller: Caller,
        index: LogIndex,
    },
    Snapshot {
        delivery: Box<SnapshotDelivery>,
        response: DriverResponse<Result<(), SnapshotRejection>>,
    },
}

impl PendingCalls {
    /// Accepts a request at simulation time `now`. `at` is the member's wall-clock time.
    pub fn begin(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &RaftHandle,
        caller: Caller,
        payload: ClientRequest,
    ) -> Admission {
        let status = *handle.status().borrow();
        let handle = handle.clone();
        match payload {
            ClientRequest::Read => {
                let response = DriverResponse::of(async move { handle.read_index().await });
                self.waiting.push(PendingCall::Index {
                    caller,
                    until: now + READ_TIMEOUT,
                    response,
                });
            }
            ClientRequest::Write(envelope) if status.is_leader() => {
                let envelope =
                    proposal::with_hosts(&handle.state().borrow(), Envelope { at, ..*envelope });
                let command = envelope.encode().expect("client commands are small");
                let response = DriverResponse::of(async move { handle.propose(command).await });
                self.waiting.push(PendingCall::Write { caller, response });
            }
            payload @ ClientRequest::Write(_) => {
                return match status.leader.filter(|_| caller.forwarded_by.is_none()) {
                    Some(leader) => Admission::Forward(leader, payload),
                    None => Admission::Rejected,
                };
            }
        }
        Admission::Accepted
    }

    pub fn take_snapshot(&mut self, handle: &RaftHandle, delivery: SnapshotDelivery) {
        let handle = handle.clone();
        let (message, state) = (delivery.message.clone(), delivery.state.clone());
        let response =
            DriverResponse::of(async move { handle.handle_snapshot(message, state).await });
        self.waiting.push(PendingCall::Snapshot { delivery: Box::new(delivery), response });
    }

    /// Polls the member's pending client requests and Raft snapshot installations. Appends the
    /// results of those that completed to the output parameter `turn`.
    pub(super) fn poll(&mut self, now: Duration, handle: &RaftHandle, turn: &mut MemberTurn) {
        if self.waiting.is_empty() {
            return;
        }
        let applied = handle.state().borrow().applied();
        for waiting in std::mem::take(&mut self.waiting) {
            if let Some(still) = waiting.poll(now, handle, applied, turn) {
                self.waiting.push(still);
            }
        }
    }
}

impl PendingCall {
    /// Polls this request. Returns `Some(self)` while it is pending, and `None` once it has
    /// completed.
    fn poll(
        self,
        now: Duration,
        handle: &RaftHandle,
        applied: LogIndex,
        turn: &mut MemberTurn,
    ) -> Option<Self> {
        match self {
            Self::Write { caller, response } => match response.poll() {
                DriverResponse::Ready(Ok(written)) => {
                    turn.replies.push((caller, ClientReply::Written(written)));
                }
                DriverResponse::Ready(Err(ProposeRejection::TooNew(_))) => {
                    turn.replies.push((caller, ClientReply::TooNew));
                }
                DriverResponse::Ready(Err(_)) => {
                    turn.replies.push((caller, ClientReply::Unavailable));
                }
                response => return Some(Self::Write { caller, response }),
            },
            Self::Index { caller, until, response } => match response.poll() {
                DriverResponse::Ready(Ok(index)) => {
                    return Self::Read { caller, index }.poll(now, handle, applied, turn);
                }
                response @ DriverResponse::Pending(_) if now < until => {
                    return Some(Self::Index { caller, until, response });
                }
                _ => turn.replies.push((caller, ClientReply::Unavailable)),
            },
            Self::Read { caller, index } if applied < index => {
                return Some(Self::Read { caller, index });
            }
            Self::Read { caller, .. } => {
                let state = Box::new(State::clone(&handle.state().borrow()));
                turn.replies.push((caller, ClientReply::State(state)));
            }
            Self::Snapshot { delivery, response } => match response.poll() {
                DriverResponse::Ready(Ok(())) => turn.installed.push(*delivery),
                // Dropping the `SnapshotDelivery` tells the sending member that the snapshot
                // transfer failed.
                DriverResponse::Ready(Err(_)) => {}
                response => return Some(Self::Snapshot { delivery, response }),
            },
        }
        None
    }
}

impl std::fmt::Debug for PendingCalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("waiting", &self.waiting.len()).finish()
    }
}

impl<T> std::fmt::Debug for DriverResponse<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_pending() { "Pending" } else { "Ready" })
    }
}

impl<T> DriverResponse<T> {
    /// Wraps a future and polls it once.
    pub(super) fn of(future: impl Future<Output = T> + 'static) -> Self {
        Self::Pending(Box::pin(future)).poll()
    }

    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(_))
    }

    pub(super) fn poll(self) -> Self {
        let Self::Pending(mut future) = self else { return self };
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => Self::Ready(response),
            Poll::Pending => Self::Pending(future),
        }
    }
}

/// Timeout of a ReadIndex request.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
