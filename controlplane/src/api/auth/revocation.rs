//! Ends consoles, event streams and downloads when their user loses access.
//!
//! A stream lasts as long as its login or API token, not just its access token. The state is polled
//! because watching it would wake every stream for every log entry.

use std::time::Duration;

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use novacron_controlplane_core::State;
use novacron_protocol::identity::access::{AccessKind, Verb};

use super::caller::Caller;
use crate::clock::Clock;
use crate::cluster::ClusterHandle;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long streams stay open on a member that has no leader and so cannot learn of revocations.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);

/// Completes when the caller's credential or this permission is no longer known to be valid.
pub(crate) async fn revoked(
    cluster: ClusterHandle,
    clock: Clock,
    caller: Caller,
    verb: Verb,
    kind: AccessKind,
) {
    let allowed = move |state: &State, caller: &Caller| {
        caller.may(state, verb, kind, kind.in_project().then_some(&caller.project))
            || caller.may_at_target(state, verb, kind)
    };
    revoked_unless(cluster, clock, caller, allowed).await;
}

/// Completes when the caller's credential is no longer known to be valid, the caller has left a
/// group, or `allowed` returns false.
pub(crate) async fn revoked_unless(
    cluster: ClusterHandle,
    clock: Clock,
    caller: Caller,
    allowed: impl Fn(&State, &Caller) -> bool,
) {
    let mut led_at = clock.now();
    loop {
        let status = cluster.status();
        if status.is_leader() {
            led_at = clock.now();
        }
        let leaderless = status.leader_last_seen.elapsed().min(clock.now().saturating_sub(led_at));
        let has_access = {
            let state = cluster.state();
            let current = state.principal(caller.principal.credential, clock.timestamp());
            current
                .is_ok_and(|now| caller.principal.groups.iter().all(|it| now.groups.contains(it)))
                && allowed(&state, &caller)
        };
        if !has_access || leaderless >= LEADERLESS_MAX {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Builds a response body that fails when `revoked` completes, so that the client cannot take a
/// truncated download for a complete one.
pub(crate) fn revocable_body<T: Into<Bytes> + 'static, E: Into<BoxError> + 'static>(
    chunks: impl Stream<Item = Result<T, E>> + Send + 'static,
    revoked: impl Future<Output = ()> + Send + 'static,
) -> Body {
    let mut chunks = Box::pin(chunks).take_until(Box::pin(revoked));
    Body::from_stream(stream::poll_fn(move |context| {
        chunks.poll_next_unpin(context).map(|chunk| match chunk {
            Some(chunk) => Some(chunk.map_err(Into::<BoxError>::into)),
            None => chunks.take_result().map(|()| Err(BoxError::from("access was revoked"))),
        })
    }))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::io;

    use axum::body::to_bytes;

    use super::*;

    #[tokio::test]
    async fn revoked_download_fails_instead_of_ending() {
        let chunks = || stream::iter([io::Result::Ok(Bytes::from_static(b"disk"))]);
        assert_eq!(to_bytes(revocable_body(chunks(), pending()), 100).await.unwrap(), "disk");
        assert!(to_bytes(revocable_body(chunks(), ready(())), 100).await.is_err());
    }
}
