//! Commands on their way from this member to the leader, many in one call.

use std::sync::Arc;

use novacron_protocol::wire::Class;
use novacron_protocol::wire::call::{CallRefusal, Proposed, Request, Response};
use novacron_transport::{Session, SessionError};

use crate::batcher::{Batcher, Service, Unserved};

/// Passes commands on over one session. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Forwarder(Arc<Batcher<Calls>>);

struct Calls(Session);

impl Forwarder {
    pub fn new(session: Session) -> Self {
        Self(Batcher::new(Calls(session)))
    }

    /// Whether it uses that very session.
    pub fn is_over(&self, session: &Session) -> bool {
        self.0.service().0.stable_id() == session.stable_id()
    }

    /// Has the leader propose an encoded command, and waits until it is applied there.
    pub async fn propose(&self, command: Vec<u8>) -> Result<Proposed, SessionError> {
        self.0.ask(command).await.unwrap_or_else(|unserved| match unserved {
            Unserved::Busy => Ok(Proposed::Refused(CallRefusal::Busy)),
            Unserved::Unanswered => Err(SessionError::Unanswered),
        })
    }
}

impl Service for Calls {
    type Request = Vec<u8>;
    type Answer = Result<Proposed, SessionError>;
    /// More would each carry less.
    const BATCHES_MAX: usize = 4;

    fn bytes(command: &Vec<u8>) -> usize {
        command.len()
    }

    async fn serve(&self, commands: Vec<Vec<u8>>) -> Vec<Self::Answer> {
        let count = commands.len();
        match self.0.call(Class::Command, &Request::Propose { commands }).await {
            Ok((Response::Proposed(answers), _)) => answers.into_iter().map(Ok).collect(),
            Ok((answer, _)) => {
                tracing::warn!(?answer, "the leader's answer to a proposal makes no sense");
                Vec::new()
            }
            Err(error) => vec![Err(error); count],
        }
    }
}
