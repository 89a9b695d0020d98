//! Handlers for `/audit`: search, export and verification of the audit log.

use std::collections::BTreeMap;
use std::io;

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::{StreamExt as _, stream};
use novacron_api::ProblemCode;
use novacron_api::identity::audit::{AuditPage, AuditVerification};
use novacron_controlplane_core::State;
use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::resources::identity::project::ProjectSpec;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::audit::{AuditRecord, AuditResult};
use novacron_protocol::{Name, RequestId, Timestamp, UtcTime};

use crate::api::auth::caller::Caller;
use crate::api::auth::revocation::{revocable_body, revoked_unless};
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::audit::{AuditError, AuditReader};
use crate::threads::run_blocking;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("audit", AccessKind::Audit).with(routes![search, export, verify])
}

/// Search the audit log.
///
/// Returns the newest records first. Each page covers a limited part of the log, so it can be empty
/// although more follow: continue until `next_before` is null.
#[utoipa::path(get, path = "/api/v1/audit",
    params(
        ("all_projects" = Option<bool>, Query,
            description = "Search all records that you may read, including those of the cluster"),
        ("actor" = Option<String>, Query, description = "A user name, IP address or `system`"),
        ("object" = Option<String>, Query,
            description = "An object's kind or id, or a segment of the request path"),
        ("result" = Option<AuditResult>, Query, description = "How the request ended"),
        ("request" = Option<RequestId>, Query, description = "A request id"),
        ("since" = Option<UtcTime>, Query, description = "The earliest time"),
        ("until" = Option<UtcTime>, Query, description = "The latest time"),
        ("before" = Option<u64>, Query, description = "Records before this sequence number"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "Page size"),
    ),
    responses((status = 200, description = "A page of audit records", body = AuditPage)))]
async fn search(mut ctx: RequestContext) -> ApiResult {
    let all_projects = ctx.params.flag("all_projects")?;
    let filter = AuditFilter {
        project: (!all_projects).then(|| ctx.caller.project.clone()),
        actor: ctx.params.text("actor")?,
        object: ctx.params.text("object")?,
        result: ctx.params.choice("result", &AuditResult::ALL)?,
        request: ctx.params.one("request")?,
    };
    let since = ctx.params.one::<UtcTime>("since")?.map_or(Timestamp(0), |at| at.0);
    let until = ctx.params.one::<UtcTime>("until")?.map_or(Timestamp(u64::MAX), |at| at.0);
    let before = ctx.params.one("before")?.unwrap_or(u64::MAX);
    let limit = ctx.params.limit()?;
    let read = ctx.read().await?;
    let visible = visible_since(&read.state, &ctx.caller)?;
    let reader = reader_of(&ctx, &read.state);
    let page = run_blocking(move || {
        let is_visible = |record: &AuditRecord| {
            let Some(projects) = &visible else { return true };
            let created_at = record.project.as_ref().and_then(|name| projects.get(name));
            created_at.is_some_and(|at| record.at.0 >= *at)
        };
        reader.search(before, &(since..=until), limit, |it| is_visible(it) && filter.matches(it))
    });
    Ok(ApiResponse::ok(&page.await?).read_from(&read))
}

/// Returns the projects whose records `caller` may read, or `None` for a cluster-wide permission.
/// Each comes with its creation time: older records belong to a deleted project of the same name.
fn visible_since(
    state: &State,
    caller: &Caller,
) -> Result<Option<BTreeMap<Name, Timestamp>>, ApiError> {
    let Err(forbidden) = caller.require(state, Verb::Read, AccessKind::Audit, None) else {
        return Ok(None);
    };
    let projects: BTreeMap<_, _> = state
        .store::<ProjectSpec>()
        .iter()
        .filter(|it| caller.may(state, Verb::Read, AccessKind::Audit, Some(&it.meta.name)))
        .map(|it| (it.meta.name.clone(), it.meta.created_at))
        .collect();
    if projects.is_empty() { Err(forbidden) } else { Ok(Some(projects)) }
}

struct AuditFilter {
    project: Option<Name>,
    actor: Option<String>,
    object: Option<String>,
    result: Option<AuditResult>,
    request: Option<RequestId>,
}

impl AuditFilter {
    fn matches(&self, record: &AuditRecord) -> bool {
        let is_actor = |wanted: &str| {
            record.actor == wanted
                || record.actor.rsplit(' ').next() == Some(wanted)
                || record.address.is_some_and(|address| wanted.parse() == Ok(address))
        };
        let is_object = |wanted: &str| {
            let mut paths = record.object.iter().chain([&record.action]);
            paths.any(|path| path == wanted || path.split('/').any(|part| part == wanted))
        };
        (self.project.is_none() || self.project == record.project)
            && self.result.is_none_or(|result| result == record.result)
            && self.request.is_none_or(|request| request == record.request)
            && self.actor.as_deref().is_none_or(is_actor)
            && self.object.as_deref().is_none_or(is_object)
    }
}

/// Export the audit log as JSON lines.
///
/// Returns the records of all projects, oldest first, and so needs a cluster-wide permission. The
/// response is aborted if a record cannot be read.
#[utoipa::path(get, path = "/api/v1/audit/export",
    params(("after" = Option<u64>, Query, description = "Records after this sequence number")),
    responses((status = 200, description = "One `AuditRecord` per line",
        content_type = "application/x-ndjson", body = Vec<u8>)))]
async fn export(mut ctx: RequestContext) -> Result<Response, ApiError> {
    let after = ctx.params.one("after")?.unwrap_or(0);
    let state = ctx.read().await?.state;
    ctx.caller.require(&state, Verb::Read, AccessKind::Audit, None)?;
    let reader = reader_of(&ctx, &state);
    let RequestContext { api, caller, .. } = ctx;
    // The export does not wait for its own record, so that it also works if the log is full.
    api.auditor.submit(AuditEntry {
        at: api.clock.timestamp(),
        actor: caller.actor.clone(),
        origin: caller.origin.clone(),
        project: None,
        object: None,
        result: AuditResult::Success,
        detail: format!("exported the audit log after record {after}"),
    });
    let allowed =
        |state: &State, caller: &Caller| caller.may(state, Verb::Read, AccessKind::Audit, None);
    let revoked = revoked_unless(api.cluster.clone(), api.clock, caller, allowed);
    let lines = stream::iter(reader.blocks_after(after)).then(move |number| {
        let reader = reader.clone();
        run_blocking(move || json_lines(&reader, number, after))
    });
    let media_type = [(header::CONTENT_TYPE, "application/x-ndjson")];
    Ok((media_type, revocable_body(lines, revoked)).into_response())
}

fn json_lines(reader: &AuditReader, block: u64, after: u64) -> io::Result<Vec<u8>> {
    let records = reader.block(block).map_err(io::Error::other)?;
    let mut lines = Vec::new();
    for record in records.iter().filter(|record| record.sequence > after) {
        serde_json::to_writer(&mut lines, record)?;
        lines.push(b'\n');
    }
    Ok(lines)
}

/// Verify this member's copy of the audit log.
///
/// Detects edited, removed and reordered records. Needs a cluster-wide permission.
#[utoipa::path(get, path = "/api/v1/audit/verify",
    responses((status = 200, description = "The result, also if the log is damaged",
        body = AuditVerification)))]
async fn verify(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    ctx.caller.require(&read.state, Verb::Read, AccessKind::Audit, None)?;
    let reader = reader_of(&ctx, &read.state);
    let permit = ctx.api.audit.verification_permit().await;
    let verification: AuditVerification = run_blocking(move || {
        let _permit = permit;
        reader.verify()
    })
    .await;
    Ok(ApiResponse::ok(&verification).read_from(&read))
}

fn reader_of(ctx: &RequestContext, state: &State) -> AuditReader {
    AuditReader { archive: ctx.api.audit.clone(), log: state.audit().clone() }
}

impl From<AuditError> for ApiError {
    fn from(error: AuditError) -> Self {
        match error {
            AuditError::Store(_) => Self::internal(error),
            _ => Self::new(ProblemCode::NotReady, error.to_string())
                .hint("use another member, and run `novacron audit verify`"),
        }
    }
}
