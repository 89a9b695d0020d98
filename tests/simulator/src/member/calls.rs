//! What others have asked of a member and wait for: as `cluster.rs` answers, without sessions.

use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use novacron_controlplane::cluster::Written;
use novacron_controlplane::raft::{
    Handle, ProposeRefusal, ReadRefusal, SnapshotDelivery, SnapshotRefusal,
};
use novacron_controlplane_core::Envelope;
use novacron_controlplane_core::State;
use novacron_protocol::{LogIndex, MemberId, Timestamp};

use super::Turn;
use crate::client::{Ask, Reply};

/// Who asked, and which of its requests that is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    pub client: usize,
    pub request: u64,
    /// The member that has passed it on, and passes the answer back.
    pub by: Option<usize>,
}

/// What became of a request that came in.
#[derive(Debug)]
pub enum Heard {
    Taken,
    /// The leader has to answer that.
    PassOn(MemberId, Ask),
    Refused,
}

#[derive(Default)]
pub struct Calls {
    waiting: Vec<Waiting>,
}

/// An answer of the driver.
pub(super) enum Answer<T> {
    Ready(T),
    Pending(Pin<Box<dyn Future<Output = T>>>),
}

enum Waiting {
    Write { caller: Caller, answer: Answer<Result<Written, ProposeRefusal>> },
    Index { caller: Caller, until: Duration, answer: Answer<Result<LogIndex, ReadRefusal>> },
    Read { caller: Caller, index: LogIndex },
    Snapshot { delivery: Box<SnapshotDelivery>, answer: Answer<Result<(), SnapshotRefusal>> },
}

impl Calls {
    /// Takes a request that came in at `now`, which is `at` by the member's wall clock.
    pub fn begin(
        &mut self,
        now: Duration,
        at: Timestamp,
        handle: &Handle,
        caller: Caller,
        ask: Ask,
    ) -> Heard {
        let status = *handle.status().borrow();
        let handle = handle.clone();
        match ask {
            Ask::Read => {
                let answer = Answer::of(async move { handle.read_index().await });
                self.waiting.push(Waiting::Index { caller, until: now + READ_TRY, answer });
            }
            Ask::Write(envelope) if status.leads() => {
                let envelope = Envelope { at, ..*envelope };
                let command = envelope.encode().expect("clients ask for little");
                let answer = Answer::of(async move { handle.propose(command).await });
                self.waiting.push(Waiting::Write { caller, answer });
            }
            ask @ Ask::Write(_) => {
                return match status.leader.filter(|_| caller.by.is_none()) {
                    Some(leader) => Heard::PassOn(leader, ask),
                    None => Heard::Refused,
                };
            }
        }
        Heard::Taken
    }

    pub fn take_snapshot(&mut self, handle: &Handle, delivery: SnapshotDelivery) {
        let handle = handle.clone();
        let (message, state) = (delivery.message.clone(), delivery.state.clone());
        let answer = Answer::of(async move { handle.handle_snapshot(message, state).await });
        self.waiting.push(Waiting::Snapshot { delivery: Box::new(delivery), answer });
    }

    /// Asks for all answers; those that are there go into `turn`.
    pub(super) fn poll(&mut self, now: Duration, handle: &Handle, turn: &mut Turn) {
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

impl Waiting {
    /// Gives itself back as long as there is no answer.
    fn poll(
        self,
        now: Duration,
        handle: &Handle,
        applied: LogIndex,
        turn: &mut Turn,
    ) -> Option<Self> {
        match self {
            Self::Write { caller, answer } => match answer.poll() {
                Answer::Ready(Ok(written)) => turn.replies.push((caller, Reply::Written(written))),
                Answer::Ready(Err(ProposeRefusal::TooNew(_))) => {
                    turn.replies.push((caller, Reply::TooNew));
                }
                Answer::Ready(Err(_)) => turn.replies.push((caller, Reply::Unavailable)),
                answer => return Some(Self::Write { caller, answer }),
            },
            Self::Index { caller, until, answer } => match answer.poll() {
                Answer::Ready(Ok(index)) => {
                    return Self::Read { caller, index }.poll(now, handle, applied, turn);
                }
                answer @ Answer::Pending(_) if now < until => {
                    return Some(Self::Index { caller, until, answer });
                }
                _ => turn.replies.push((caller, Reply::Unavailable)),
            },
            Self::Read { caller, index } if applied < index => {
                return Some(Self::Read { caller, index });
            }
            Self::Read { caller, .. } => {
                let state = Box::new(State::clone(&handle.state().borrow()));
                turn.replies.push((caller, Reply::State(state)));
            }
            Self::Snapshot { delivery, answer } => match answer.poll() {
                Answer::Ready(Ok(())) => turn.installed.push(*delivery),
                // Dropped, it counts as lost.
                Answer::Ready(Err(_)) => {}
                answer => return Some(Self::Snapshot { delivery, answer }),
            },
        }
        None
    }
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Calls").field("waiting", &self.waiting.len()).finish()
    }
}

impl<T> std::fmt::Debug for Answer<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_pending() { "Pending" } else { "Ready" })
    }
}

impl<T> Answer<T> {
    /// Asks at once.
    pub(super) fn of(future: impl Future<Output = T> + 'static) -> Self {
        Self::Pending(Box::pin(future)).poll()
    }

    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Pending(_))
    }

    pub(super) fn poll(self) -> Self {
        let Self::Pending(mut future) = self else { return self };
        match future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Self::Ready(answer),
            Poll::Pending => Self::Pending(future),
        }
    }
}

/// How long a member waits for the index of a read before it gives up.
const READ_TRY: Duration = Duration::from_millis(500);
