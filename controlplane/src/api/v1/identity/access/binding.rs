//! Handlers for `/bindings`, which give roles to users and groups.

use axum::http::StatusCode;
use novacron_api::identity::access::{BindingInput, BindingSubject, BindingView};
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::access::{Binding, BindingSpec, Subject};
use novacron_controlplane_core::resources::user::UserSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Outcome, State};
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::{AccessKind, Verb};

use crate::api::context::Api;
use crate::api::crud::handlers::{check_unchanged, respond_with_target};
use crate::api::crud::{self, ApiKind};
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;
use crate::api::{diff, find};

pub(crate) fn group() -> RouteGroup {
    let example = BindingInput {
        subject: BindingSubject::Group { name: "oidc:support".to_owned() },
        role: "viewer".parse().expect("built-in roles have valid names"),
        cluster_wide: false,
        site: None,
    };
    crud::group::<BindingSpec>().with([
        crud::list::<BindingSpec>(),
        crud::get::<BindingSpec>(),
        crud::create_with::<BindingSpec, _, _>(create, &example),
        crud::update_with::<BindingSpec, BindingInput, _>(update),
        crud::delete::<BindingSpec>().handled_by(delete),
    ])
}

impl ApiKind for BindingSpec {
    const PLURAL: &'static str = "bindings";
    const ACCESS: AccessKind = AccessKind::Bindings;
    type View = BindingView;

    fn view(_: &Api, state: &State, binding: &Binding) -> BindingView {
        let Self { subject, role, cluster_wide, site } = binding.spec.clone();
        let subject = match subject {
            Subject::Group(name) => BindingSubject::Group { name },
            Subject::User(id) => BindingSubject::User {
                name: match state.user(id) {
                    Some(user) => user.meta.name.clone(),
                    None => id.to_string().parse().expect("a UUID is a valid name"),
                },
            },
        };
        let spec = BindingInput { subject, role, cluster_wide, site };
        BindingView { meta: view::meta(&binding.meta), spec }
    }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<BindingInput>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let state = ctx.read_latest().await?.state;
    let spec = resolve(&ctx, &state, body.spec)?;
    authorize(&ctx, &state, Verb::Write, &spec)?;
    let (id, project) = (ObjectId::from_uuid(ctx.new_id()), ctx.project().clone());
    let manifest = Manifest { id, project, name: body.name, labels: body.labels, spec };
    let change = ctx.submit(Command::create(manifest), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    let Outcome::Stored(ResourceId::Binding(id)) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let binding = change.state.store::<BindingSpec>().require(id)?;
    let view = BindingSpec::view(&ctx.api, &change.state, binding);
    if dry_run {
        return Ok(ApiResponse::ok(&view));
    }
    let response = ApiResponse::json(StatusCode::CREATED, &view);
    Ok(response.etag(binding.meta.generation).after(&change.state))
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<BindingInput>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let current = ctx.find::<BindingSpec>(&read.state)?;
    authorize(&ctx, &read.state, Verb::Write, &current.spec)?;
    check_unchanged("/name", &current.meta.name, &body.name)?;
    check_unchanged("/spec", &current.spec, &resolve(&ctx, &read.state, body.spec)?)
        .map_err(|error| error.hint("create another binding, then delete this one"))?;
    let changes = diff::between("labels", &current.meta.labels, &body.labels);
    let manifest = Manifest { labels: body.labels, ..Manifest::from(current) };
    let change = ctx.submit(Command::update(manifest, ctx.expected), dry_run).await?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<BindingSpec>(&ctx, &change.state),
    }
}

async fn delete(ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    let binding = ctx.find::<BindingSpec>(&state)?;
    authorize(&ctx, &state, Verb::Delete, &binding.spec)?;
    let change = ctx.change(Command::delete::<BindingSpec>(binding.meta.id, ctx.expected)).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Checks that the caller may change bindings where `spec` applies, and holds all that it grants.
fn authorize(
    ctx: &RequestContext,
    state: &State,
    verb: Verb,
    spec: &BindingSpec,
) -> Result<(), ApiError> {
    let project = (!spec.is_of_cluster()).then_some(ctx.project());
    ctx.caller.require(state, verb, AccessKind::Bindings, project)?;
    let Some(granted) = state.granted_by_binding(spec, ctx.project()) else {
        return Err(ApiError::invalid("/spec/role", format!("there is no role {}", spec.role)));
    };
    ctx.caller.require_grantable(state, granted, project)
}

/// Validates `input` and replaces a user's name with their id.
fn resolve(
    ctx: &RequestContext,
    state: &State,
    input: BindingInput,
) -> Result<BindingSpec, ApiError> {
    check_bounds("/spec/subject", &input.subject)?;
    let invalid = |message: String| ApiError::invalid("/spec/subject/name", message);
    let subject = match input.subject {
        BindingSubject::User { name } => {
            let user = find::object::<UserSpec>(state, ctx.project(), name.as_str());
            Subject::User(user.map_err(|_| invalid(format!("there is no user {name}")))?.meta.id)
        }
        BindingSubject::Group { name } => Subject::Group(name),
    };
    Ok(BindingSpec {
        subject,
        role: input.role,
        cluster_wide: input.cluster_wide,
        site: input.site,
    })
}
