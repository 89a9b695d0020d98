//! Handlers for `/peers` and `/peer-tokens`.

use std::time::Duration;

use axum::http::StatusCode;
use novacron_api::ProblemCode;
use novacron_api::federation::peer::{AddPeer, CreatePeerToken, PeerTokenView, PeerView};
use novacron_api::resource::ResourceManifest;
use novacron_controlplane_core::command::{Command, Manifest, PeerCommand};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::federation::peer::{
    PeerCluster, PeerClusterSpec, PeerTokenSpec,
};
use novacron_controlplane_core::store::{Object, default_project};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::federation::peer::{PeerContact, PeerGrant};
use novacron_protocol::federation::token::PeerToken;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::version::Version;
use novacron_protocol::wire::join::{JoinRejection, JoinResponse};
use novacron_protocol::{ClusterId, Millis, TokenId};
use novacron_transport::join::request_peering;
use novacron_transport::pki::trust::check_contact;
use serde_json::json;

use crate::api::context::Api;
use crate::api::crud::handlers::secret_already_returned;
use crate::api::crud::{self, ApiKind, Updatable};
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::FINALIZE_HINT;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::identity::issuer::{limited_expiry, require_confirmed};
use crate::api::v1::view;
use crate::random;

/// `POST /peers` waits this many times for the link to come up, so that its response shows it.
const LINK_CHECKS_MAX: usize = 20;
const LINK_CHECK_PAUSE: Duration = Duration::from_millis(150);

pub(super) fn group() -> RouteGroup {
    let PeerGrant { projects, role, accept_migrations } = example_grant();
    let token = "novacron-peer1.AZChsgAAcACAAAAAAAAAAQ".to_owned();
    let example = AddPeer { token, projects, role, accept_migrations };
    let mut remove = crud::delete::<PeerClusterSpec>().handled_by(remove);
    remove.operation["parameters"] = json!([{
        "name": "force", "in": "query", "required": false, "schema": { "type": "boolean" },
        "description": "Remove the peer even if there is unfinished work with it",
    }]);
    crud::group::<PeerClusterSpec>().with([
        crud::list::<PeerClusterSpec>(),
        crud::get::<PeerClusterSpec>(),
        crud::create_with::<PeerClusterSpec, _, _>(add, &example),
        crud::update::<PeerClusterSpec>(),
        remove,
    ])
}

pub(super) fn token_group() -> RouteGroup {
    let PeerGrant { projects, role, accept_migrations } = example_grant();
    let example = CreatePeerToken { projects, role, accept_migrations, ttl_ms: Millis(3_600_000) };
    crud::group::<PeerTokenSpec>().with([
        crud::list::<PeerTokenSpec>(),
        crud::get::<PeerTokenSpec>(),
        crud::create_with::<PeerTokenSpec, _, _>(create_token, &example),
        crud::delete::<PeerTokenSpec>(),
    ])
}

fn example_grant() -> PeerGrant {
    let role = "operator".parse().expect("the name is valid");
    PeerGrant { projects: [default_project()].into(), role, accept_migrations: false }
}

impl ApiKind for PeerClusterSpec {
    const PLURAL: &'static str = "peers";
    const ACCESS: AccessKind = AccessKind::Peers;
    type View = PeerView;

    fn view(api: &Api, _: &State, peer: &PeerCluster) -> PeerView {
        let link = api.federation.links.status(peer.meta.id);
        PeerView {
            meta: view::meta(&peer.meta),
            spec: peer.spec.to_input(),
            addresses: peer.status.addresses.iter().map(ToString::to_string).collect(),
            reachable: link.reachable,
            rtt_ms: link.rtt.map(|rtt| (rtt.as_secs_f64() * 1e4).round() / 10.0),
            last_seen: link.last_seen.map(Into::into),
            error: link.error,
        }
    }
}

impl Updatable for PeerClusterSpec {
    type Input = PeerGrant;

    fn to_input(&self) -> PeerGrant {
        self.clone().into()
    }

    fn update(&mut self, input: PeerGrant) -> Result<(), ApiError> {
        *self = input.into();
        Ok(())
    }

    /// Nobody can give a peer more than they have themselves.
    fn authorize(ctx: &RequestContext, _: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        let state = ctx.api.cluster.state();
        if new.accept_migrations {
            for kind in [AccessKind::Hosts, AccessKind::HostDevices] {
                ctx.caller.require(&state, Verb::Write, kind, None)?;
            }
        }
        new.projects.iter().try_for_each(|project| {
            // A role that this member does not know yet could be anything.
            let granted = state.granted_by(&new.role, Some(project));
            let granted = granted.ok_or_else(|| {
                ApiError::invalid("/spec/role", format!("there is no role {}", new.role))
            })?;
            ctx.caller.require_grantable(&state, granted, Some(project))
        })
    }
}

impl ApiKind for PeerTokenSpec {
    const PLURAL: &'static str = "peer-tokens";
    const ACCESS: AccessKind = AccessKind::Peers;
    type View = PeerTokenView;

    fn view(_: &Api, _: &State, token: &Object<Self>) -> PeerTokenView {
        PeerTokenView {
            meta: view::meta(&token.meta),
            grant: token.spec.grant.to_input(),
            expires_at: token.spec.expires_at.into(),
        }
    }
}

async fn create_token(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<CreatePeerToken>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    check_bounds("/spec", &body.spec)?;
    let CreatePeerToken { projects, role, accept_migrations, ttl_ms } = body.spec;
    let cluster = own_cluster(&ctx.read_latest().await?.state)?;
    let grant = PeerClusterSpec { projects, role, accept_migrations };
    PeerClusterSpec::authorize(&ctx, None, &grant)?;
    if !dry_run {
        require_confirmed(&ctx, "create a peer token").await?;
    }
    let (id, secret) = (TokenId::from_uuid(ctx.new_id()), random::secret());
    let expires_at = limited_expiry(&ctx, ttl_ms);
    let spec = PeerTokenSpec { grant, secret: secret.digest(), expires_at };
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    let change = ctx.submit(Command::create(manifest), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    if change.outcome != Outcome::Stored(ResourceId::PeerToken(id)) {
        return Err(secret_already_returned("peer token"));
    }
    let stored = change.state.store::<PeerTokenSpec>().require(id)?;
    let mut view = json!(PeerTokenSpec::view(&ctx.api, &change.state, stored));
    if dry_run {
        return Ok(ApiResponse::ok(&view));
    }
    let ca_fingerprint = ctx.api.authority.current().fingerprint();
    let members = ctx.api.federation.links.own_contact().addresses;
    view["token"] = PeerToken { cluster, id, secret, ca_fingerprint, members }.to_string().into();
    let response = ApiResponse::json(StatusCode::CREATED, &view);
    Ok(response.etag(stored.meta.generation).after(&change.state))
}

/// Redeems the token in the other cluster, then stores the peer here. After a failure between the
/// two steps, the same token works again for this cluster.
async fn add(mut ctx: RequestContext, Json(body): Json<ResourceManifest<AddPeer>>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let AddPeer { token, projects, role, accept_migrations } = body.spec;
    let token: PeerToken =
        token.parse().map_err(|error| ApiError::invalid("/spec/token", error))?;
    let mut state = ctx.read_latest().await?.state;
    let own = own_cluster(&state)?;
    let spec = PeerClusterSpec { projects, role, accept_migrations };
    PeerClusterSpec::authorize(&ctx, None, &spec)?;
    if !dry_run {
        require_confirmed(&ctx, "add a peer").await?;
    }
    let manifest =
        Manifest { labels: body.labels, ..Manifest::new(token.cluster, body.name, spec) };
    let links = &ctx.api.federation.links;
    if dry_run || ctx.previous_outcome(&state)?.is_none() {
        state.check_new_peer(&manifest).map_err(|it| ApiError::from(it).with_spec_at("/spec"))?;
        let contact = match dry_run {
            true => PeerContact { addresses: token.members.clone(), ..links.own_contact() },
            false => Box::pin(redeem(&token, own, links.own_contact())).await?,
        };
        let command = PeerCommand::Add { manifest: Box::new(manifest), contact };
        state = ctx.submit(command, dry_run).await.map_err(|it| it.with_spec_at("/spec"))?.state;
    }
    let peer = state.store::<PeerClusterSpec>().require(token.cluster)?;
    if dry_run {
        return Ok(ApiResponse::ok(&PeerClusterSpec::view(&ctx.api, &state, peer)));
    }
    for _ in 0..LINK_CHECKS_MAX {
        if links.status(token.cluster).reachable {
            break;
        }
        links.retry_now(token.cluster);
        tokio::time::sleep(LINK_CHECK_PAUSE).await;
    }
    let view = PeerClusterSpec::view(&ctx.api, &state, peer);
    Ok(ApiResponse::json(StatusCode::CREATED, &view).etag(peer.meta.generation).after(&state))
}

async fn redeem(
    token: &PeerToken,
    own: ClusterId,
    contact: PeerContact,
) -> Result<PeerContact, ApiError> {
    let failed = |detail: &dyn std::fmt::Display| {
        ApiError::new(ProblemCode::BadGateway, format!("cannot add the peer: {detail}"))
            .hint("check that the members of both clusters can reach each other's cluster port")
    };
    match request_peering(token, own, contact).await.map_err(|error| failed(&error))? {
        JoinResponse::Peer { contact, .. } => {
            check_contact(token.cluster, &contact).map_err(|error| failed(&error))?;
            Ok(contact)
        }
        JoinResponse::Rejected(rejection @ JoinRejection::Unavailable(_)) => {
            Err(failed(&rejection))
        }
        JoinResponse::Rejected(rejection) => {
            Err(ApiError::invalid("/spec/token", format!("the other cluster refused: {rejection}")))
        }
        JoinResponse::Host(_) | JoinResponse::Member(_) | JoinResponse::Claim(_) => {
            Err(failed(&"unexpected response"))
        }
    }
}

async fn remove(mut ctx: RequestContext) -> ApiResult {
    let (force, expected) = (ctx.params.flag("force")?, ctx.expected);
    let command = |peer| PeerCommand::Remove { peer, force, expected }.into();
    let change = ctx.change_target::<PeerClusterSpec>(command).await?;
    ctx.api.federation.links.sync_trust();
    Ok(ApiResponse::empty().after(&change.state))
}

/// Returns this cluster's id, if its version allows peering.
fn own_cluster(state: &State) -> Result<ClusterId, ApiError> {
    let (version, needed) = (state.version(), Version::FEDERATION);
    state.cluster().map(|own| own.id).filter(|_| version >= needed).ok_or_else(|| {
        let detail = format!("peering needs cluster version {needed}, but it is {version}");
        ApiError::new(ProblemCode::Conflict, detail).hint(FINALIZE_HINT)
    })
}
