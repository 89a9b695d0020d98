//! Handlers for `/unclaimed-hosts`: machines that wait to become hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::join_all;
use novacron_api::ProblemCode;
use novacron_api::claim::{ClaimHost, UnclaimedHost, UnclaimedHosts};
use novacron_api::token::TokenView;
use novacron_controlplane_core::command::{Command, Manifest};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::claim::{
    ClaimCode, ClaimedMachine, ClusterContact, HostClaim, WaitingMachine,
};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Timestamp, TokenId};

use super::identity::issuer::{limited_expiry, require_confirmed};
use super::token;
use crate::api::context::Api;
use crate::api::crud::ApiKind as _;
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::random;

/// A member that is down must not hold up the list.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("unclaimed-hosts", AccessKind::JoinTokens).with(routes![list, claim])
}

/// List the machines that wait to be claimed.
#[utoipa::path(get, path = "/api/v1/unclaimed-hosts",
    responses((status = 200, description = "The machines", body = UnclaimedHosts)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let (read, now) = (ctx.read().await?, ctx.api.clock.timestamp());
    let state = &read.state;
    let cluster = state.cluster().ok_or_else(|| find::missing("cluster", "of this member"))?.id;
    let ca_fingerprint = ctx.api.authority.current().fingerprint();
    let contact = ClusterContact { cluster, ca_fingerprint, members: token::addresses(state) };
    let mut machines = waiting(&ctx.api, state).await;
    // A member does not know that a machine has got in through another.
    for key in state.hosts().filter_map(|host| host.status.key) {
        machines.remove(&ClaimCode::of_key(key));
    }
    let mut machines = Vec::from_iter(machines.into_values());
    machines.sort_by_key(|machine| machine.waiting_for);
    let view = |machine: WaitingMachine| UnclaimedHost {
        code_prefix: machine.code.prefix(),
        facts: machine.facts,
        address: machine.address.to_string(),
        since: Timestamp(now.0.saturating_sub(machine.waiting_for.0)).into(),
        obstacle: machine.obstacle,
    };
    let items = machines.into_iter().map(view).collect();
    Ok(ApiResponse::ok(&UnclaimedHosts { items, contact: contact.to_string() }).read_from(&read))
}

/// Claim a machine as a new host, or as the replacement of a host.
///
/// The claim is a join token without a secret; deleting that withdraws it. The machine joins with its next
/// request. A replacement also needs the permission `write hosts`.
#[utoipa::path(post, path = "/api/v1/unclaimed-hosts/claim",
    request_body(content = ClaimHost, example = json!({"machine": {"code": "7c1e-09b4-d2a8-53f0"}, "name": "shop-12-a"})),
    responses((status = 201, description = "The claim", body = TokenView)))]
async fn claim(ctx: RequestContext, Json(request): Json<ClaimHost>) -> ApiResult {
    check_bounds("", &request)?;
    let ClaimHost { machine, name, replaces, site, host_labels, projects, offline, ttl_ms } =
        request;
    if host_labels.value(SITE_LABEL).is_some() {
        return Err(ApiError::invalid(
            "/host_labels",
            "must not contain `site`; set the field `site`",
        ));
    }
    let state = ctx.read_latest().await?.state;
    let name = match (name, replaces) {
        (Some(name), None) => name,
        (None, Some(id)) => {
            ctx.caller.require(&state, Verb::Write, AccessKind::Hosts, None)?;
            find::host(&state, &id.to_string())?.meta.name.clone()
        }
        _ => return Err(ApiError::invalid("/name", "give either `name` or `replaces`")),
    };
    require_confirmed(&ctx, "claim a host").await?;
    if let ClaimedMachine::Code(code) = machine
        && !offline
        && ctx.previous_outcome(&state)?.is_none()
        && !waiting(&ctx.api, &state).await.contains_key(&code)
    {
        return Err(ApiError::invalid(
            "/machine",
            format!("no machine waits with the code {code}"),
        )
        .hint("compare the code with its screen; for a machine that is off, add --offline"));
    }
    let (id, expires_at) = (TokenId::from_uuid(ctx.new_id()), limited_expiry(&ctx, ttl_ms));
    let spec = TokenSpec {
        host: replaces,
        site,
        host_labels,
        projects,
        claim: Some(HostClaim { machine, name }),
        ..TokenSpec::new(JoinRole::Host, random::secret().digest(), expires_at, 1)
    };
    let change = ctx.change(Command::create(Manifest::unnamed(id, spec))).await?;
    let Outcome::Stored(ResourceId::Token(id)) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let withdrawn = || ApiError::new(ProblemCode::Conflict, "the claim was withdrawn already");
    let view =
        TokenSpec::view(&ctx.api, &change.state, change.state.token(id).ok_or_else(withdrawn)?);
    Ok(ApiResponse::json(StatusCode::CREATED, &view).after(&change.state))
}

/// Collects the waiting machines of all members, because a machine asks only the first that answers.
async fn waiting(api: &Api, state: &State) -> BTreeMap<ClaimCode, WaitingMachine> {
    let ask = async |member| {
        let (class, request) = (TrafficClass::Command, CallRequest::WaitingMachines);
        match api.peers.call_within(Peer::Member(member), class, &request, MEMBER_TIMEOUT).await {
            Ok((CallResponse::WaitingMachines(machines), _)) => machines,
            _ => Vec::new(),
        }
    };
    let others =
        join_all(Vec::from_iter(state.members().map(|member| member.meta.id)).into_iter().map(ask))
            .await;
    others.into_iter().flatten().chain(api.waiting.list()).map(|it| (it.code, it)).collect()
}
