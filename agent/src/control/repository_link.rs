//! Reaches backup repositories through the members.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use novacron_protocol::backup::keys::{DerivedKey, KeyScope};
use novacron_protocol::backup::objects::{ObjectRequest, RELAYED_OBJECT_BYTES_MAX};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{MemberId, ObjectId};
use novacron_repository::access::MemberLink;
use novacron_repository::store::StoreError;
use novacron_transport::{Links, Session};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::Handle;

/// Time for one pack at about 20 kbit/s. A lost session ends a call much sooner.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// At the lowest rate, a larger part would take so long that the member sees a stalled body.
const PART_BYTES: usize = 16 << 10;

/// Carries the blocking calls of backup and restore threads over the agent's sessions.
#[derive(Debug)]
pub(crate) struct RepositoryLink {
    runtime: Handle,
    links: OnceLock<Weak<Links>>,
    /// The member that answered last. Members on NFS may not see each other's latest writes.
    preferred: Mutex<Option<MemberId>>,
}

impl RepositoryLink {
    /// Creates a link that has no sessions until [`Self::connect`] is called.
    pub(crate) fn new() -> Self {
        Self { runtime: Handle::current(), links: OnceLock::new(), preferred: Mutex::default() }
    }

    pub(crate) fn connect(&self, links: &Arc<Links>) {
        self.links.get_or_init(|| Arc::downgrade(links));
    }

    /// Like [`Self::call_connected`], but a metered host also tries the followers.
    fn call(
        &self,
        request: &CallRequest,
        body: PacedBody<'_>,
    ) -> Result<(CallResponse, Vec<u8>), StoreError> {
        let reach_followers = || {
            let links = self.links.get().and_then(Weak::upgrade);
            links.is_some_and(|links| self.runtime.block_on(links.reach_followers()))
        };
        match self.call_connected(request, body) {
            Err(StoreError::Unavailable(_) | StoreError::Other(_)) if reach_followers() => {
                self.call_connected(request, body)
            }
            result => result,
        }
    }

    /// Asks the connected members in turn, until one can use the repository.
    fn call_connected(
        &self,
        request: &CallRequest,
        body: PacedBody<'_>,
    ) -> Result<(CallResponse, Vec<u8>), StoreError> {
        let links = self.links.get().and_then(Weak::upgrade);
        let (mut sessions, preferred) =
            (links.map(|it| it.sessions()).unwrap_or_default(), *self.preferred.lock());
        sessions.sort_by_key(|(member, _)| Some(*member) != preferred);
        let mut errors = Vec::new();
        for (member, session) in sessions {
            match self.runtime.block_on(Box::pin(call_one(&session, request, body))) {
                Err(error @ (StoreError::Unavailable(_) | StoreError::Other(_))) => {
                    errors.push(error);
                }
                result => {
                    *self.preferred.lock() = Some(member);
                    return result;
                }
            }
        }
        // An outage of one member may hide the only one that works, so it decides about a retry.
        let error = errors.into_iter().max_by_key(|it| matches!(it, StoreError::Unavailable(_)));
        Err(error.unwrap_or_else(|| StoreError::Unavailable("no member is connected".to_owned())))
    }
}

/// The body of a request. `pace` may block, because the backup's own thread polls it.
#[derive(Clone, Copy)]
struct PacedBody<'a> {
    rest: &'a [u8],
    pace: &'a (dyn Fn(usize) + Sync),
}

impl AsyncRead for PacedBody<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let len = self.rest.len().min(buffer.remaining()).min(PART_BYTES);
        let (part, rest) = self.rest.split_at(len);
        (self.pace)(part.len());
        buffer.put_slice(part);
        self.rest = rest;
        Poll::Ready(Ok(()))
    }
}

async fn call_one(
    session: &Session,
    request: &CallRequest,
    body: PacedBody<'_>,
) -> Result<(CallResponse, Vec<u8>), StoreError> {
    let lost = |error: &dyn ToString| StoreError::Unavailable(error.to_string());
    let called = session.call_with_body(TrafficClass::Bulk, request, body, TIMEOUT).await;
    match called.map_err(|error| lost(&error))? {
        (
            CallResponse::Rejected(CallRejection::Rejected(why) | CallRejection::Forbidden(why)),
            _,
        ) => Err(StoreError::Denied(why)),
        (CallResponse::Rejected(rejection), _) => Err(lost(&rejection)),
        (CallResponse::RepositoryObject(Err(error)), _) => Err(error),
        (CallResponse::RepositoryObject(Ok(len)), mut body) => {
            let bytes = body.read_exactly(len.min(RELAYED_OBJECT_BYTES_MAX) as usize).await;
            Ok((CallResponse::Done, bytes.map_err(|error| lost(&error))?.into()))
        }
        (response, _) => Ok((response, Vec::new())),
    }
}

impl MemberLink for RepositoryLink {
    fn access(&self, request: ObjectRequest, body: &[u8]) -> Result<Vec<u8>, StoreError> {
        self.access_paced(request, body, &drop)
    }

    fn access_paced(
        &self,
        request: ObjectRequest,
        rest: &[u8],
        pace: &(dyn Fn(usize) + Sync),
    ) -> Result<Vec<u8>, StoreError> {
        let request = CallRequest::RepositoryObject(Box::new(request));
        Ok(self.call(&request, PacedBody { rest, pace })?.1)
    }

    fn key(&self, repository: ObjectId, scope: KeyScope) -> Result<DerivedKey, StoreError> {
        let body = PacedBody { rest: &[], pace: &drop };
        match self.call(&CallRequest::RepositoryKey { repository, scope }, body)?.0 {
            CallResponse::RepositoryKey(key) => Ok(key),
            _ => Err(StoreError::Other("unexpected response from a member".to_owned())),
        }
    }
}
