//! Handlers for `/roles`. The built-in roles are listed with the custom ones but are not stored.

use novacron_api::ProblemCode;
use novacron_api::identity::access::{RoleInput, RoleView};
use novacron_api::resource::ResourceManifest;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::access::{
    BuiltInRole, CustomRole, Permissions, RoleSpec,
};
use novacron_controlplane_core::store::{Metadata, Object, default_project};
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::{Labels, LogIndex, ObjectId};
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::handlers::{self, ListQuery};
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    crud::group::<RoleSpec>().with([
        crud::list::<RoleSpec>().handled_by(list),
        crud::get::<RoleSpec>().handled_by(get),
        crud::create::<RoleSpec>(),
        crud::update::<RoleSpec>().handled_by(update),
        crud::delete::<RoleSpec>().handled_by(delete),
    ])
}

impl ApiKind for RoleSpec {
    const PLURAL: &'static str = "roles";
    const ACCESS: AccessKind = AccessKind::Roles;
    type View = RoleView;

    fn view(_: &Api, _: &State, role: &CustomRole) -> RoleView {
        let built_in = BuiltInRole::named(role.meta.name.as_str()).is_some();
        RoleView { meta: view::meta(&role.meta), spec: role.spec.to_input(), built_in }
    }
}

impl Updatable for RoleSpec {
    type Input = RoleInput;

    fn to_input(&self) -> RoleInput {
        RoleInput { rules: self.rules.clone() }
    }

    fn update(&mut self, input: RoleInput) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }

    /// A role may be bound anywhere, so its author needs its permissions cluster-wide.
    fn authorize(ctx: &RequestContext, old: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        let old = old.map_or(Permissions::NONE, |old| Permissions::of(&old.rules));
        ctx.caller.require_grantable(
            &ctx.api.cluster.state(),
            old | Permissions::of(&new.rules),
            None,
        )
    }
}

impl Creatable for RoleSpec {
    fn example() -> RoleInput {
        let (verbs, kinds) = (vec![Verb::Read, Verb::Connect], vec![AccessKind::Vms]);
        RoleInput { rules: vec![PermissionRule { verbs, kinds }] }
    }

    fn create(id: Uuid, input: RoleInput) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(input)?, token: None })
    }
}

fn validate(input: RoleInput) -> Result<RoleSpec, ApiError> {
    check_bounds("/spec", &input).map(|()| RoleSpec { rules: input.rules })
}

async fn list(mut ctx: RequestContext) -> ApiResult {
    let query = ListQuery::<ObjectId>::take(&mut ctx.params, RoleSpec::PLURAL)?;
    let read = ctx.read().await?;
    let (built_in, after) = (built_in_roles(&read.state), query.page.after);
    let first = built_in.iter().filter(|role| after.is_none_or(|after| role.meta.id > after));
    Ok(query.respond(&ctx, &read, first.chain(read.state.store::<RoleSpec>().after(after))))
}

async fn get(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let response = match find_built_in(&read.state, &ctx.target) {
        Some(role) => ApiResponse::ok(&RoleSpec::view(&ctx.api, &read.state, &role))
            .etag(role.meta.generation),
        None => handlers::respond_with_target::<RoleSpec>(&ctx, &read.state)?,
    };
    Ok(response.read_from(&read))
}

async fn update(ctx: RequestContext, body: Json<ResourceManifest<RoleInput>>) -> ApiResult {
    check_custom(&ctx, "update")?;
    handlers::update::<RoleSpec>(ctx, body).await
}

async fn delete(ctx: RequestContext) -> ApiResult {
    check_custom(&ctx, "delete")?;
    handlers::delete::<RoleSpec>(ctx).await
}

fn check_custom(ctx: &RequestContext, action: &str) -> Result<(), ApiError> {
    let Some(role) = find_built_in(&ctx.api.cluster.state(), &ctx.target) else { return Ok(()) };
    Err(ApiError::new(ProblemCode::Conflict, format!("cannot {action} {role}: it is built in")))
}

fn find_built_in(state: &State, text: &str) -> Option<Object<RoleSpec>> {
    let id = text.parse::<ObjectId>().ok();
    built_in_roles(state)
        .into_iter()
        .find(|role| role.meta.name.as_str() == text || Some(role.meta.id) == id)
}

/// Presents the built-in roles as objects. Their fixed ids sort before all generated ids, which
/// start with a timestamp.
fn built_in_roles(state: &State) -> [Object<RoleSpec>; 4] {
    BuiltInRole::ALL.map(|role| Object {
        meta: Metadata {
            id: ObjectId::from_uuid(Uuid::from_u128((role as u128 + 1) << 96)),
            project: default_project(),
            name: role.name().parse().expect("built-in roles have valid names"),
            labels: Labels::default(),
            generation: LogIndex(1),
            created_at: state.cluster().map(|cluster| cluster.created_at).unwrap_or_default(),
            owner: None,
        },
        spec: RoleSpec { rules: role.permissions().to_rules() },
        status: (),
    })
}
