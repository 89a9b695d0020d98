//! `/users`: people and service accounts, with their passwords and second factors.

use axum::http::StatusCode;
use novacron_api::ProblemCode;
use novacron_api::identity::login::{ConfirmTotp, SetPassword, TotpEnrolment};
use novacron_api::resource::ResourceManifest;
use novacron_api::user::{
    CreateUser, UserCreated, UserKind as KindInput, UserRole, UserSpec as UserInput, UserView,
};
use novacron_controlplane_core::command::{FirstCredential, LoginCommand, Manifest};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::access::Credential;
use novacron_controlplane_core::resources::user::{Role, User, UserKind, UserSpec};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::UserId;
use novacron_protocol::identity::access::{AccessKind, Verb};
use serde::Deserialize;
use utoipa::ToSchema;

use super::issuer::{require_confirmed, require_permanent};
use super::login::is_password_of;
use super::owner::{find_owner, require_unscoped};
use crate::api::auth::bearer::BearerToken;
use crate::api::auth::password;
use crate::api::context::Api;
use crate::api::crud::handlers::{self, check_unchanged, secret_already_returned};
use crate::api::crud::{self, ApiKind, Updatable};
use crate::api::find;
use crate::api::http::extract::{OptionalJson, check_bounds};
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::v1::view;
use crate::cluster::Consistency;

pub(crate) fn group() -> RouteGroup {
    crud::group::<UserSpec>()
        .with([crud::list::<UserSpec>(), crud::get::<UserSpec>()])
        .with(routes![create])
        .with([
            crud::update::<UserSpec>().handled_by(update),
            crud::delete::<UserSpec>().handled_by(delete),
        ])
        .with(routes![set_password, begin_totp, confirm_totp, disable_totp].map(Route::any_user))
}

impl ApiKind for UserSpec {
    const PLURAL: &'static str = "users";
    const ACCESS: AccessKind = AccessKind::Users;
    type View = UserView;

    fn view(_: &Api, _: &State, user: &User) -> UserView {
        UserView {
            meta: view::meta(&user.meta),
            spec: user.spec.to_input(),
            has_password: user.status.password.is_some(),
            has_totp: user.status.confirmed_totp().is_some(),
        }
    }
}

impl Updatable for UserSpec {
    type Input = UserInput;

    fn to_input(&self) -> UserInput {
        let role = self.role.map(|role| match role {
            Role::Viewer => UserRole::Viewer,
            Role::Operator => UserRole::Operator,
            Role::Admin => UserRole::Admin,
        });
        let kind = match self.kind {
            UserKind::Local => KindInput::Local,
            UserKind::Service => KindInput::Service,
            UserKind::Oidc { .. } => KindInput::Oidc,
            UserKind::Ldap { .. } => KindInput::Ldap,
        };
        let groups = self.groups.iter().filter_map(|group| group.parse().ok()).collect();
        UserInput { role, kind, groups, disabled: self.disabled }
    }

    fn update(&mut self, input: UserInput) -> Result<(), ApiError> {
        check_unchanged("/spec/kind", &self.to_input().kind, &input.kind)?;
        check_bounds("/spec", &input)?;
        self.role = input.role.map(|role| match role {
            UserRole::Viewer => Role::Viewer,
            UserRole::Operator => Role::Operator,
            UserRole::Admin => Role::Admin,
        });
        self.groups = input.groups.iter().map(ToString::to_string).collect();
        self.disabled = input.disabled;
        Ok(())
    }
}

/// Create a user or service account.
///
/// Unless the request has a password, the response contains the user's first API token. It expires
/// with the API token that makes this request, if any.
#[utoipa::path(post, path = "/api/v1/users",
    request_body(content = CreateUser,
        example = json!({ "name": "example", "spec": { "role": "viewer" } })),
    params(("dry_run" = Option<bool>, Query,
        description = "Validate the request without applying it")),
    responses((status = 201, description = "The new user", body = UserCreated),
        (status = 200, description = "The user (dry run)", body = UserView)))]
async fn create(mut ctx: RequestContext, Json(body): Json<CreateUser>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    require_unscoped(&ctx)?;
    let (id, spec) = (UserId::from_uuid(ctx.new_id()), new_spec(&body)?);
    let state = ctx.read_latest().await?.state;
    ctx.caller.require_user_rights(&state, id, &spec)?;
    if !dry_run {
        require_confirmed(&ctx, "create a user").await?;
    }
    let (credential, token) = if let Some(text) = body.password {
        require_permanent(&ctx, "create a user with a password")?;
        let ticket = ctx.api.limits.hash_ticket(ctx.caller.user);
        (FirstCredential::Password(password::hash(&ctx.api.keyring, ticket, id, text).await?), None)
    } else {
        let token = BearerToken::generate(id.as_uuid());
        (FirstCredential::ApiToken(token.secret.digest()), Some(token.to_string()))
    };
    let user = Box::new(Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) });
    let expires_at = ctx.caller.principal.token_expires_at;
    let change =
        ctx.submit(LoginCommand::CreateUser { user, credential, expires_at }, dry_run).await?;
    let Outcome::Stored(ResourceId::User(stored)) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    if token.is_some() && stored != id {
        return Err(secret_already_returned("user"));
    }
    let stored = change.state.store::<UserSpec>().require(stored)?;
    let user = UserSpec::view(&ctx.api, &change.state, stored);
    if dry_run {
        return Ok(ApiResponse::ok(&user));
    }
    let response = ApiResponse::json(StatusCode::CREATED, &UserCreated { user, token });
    Ok(response.etag(stored.meta.generation).after(&change.state))
}

fn new_spec(body: &CreateUser) -> Result<UserSpec, ApiError> {
    let kind = match body.spec.kind {
        KindInput::Local => UserKind::Local,
        KindInput::Service if body.password.is_none() => UserKind::Service,
        KindInput::Service => {
            return Err(ApiError::invalid("/password", "a service account cannot have a password"));
        }
        KindInput::Oidc | KindInput::Ldap => {
            return Err(ApiError::invalid(
                "/spec/kind",
                "an OIDC or LDAP user is created by logging in",
            ));
        }
    };
    let mut spec = UserSpec { kind, ..UserSpec::local(None) };
    spec.update(body.spec.clone())?;
    Ok(spec)
}

async fn update(mut ctx: RequestContext, body: Json<ResourceManifest<UserInput>>) -> ApiResult {
    // `read_latest` would refuse the `dry_run` parameter, which the generic handler takes.
    let state = ctx.api.cluster.read(Consistency::Linearizable).await?.state;
    let user = find_managed(&mut ctx, &state)?;
    let mut new = user.spec.clone();
    new.update(body.0.spec.clone())?;
    ctx.caller.require_user_rights(&state, user.meta.id, &new)?;
    handlers::update::<UserSpec>(ctx, body).await
}

async fn delete(mut ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    find_managed(&mut ctx, &state)?;
    handlers::delete::<UserSpec>(ctx).await
}

/// Returns the user in the request's path, if the caller holds all their rights. Replaces the
/// request's target by the user's id, because the name may later refer to another user.
fn find_managed<'a>(ctx: &mut RequestContext, state: &'a State) -> Result<&'a User, ApiError> {
    let user = find::object::<UserSpec>(state, ctx.project(), &ctx.target)?;
    ctx.caller.require_user_rights(state, user.meta.id, &user.spec)?;
    ctx.target = user.meta.id.to_string();
    Ok(user)
}

/// Returns the user in the request's path, if the caller may change their password and TOTP.
fn find_password_owner<'a>(ctx: &RequestContext, state: &'a State) -> Result<&'a User, ApiError> {
    let user = find_owner(ctx, state, Some(&ctx.target), Verb::Write)?;
    require_permanent(ctx, "change a password or TOTP")?;
    Ok(user)
}

/// Set a user's password.
///
/// Ends all of the user's logins except the one that makes this request. API tokens stay valid.
/// Setting another user's password needs the permission `write users`.
#[utoipa::path(put, path = "/api/v1/users/{user}/password",
    request_body(content = SetPassword, example = json!({ "password": "a long passphrase" })),
    responses((status = 204, description = "The password was set")))]
async fn set_password(ctx: RequestContext, Json(body): Json<SetPassword>) -> ApiResult {
    let (api, state) = (&ctx.api, ctx.read_latest().await?.state);
    let user = find_password_owner(&ctx, &state)?;
    // In a retry, `current_password` is no longer current.
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    if user.meta.id == ctx.caller.user && user.status.password.is_some() {
        let ticket = api.limits.admit_credential_change(user.meta.id)?;
        let current = body.current_password.unwrap_or_default();
        if !password::verify(&api.keyring, ticket, Some(user), current).await? {
            let detail = "cannot change the password: the current password is missing or wrong";
            return Err(ApiError::new(ProblemCode::Forbidden, detail));
        }
    } else {
        require_confirmed(&ctx, "set a password").await?;
    }
    let (user, revision) = (user.meta.id, user.status.revision);
    let ticket = api.limits.hash_ticket(ctx.caller.user);
    let hash = password::hash(&api.keyring, ticket, user, body.password).await?;
    let keep = match ctx.caller.principal.credential {
        Credential::Login(login) => Some(login),
        Credential::ApiToken(_) | Credential::Peer(_) | Credential::Delegated(_) => None,
    };
    let change = ctx.change(LoginCommand::SetPassword { user, revision, hash, keep }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Generate a TOTP seed for a user.
///
/// Logins need a code only after the seed is confirmed. Until then, each request replaces the seed.
#[utoipa::path(post, path = "/api/v1/users/{user}/totp",
    responses((status = 200, description = "The new seed", body = TotpEnrolment)))]
async fn begin_totp(mut ctx: RequestContext) -> ApiResult {
    // A retry returns a new seed, so it must store that seed too.
    ctx.caller.request = None;
    let state = ctx.read_latest().await?.state;
    let user = find_password_owner(&ctx, &state)?;
    require_confirmed(&ctx, "enable TOTP").await?;
    let cluster = state.cluster().map_or("", |cluster| cluster.name.as_str());
    let (user, account) = (user.meta.id, format!("{}@{cluster}", user.meta.name));
    let (seed, enrolment) = password::generate_totp(&ctx.api.keyring, user, account).await?;
    let change = ctx.change(LoginCommand::BeginTotp { user, seed }).await?;
    Ok(ApiResponse::ok(&enrolment).after(&change.state))
}

/// Enable TOTP by confirming the new seed with a code.
#[utoipa::path(put, path = "/api/v1/users/{user}/totp",
    request_body(content = ConfirmTotp, example = json!({ "code": "123456" })),
    responses((status = 204, description = "Password logins now need a code")))]
async fn confirm_totp(ctx: RequestContext, Json(body): Json<ConfirmTotp>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let user = find_password_owner(&ctx, &state)?;
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    // Codes of a confirmed seed are never checked here, because this route does not limit guesses.
    if user.status.totp.is_none() || user.status.confirmed_totp().is_some() {
        let detail = format!("{user} has no TOTP enrolment to confirm");
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    }
    let now = ctx.api.clock.timestamp();
    let Some(step) = password::totp_step(&ctx.api.keyring, user, &body.code, now).await? else {
        let error = ApiError::new(ProblemCode::Conflict, "the code does not match the TOTP seed");
        return Err(error.hint("check the clock of the device that generates the codes"));
    };
    let (user, revision) = (user.meta.id, user.status.revision);
    let change = ctx.change(LoginCommand::ConfirmTotp { user, revision, step }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Proof of identity. Users who disable their own TOTP must send one of the fields.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct DisableTotp {
    #[schema(max_length = 256)]
    password: Option<String>,
    /// A current code that has not been used. Ignored if `password` is present.
    #[schema(pattern = "^[0-9]{6}$")]
    code: Option<String>,
}

/// Disable TOTP and remove the user's seed.
///
/// Disabling your own TOTP needs your password or an unused code. Disabling another user's needs
/// the permission `write users`.
#[utoipa::path(post, path = "/api/v1/users/{user}/totp/disable", request_body = Option<DisableTotp>,
    responses((status = 204, description = "Password logins need no code")))]
async fn disable_totp(
    ctx: RequestContext,
    OptionalJson(body): OptionalJson<DisableTotp>,
) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let user = find_password_owner(&ctx, &state)?;
    if user.meta.id != ctx.caller.user {
        require_confirmed(&ctx, "disable TOTP").await?;
    } else if !may_disable_own_totp(&ctx.api, user, body).await? {
        let detail = "cannot disable TOTP: the password or code is missing, wrong or already used";
        return Err(ApiError::new(ProblemCode::Forbidden, detail));
    }
    let (user, revision) = (user.meta.id, user.status.revision);
    let change = ctx.change(LoginCommand::RemoveTotp { user, revision }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Checks the password or code, so that a stolen token is not enough to remove the second factor.
async fn may_disable_own_totp(api: &Api, user: &User, body: DisableTotp) -> Result<bool, ApiError> {
    let Some(factor) = user.status.confirmed_totp() else { return Ok(true) };
    let ticket = api.limits.admit_credential_change(user.meta.id)?;
    if let Some(text) = body.password {
        return is_password_of(api, ticket, user, text).await;
    }
    let Some(code) = body.code else { return Ok(false) };
    let step = password::totp_step(&api.keyring, user, &code, api.clock.timestamp()).await?;
    Ok(step > factor.last_step)
}
