//! Forwards commands from a follower to the leader in batches.

use std::sync::Arc;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse, ProposalResult};
use novacron_transport::{Session, SessionError};

use crate::cluster::batcher::{BatchError, BatchService, Batcher};

/// Forwards commands to the Raft leader over one QUIC session. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Forwarder(Arc<Batcher<ForwardService>>);

struct ForwardService(Session);

impl Forwarder {
    pub fn new(session: Session) -> Self {
        Self(Batcher::new(ForwardService(session)))
    }

    /// Returns whether this forwarder sends over `session`.
    pub fn uses_session(&self, session: &Session) -> bool {
        self.0.service().0.stable_id() == session.stable_id()
    }

    /// Forwards an encoded command and waits until the leader has applied it.
    ///
    /// # Errors
    /// If the session fails or the leader does not respond.
    pub async fn propose(&self, command: Vec<u8>) -> Result<ProposalResult, SessionError> {
        self.0.submit(command).await.unwrap_or_else(|error| match error {
            BatchError::Busy => Ok(ProposalResult::Rejected(CallRejection::Busy)),
            BatchError::NoResponse => Err(SessionError::NoResponse),
        })
    }
}

impl BatchService for ForwardService {
    type Request = Vec<u8>;
    type Response = Result<ProposalResult, SessionError>;
    /// Maximum number of concurrent forwarding calls to the leader. A higher limit would only
    /// spread the same commands over smaller batches.
    const BATCHES_MAX: usize = 4;

    fn bytes(command: &Vec<u8>) -> usize {
        command.len()
    }

    async fn serve(&self, commands: Vec<Vec<u8>>) -> Vec<Self::Response> {
        let count = commands.len();
        match self.0.call(TrafficClass::Command, &CallRequest::Propose { commands }).await {
            Ok((CallResponse::Proposed(results), _)) => results.into_iter().map(Ok).collect(),
            Ok((response, _)) => {
                tracing::warn!(?response, "the leader sent an unexpected response to a proposal");
                Vec::new()
            }
            Err(error) => vec![Err(error); count],
        }
    }
}
