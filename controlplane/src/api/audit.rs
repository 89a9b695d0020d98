//! Audits the API requests that no Raft command has recorded.

use std::sync::atomic::Ordering;

use axum::http::StatusCode;
use novacron_controlplane_core::Actor;
use novacron_controlplane_core::audit::AuditEntry;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::audit::{AuditResult, RequestOrigin};

use super::auth::authorize::RouteAccess;
use super::auth::caller::Caller;
use crate::api::context::Api;
use crate::api::http::ApiError;

/// Records a finished request if it was refused, or if it is more than a read and has no record.
pub(crate) fn finish(
    api: &Api,
    origin: &RequestOrigin,
    caller: Option<&Caller>,
    access: RouteAccess,
    status: StatusCode,
    error: Option<&ApiError>,
) {
    let is_refused = matches!(status.as_u16(), 401 | 403 | 429);
    let peer = caller.and_then(|caller| caller.forwarded_to.get());
    let needs_record = match access {
        RouteAccess::Public | RouteAccess::Needs(Verb::Read, _) => false,
        RouteAccess::Authenticated => !origin.action.starts_with("GET "),
        // An import uploads thousands of blobs. The command that creates the image is recorded.
        RouteAccess::Needs(Verb::Write, AccessKind::Images) => {
            error.is_some() || (peer.is_some() && !origin.action.contains("/blobs"))
        }
        RouteAccess::Needs(..) => true,
    };
    // A host can fail a request after its command was recorded as accepted.
    let is_recorded = |it: &Caller| it.audited.load(Ordering::Relaxed) && !status.is_server_error();
    let (result, detail) = match error {
        Some(ApiError { audit_reason: Some(reason), .. }) => (AuditResult::Denied, reason.clone()),
        Some(error) if is_refused => (AuditResult::Denied, error.problem.detail.clone()),
        _ if !needs_record || caller.is_none_or(is_recorded) => return,
        // Only the code is recorded, because a validation error can quote a secret from the body.
        Some(error) => (AuditResult::Failed, error.problem.code.clone()),
        None => (AuditResult::Success, String::new()),
    };
    let summary = peer.map(|peer| format!("forwarded to peer {peer}"));
    let detail = match summary.or_else(|| caller?.summary.get().cloned()) {
        Some(summary) if detail.is_empty() => summary,
        Some(summary) => format!("{summary}: {detail}"),
        None => detail,
    };
    let unknown = || Actor::Unknown {
        address: origin.address.map_or("an unknown address".to_owned(), |it| it.to_string()),
    };
    let actor = caller.map_or_else(unknown, |caller| caller.actor.clone());
    if result == AuditResult::Denied && status != StatusCode::TOO_MANY_REQUESTS {
        api.auditor.emit_denial(actor.clone(), &origin.action, detail.clone());
    }
    // An outsider's attempt is recorded for the cluster, so that the project does not learn of
    // other projects' users.
    let is_in_project = |it: &&Caller| {
        access.in_project() && api.cluster.state().sees_project(&it.principal, &it.project)
    };
    let project = caller.filter(is_in_project).map(|caller| caller.project.clone());
    let (at, origin) = (api.clock.timestamp(), origin.clone());
    api.auditor.submit(AuditEntry { at, actor, origin, project, object: None, result, detail });
}
