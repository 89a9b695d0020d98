//! `/auth` and `/logins`: logging in and out, refreshing tokens, and revoking logins.

use std::sync::Arc;

use axum::Extension;
use axum::extract::State as Shared;
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use novacron_api::identity::login::{
    ConfirmLogin, LoginCode, LoginView, PasswordLogin, RedeemCode, RefreshRequest, TokenPair,
    WhoAmI,
};
use novacron_api::{Page, ProblemCode};
use novacron_controlplane_core::command::{LoginCommand, LoginProof, NewLogin};
use novacron_controlplane_core::resources::identity::access::Credential;
use novacron_controlplane_core::resources::identity::login::{ACCESS_TOKEN_TTL, Login, LoginSpec};
use novacron_controlplane_core::resources::user::{User, UserKind, UserSpec};
use novacron_controlplane_core::store::DEFAULT_PROJECT;
use novacron_controlplane_core::{Actor, Command, Envelope, RejectionCode, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::{Digest, Name, ObjectId, UserId};

use super::owner::{OwnerQuery, may_revoke, require_unscoped};
use crate::api::auth::authenticate::{client_address, idempotency_key, invalid_token};
use crate::api::auth::bearer::RefreshToken;
use crate::api::auth::cookies::{
    REFRESH_COOKIE, check_origin, cookie_value, cookies, expired_cookies,
};
use crate::api::auth::counts::LoginMethod;
use crate::api::auth::hash_queue::HashTicket;
use crate::api::auth::jwt::AccessTokenSigner;
use crate::api::auth::password;
use crate::api::context::{Api, SharedApi};
use crate::api::crud::ApiKind as _;
use crate::api::find;
use crate::api::http::extract::OptionalJson;
use crate::api::http::page::PageRequest;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, QueryParams};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::cluster::Consistency;
use crate::random;
use crate::secrets::SealPurpose;

pub(crate) fn auth_group() -> RouteGroup {
    RouteGroup::authenticated("auth")
        .with(routes![log_in, refresh, redeem_code].map(Route::public))
        .with(routes![confirm, log_out, whoami, create_code])
        .with(routes![rotate_key].map(|route| route.needs(Verb::Write, AccessKind::Keys)))
}

pub(crate) fn group() -> RouteGroup {
    RouteGroup::authenticated("logins").with(routes![list, revoke])
}

/// A user whose identity this member has verified.
#[derive(Debug)]
pub(crate) enum LoginSubject {
    Local { user: UserId, name: Name, revision: u64, totp_step: Option<u64> },
    Oidc { issuer: String, subject: String, name: Name, groups: Vec<String> },
    Ldap { subject: String, name: Name, groups: Vec<String>, revision: u64, totp_step: Option<u64> },
}

/// Commits a new login and returns its first tokens.
pub(crate) async fn start_login(
    api: &Api,
    who: LoginSubject,
    origin: &RequestOrigin,
) -> Result<TokenPair, ApiError> {
    let (signer, now) = (load_signer(api).await?, api.clock.timestamp());
    let new_id = UserId::from_uuid(random::uuid(now));
    let (user, name, proof) = match who {
        LoginSubject::Local { user, name, revision, totp_step } => {
            (user, name, LoginProof::Password { revision, totp_step })
        }
        LoginSubject::Oidc { issuer, subject, name, groups } => {
            let kind = UserKind::Oidc { issuer: issuer.clone(), subject: subject.clone() };
            let (user, unique) = api.cluster.state().external_user(&kind, new_id, &name);
            (user, unique, LoginProof::Oidc { issuer, subject, name, groups })
        }
        LoginSubject::Ldap { subject, name, groups, revision, totp_step } => {
            let kind = UserKind::Ldap { subject: subject.clone() };
            let (user, unique) = api.cluster.state().external_user(&kind, new_id, &name);
            (user, unique, LoginProof::Ldap { subject, name, groups, revision, totp_step })
        }
    };
    let token = RefreshToken::generate(ObjectId::from_uuid(random::uuid(now)));
    let new = NewLogin {
        id: token.login,
        user,
        proof,
        address: origin.address,
        refresh: token.digests(),
    };
    let command = LoginCommand::Start(Box::new(new));
    let state = commit(api, Actor::User { id: user, name }, origin, command).await?;
    // A concurrent first login of an external user may have created the user with another id.
    let user = state.store::<LoginSpec>().require(token.login)?.spec.user;
    token_pair(api, &signer, user, &token)
}

/// Loads the current signing key, and creates it if the cluster has none.
async fn load_signer(api: &Api) -> Result<AccessTokenSigner, ApiError> {
    let mut state = api.cluster.read(Consistency::Linearizable).await?.state;
    if state.access_token_keys().current.is_none() {
        let command = LoginCommand::CreateKey(api.keyring.generate_signing_key().await?);
        let envelope = Envelope::system(api.clock.timestamp(), command.into());
        let written = api.cluster.propose(envelope).await?;
        written.applied?;
        state = api.cluster.state_after(written.index).await?;
    }
    AccessTokenSigner::load(&state, &api.keyring).await
}

/// Proposes the start or refresh of a login, and returns the resulting state.
async fn commit(
    api: &Api,
    actor: Actor,
    origin: &RequestOrigin,
    command: LoginCommand,
) -> Result<Arc<State>, ApiError> {
    let mut envelope = Envelope::from_actor(api.clock.timestamp(), actor, command.into());
    envelope.origin = Some(origin.clone());
    let written = api.cluster.propose(envelope).await?;
    written.applied.map_err(|rejection| match rejection.code {
        RejectionCode::NotFound | RejectionCode::Conflict | RejectionCode::TokenUsedUp => {
            ApiError::new(ProblemCode::Unauthenticated, &rejection.message)
                .audit_reason(rejection.message)
        }
        _ => ApiError::from(rejection),
    })?;
    Ok(api.cluster.state_after(written.index).await?)
}

fn token_pair(
    api: &Api,
    signer: &AccessTokenSigner,
    user: UserId,
    token: &RefreshToken,
) -> Result<TokenPair, ApiError> {
    Ok(TokenPair {
        access_token: signer.sign(user, token.login, api.clock.timestamp())?,
        refresh_token: token.to_string(),
        expires_in_s: (ACCESS_TOKEN_TTL.0 / 1000) as u32,
        device: None,
    })
}

/// Sends the tokens in the body, or only as cookies, which scripts cannot read.
pub(super) fn respond(tokens: TokenPair, as_cookies: bool) -> Response {
    if !as_cookies {
        return ApiResponse::ok(&tokens).into_response();
    }
    let values = cookies(&tokens);
    let body = TokenPair { access_token: String::new(), refresh_token: String::new(), ..tokens };
    with_cookies(ApiResponse::ok(&body), values)
}

fn with_cookies(response: ApiResponse, values: [HeaderValue; 2]) -> Response {
    (AppendHeaders(values.map(|value| (header::SET_COOKIE, value))), response).into_response()
}

/// Log in with a password.
///
/// If the password is correct but a TOTP code is missing, the error code is `totp-required`.
#[utoipa::path(post, path = "/api/v1/auth/login", operation_id = "login",
    request_body(content = PasswordLogin,
        example = json!({ "user": "example", "password": "a long passphrase" })),
    responses((status = 200, description = "The tokens of the new login", body = TokenPair)))]
async fn log_in(
    Shared(api): Shared<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    Json(body): Json<PasswordLogin>,
    parts: Parts,
) -> Result<Response, ApiError> {
    check_login_request(&parts, &body)?;
    let name: Name = body.user.parse().map_err(|error| ApiError::invalid("/user", error))?;
    let device = known_device(
        &api,
        &body,
        api.cluster.state().store::<UserSpec>().by_name(DEFAULT_PROJECT, &name),
    );
    let ticket = api.limits.admit_login(client_address(&parts), &name, device)?;
    let state = api.cluster.read(Consistency::Linearizable).await?.state;
    let user = state.store::<UserSpec>().by_name(DEFAULT_PROJECT, &name);
    let matches = password::verify(&api.keyring, ticket, user, body.password).await?;
    let user = match user {
        // An unknown name is not recorded, because it may be a password in the wrong field.
        None => return Err(login_refused("unknown user".to_owned())),
        Some(user) if !matches => return Err(login_refused(format!("wrong password for {user}"))),
        Some(user) if user.spec.disabled => {
            return Err(login_refused(format!("{user} is disabled")));
        }
        Some(user) => user,
    };
    let totp_step = check_totp(&api, user, body.totp.as_deref()).await?;
    let device = Some(new_device(&api, user).await?);
    let (user, revision) = (user.meta.id, user.status.revision);
    let who = LoginSubject::Local { user, name, revision, totp_step };
    let tokens = start_login(&api, who, &origin).await?;
    api.logins.count_success(LoginMethod::Password);
    Ok(respond(TokenPair { device, ..tokens }, body.cookie))
}

/// Checks the parts of a password login that do not depend on the user.
pub(super) fn check_login_request(parts: &Parts, body: &PasswordLogin) -> Result<(), ApiError> {
    check_query(parts)?;
    if body.cookie { check_origin(parts) } else { Ok(()) }
}

/// Refuses all query parameters except `project`, which clients may add to every request.
fn check_query(parts: &Parts) -> Result<(), ApiError> {
    let mut params = QueryParams::of(&parts.uri)?;
    params.text("project")?;
    params.finish()
}

pub(super) fn login_refused(reason: String) -> ApiError {
    let detail = "cannot log in: wrong user name, password or TOTP code";
    ApiError::new(ProblemCode::Unauthenticated, detail).audit_reason(reason)
}

/// Returns the time step of `code`, or `None` if the user needs no code.
pub(super) async fn check_totp(
    api: &Api,
    user: &User,
    code: Option<&str>,
) -> Result<Option<u64>, ApiError> {
    if user.status.confirmed_totp().is_none() {
        return Ok(None);
    }
    let Some(code) = code else {
        let detail = format!("cannot log in: {user} needs a TOTP code");
        return Err(ApiError::new(ProblemCode::TotpRequired, detail));
    };
    let step = password::totp_step(&api.keyring, user, code, api.clock.timestamp()).await?;
    step.map(Some).ok_or_else(|| login_refused(format!("wrong TOTP code for {user}")))
}

/// The content of a `device` value, which proves an earlier login with the current credentials.
fn device_plaintext(user: &User) -> Vec<u8> {
    format!("device {} {}", user.meta.id, user.status.revision).into_bytes()
}

/// Creates the `device` value for a client that has logged in as `user`.
pub(super) async fn new_device(api: &Api, user: &User) -> Result<String, ApiError> {
    let device = api.keyring.seal(SealPurpose::Cookie, &device_plaintext(user)).await?;
    Ok(format!("{}.{}", device.key, URL_SAFE_NO_PAD.encode(&device.bytes)))
}

/// Returns a hash that identifies the request's `device` value, if that is valid for `user`.
pub(super) fn known_device(
    api: &Api,
    request: &PasswordLogin,
    user: Option<&User>,
) -> Option<Digest> {
    let (key, bytes) = request.device.as_deref()?.split_once('.')?;
    let sealed = Sealed { key: key.parse().ok()?, bytes: URL_SAFE_NO_PAD.decode(bytes).ok()? };
    let plaintext = api.keyring.open_cached(SealPurpose::Cookie, &sealed).ok()?;
    (plaintext == device_plaintext(user?)).then(|| Digest::of(&sealed.bytes))
}

/// Exchange a refresh token for new tokens.
///
/// Using a refresh token twice ends its login. To retry safely after a lost response, send the same
/// random `Idempotency-Key` with each attempt. A token from the cookie is answered with cookies.
#[utoipa::path(post, path = "/api/v1/auth/refresh", request_body = Option<RefreshRequest>,
    responses((status = 200, description = "The new tokens", body = TokenPair)))]
async fn refresh(
    Shared(api): Shared<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    OptionalJson(body): OptionalJson<RefreshRequest>,
    parts: Parts,
) -> Result<Response, ApiError> {
    check_query(&parts)?;
    let text =
        body.refresh_token.as_deref().or_else(|| cookie_value(&parts.headers, REFRESH_COOKIE));
    let token = text.and_then(RefreshToken::parse);
    let token = token.ok_or_else(|| invalid_token("the refresh token is missing or malformed"))?;
    let from_cookie = body.refresh_token.is_none();
    if from_cookie {
        check_origin(&parts)?;
    }
    let key = idempotency_key(&parts.headers)?;
    let attempt = key.map(|key| Digest::of(format!("{token} {key}").as_bytes()));
    let principal = api.authenticator.authenticate_refresh(&parts, &token).await?;
    let _permit = api.limits.admit(principal.user)?;
    let (login, presented) = (token.login, token.digests());
    let token = token.into_next();
    // Sign first, so that an unavailable key does not use up the client's refresh token.
    let signer = load_signer(&api).await?;
    let tokens = token_pair(&api, &signer, principal.user, &token)?;
    let command =
        LoginCommand::Refresh { login, presented, next: token.digests().single_use, attempt };
    commit(&api, Actor::User { id: principal.user, name: principal.name }, &origin, command)
        .await?;
    api.logins.count_success(LoginMethod::Refresh);
    Ok(respond(tokens, from_cookie))
}

/// Create a one-time code that logs a browser in.
///
/// The code is valid for ten minutes. Its login has the permissions of the caller's credential, and
/// ends with that credential or after twelve hours.
#[utoipa::path(post, path = "/api/v1/auth/codes",
    responses((status = 201, description = "The new code", body = LoginCode)))]
async fn create_code(ctx: RequestContext) -> ApiResult {
    let code = RefreshToken::generate(ObjectId::from_uuid(ctx.new_id()));
    let (login, parent) = (code.login, ctx.caller.principal.credential);
    let command = LoginCommand::CreateCode { login, parent, code: code.digests() };
    // A retry returns a new code, so it must store that code too.
    let change = ctx.change_with_key(command.into(), None).await?;
    let expires_at = change.state.store::<LoginSpec>().require(login)?.spec.expires_at.into();
    let body = LoginCode { code: code.to_string(), expires_at };
    Ok(ApiResponse::json(StatusCode::CREATED, &body).after(&change.state))
}

/// Log a browser in with a one-time code.
///
/// Needs an `Origin` header that names this server. The tokens are set as cookies.
#[utoipa::path(post, path = "/api/v1/auth/codes/redeem",
    request_body(content = RedeemCode, example = json!({ "code": "example" })),
    responses((status = 200, description = "The browser is logged in", body = TokenPair)))]
async fn redeem_code(
    Shared(api): Shared<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    Json(body): Json<RedeemCode>,
    parts: Parts,
) -> Result<Response, ApiError> {
    check_query(&parts)?;
    check_origin(&parts)?;
    let code = RefreshToken::parse(&body.code);
    let code = code.ok_or_else(|| invalid_token("the login code is malformed"))?;
    let principal = api.authenticator.authenticate_refresh(&parts, &code).await?;
    let _permit = api.limits.admit(principal.user)?;
    // The token shares no secret with the code, so a used code cannot end the login either.
    let token = RefreshToken::generate(code.login);
    let signer = load_signer(&api).await?;
    let tokens = token_pair(&api, &signer, principal.user, &token)?;
    let command = LoginCommand::RedeemCode {
        login: code.login,
        code: code.digests(),
        refresh: token.digests(),
        address: origin.address,
    };
    commit(&api, Actor::User { id: principal.user, name: principal.name }, &origin, command)
        .await?;
    api.logins.count_success(LoginMethod::Code);
    Ok(respond(tokens, true))
}

/// Confirm a login by repeating the password.
///
/// For the next 15 minutes, the login may issue credentials and export keys. Without a confirmation,
/// those requests fail with the error code `password-required`.
#[utoipa::path(post, path = "/api/v1/auth/confirm", operation_id = "confirm_login",
    request_body(content = ConfirmLogin, example = json!({ "password": "a long passphrase" })),
    responses((status = 204, description = "The login is confirmed")))]
async fn confirm(ctx: RequestContext, Json(body): Json<ConfirmLogin>) -> ApiResult {
    let Credential::Login(login) = ctx.caller.principal.credential else {
        let detail = "the request uses an API token, which needs no confirmation";
        return Err(ApiError::new(ProblemCode::Conflict, detail));
    };
    let state = ctx.read_latest().await?.state;
    let user = state.store::<UserSpec>().require(ctx.caller.user)?;
    let ticket = ctx.api.limits.admit_credential_change(user.meta.id)?;
    if !is_password_of(&ctx.api, ticket, user, body.password).await? {
        let error =
            ApiError::new(ProblemCode::Forbidden, "cannot confirm the login: wrong password");
        return Err(error.on("/password", "is wrong"));
    }
    let command = LoginCommand::Confirm { login, revision: user.status.revision };
    // A repeated confirmation is harmless, and without a key no hash of the password is stored.
    let change = ctx.change_with_key(command.into(), None).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Checks the password of a local user who is logged in, or asks the directory about that of its user.
pub(super) async fn is_password_of(
    api: &Api,
    ticket: HashTicket,
    user: &User,
    text: String,
) -> Result<bool, ApiError> {
    let (UserKind::Ldap { subject }, Some(directory)) = (&user.spec.kind, &api.ldap) else {
        return password::verify(&api.keyring, ticket, Some(user), text).await;
    };
    let mut session = directory.connect().await?;
    let Some(entry) = session.find(subject).await? else { return Ok(false) };
    Ok(session.accepts(&entry, &text).await?)
}

/// End the login that makes this request.
#[utoipa::path(post, path = "/api/v1/auth/logout", operation_id = "logout",
    responses((status = 204, description = "The login has ended")))]
async fn log_out(ctx: RequestContext) -> Result<Response, ApiError> {
    let Credential::Login(login) = ctx.caller.principal.credential else {
        let detail = "cannot log out: the request uses an API token, not a login";
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint("revoke the token instead"));
    };
    let change = ctx.change(Command::delete::<LoginSpec>(login, None)).await?;
    Ok(with_cookies(ApiResponse::empty().after(&change.state), expired_cookies()))
}

/// Show the caller and their credential.
#[utoipa::path(get, path = "/api/v1/auth/whoami",
    responses((status = 200, description = "The caller", body = WhoAmI)))]
async fn whoami(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let principal = &ctx.caller.principal;
    let user = read.state.store::<UserSpec>().require(principal.user)?;
    let (login, api_token) = match principal.credential {
        Credential::Login(id) => (Some(id), None),
        Credential::ApiToken(id) => (None, Some(id)),
        Credential::Peer(_) | Credential::Delegated(_) => (None, None),
    };
    let body = WhoAmI {
        user: UserSpec::view(&ctx.api, &read.state, user),
        groups: principal.groups.clone(),
        scope: principal.scope.clone(),
        login,
        api_token,
        expires_at: principal.expires_at.map(Into::into),
    };
    Ok(ApiResponse::ok(&body).read_from(&read))
}

/// Replace the key that signs access tokens.
///
/// Logins continue, because refresh tokens do not depend on the key.
#[utoipa::path(post, path = "/api/v1/auth/rotate-key",
    params(("immediate" = Option<bool>, Query,
        description = "Refuse earlier access tokens at once instead of when they expire")),
    responses((status = 204, description = "The key was replaced")))]
async fn rotate_key(mut ctx: RequestContext) -> ApiResult {
    let immediate = ctx.params.flag("immediate")?;
    let key = ctx.api.keyring.generate_signing_key().await?;
    let change = ctx.change(LoginCommand::RotateKey { key, immediate }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// List active logins.
///
/// Listing other users' logins needs the permission `read users`.
#[utoipa::path(get, path = "/api/v1/logins",
    params(
        ("user" = Option<String>, Query, description = "Id or name of a user; by default the caller"),
        ("all_users" = Option<bool>, Query, description = "Without `user`, select every user"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "Page size"),
        ("page_token" = Option<String>, Query,
            description = "The `next_page_token` of the previous page"),
    ),
    responses((status = 200, description = "A page of logins", body = Page<LoginView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let query = OwnerQuery::take(&mut ctx)?;
    let page = PageRequest::<ObjectId>::take(&mut ctx.params, format!("logins {query:?}"))?;
    let read = ctx.read().await?;
    let (owner, now) = (query.resolve(&ctx, &read.state)?, ctx.api.clock.timestamp());
    let logins = read.state.store::<LoginSpec>().after(page.after).filter(|login| {
        now < login.spec.expires_at
            && login.spec.parent.is_none_or(|it| read.state.principal(it, now).is_ok())
            && owner.is_none_or(|user| user == login.spec.user)
    });
    let page = page.collect(logins, |login| login.meta.id, |login| view(&ctx, &read.state, login));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

fn view(ctx: &RequestContext, state: &State, login: &Login) -> LoginView {
    let user = state.user(login.spec.user).expect("logins are deleted with their user");
    LoginView {
        id: login.meta.id,
        user: user.meta.name.clone(),
        address: login.spec.address,
        created_at: login.meta.created_at.into(),
        refreshed_at: login.status.refreshed_at.map(Into::into),
        expires_at: login.spec.expires_at.into(),
        current: ctx.caller.principal.credential == Credential::Login(login.meta.id),
    }
}

/// Revoke a login.
///
/// Closes its consoles and streams. Revoking another user's login needs the permission
/// `delete users`.
#[utoipa::path(delete, path = "/api/v1/logins/{login}",
    responses((status = 204, description = "The login was revoked")))]
async fn revoke(ctx: RequestContext) -> ApiResult {
    require_unscoped(&ctx)?;
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        return Ok(ApiResponse::empty().after(&state));
    }
    let login = ctx.target.parse().ok().and_then(|id| state.store::<LoginSpec>().get(id));
    let login = login.filter(|login| may_revoke(&ctx, &state, login.spec.user));
    let id = login.ok_or_else(|| find::missing("login", &ctx.target))?.meta.id;
    let change = ctx.change(Command::delete::<LoginSpec>(id, None)).await?;
    Ok(ApiResponse::empty().after(&change.state))
}
