//! `/auth/oidc`: logins through an OpenID Connect provider.
//!
//! A member stores nothing about an unfinished login. The client holds that state as an encrypted,
//! expiring ticket, so any member can finish the login.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cookie::{Cookie, SameSite};
use novacron_api::identity::login::TokenPair;
use novacron_api::identity::oidc::{DeviceLogin, DeviceLoginStatus, DevicePoll, LoginMethods};
use novacron_protocol::Digest;
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::identity::secret::Sealed;
use oauth2::StandardDeviceAuthorizationResponse;
use serde::{Deserialize, Serialize};

use super::login::{LoginSubject, start_login};
use crate::api::auth::cookies::{cookie_value, cookies};
use crate::api::auth::counts::LoginMethod;
use crate::api::auth::oidc::{
    BrowserSecrets, DeviceProgress, OidcError, OidcProvider, OidcUser, ProviderCall,
};
use crate::api::context::{Api, SharedApi};
use crate::api::http::extract::{bad_param, truncate};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, QueryParams};
use crate::api::routes::{Route, RouteGroup, routes};
use crate::secrets::{KeyringError, SealPurpose};

/// Cookie with a browser's ticket. The prefix prevents other hosts of the domain from setting it.
const TICKET_COOKIE: &str = "__Host-novacron-oidc";
/// How long a user may take to log in at the provider.
const TICKET_TTL: Duration = Duration::from_secs(15 * 60);
/// Maximum length of `return_to`, which keeps the ticket within a cookie's 4 KiB.
const RETURN_TO_LEN_MAX: usize = 1024;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::public("auth")
        .with(routes![login_methods, start_device, poll_device])
        .with(routes![start_oidc, finish_oidc].map(Route::browser_login))
}

#[derive(Serialize, Deserialize)]
struct LoginTicket {
    /// Seconds since the Unix epoch.
    expires_at_s: u64,
    login: PendingLogin,
}

#[derive(Serialize, Deserialize)]
enum PendingLogin {
    Browser { secrets: BrowserSecrets, return_to: String },
    Device(Box<StandardDeviceAuthorizationResponse>),
}

/// List the available login methods.
#[utoipa::path(get, path = "/api/v1/auth/methods",
    responses((status = 200, description = "The login methods", body = LoginMethods)))]
async fn login_methods(State(api): State<SharedApi>) -> ApiResponse {
    ApiResponse::ok(&LoginMethods {
        password: true,
        oidc: api.oidc.is_some(),
        ldap: api.ldap.is_some(),
    })
}

/// Begin a browser login at the OIDC provider.
#[utoipa::path(get, path = "/api/v1/auth/oidc/start",
    params(("return_to" = Option<String>, Query, max_length = 1024,
        pattern = "^/([A-Za-z0-9_.~%?&=+,:#-][A-Za-z0-9/_.~%?&=+,:#-]*)?$",
        description = "Path on this server to open after the login; defaults to `/`")),
    responses((status = 303, description = "Redirect to the provider")))]
async fn start_oidc(
    State(api): State<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    uri: Uri,
) -> Result<Response, ApiError> {
    let mut params = QueryParams::of(&uri)?;
    let return_to = params.text("return_to")?.unwrap_or_else(|| "/".to_owned());
    params.finish()?;
    if !is_local_path(&return_to) {
        return Err(bad_param("return_to", "must be a percent-encoded path on this server"));
    }
    let (url, secrets) = admit(&api, &origin)?.run(OidcProvider::begin_browser_login).await?;
    let ticket = seal(&api, PendingLogin::Browser { secrets, return_to }, TICKET_TTL).await?;
    let cookie = [(header::SET_COOKIE, ticket_cookie(ticket).to_string())];
    Ok((cookie, Redirect::to(&url)).into_response())
}

/// Finish a browser login. The OIDC provider redirects the browser here.
#[utoipa::path(get, path = "/api/v1/auth/oidc/callback",
    params(("state" = Option<String>, Query, description = "The state sent to the provider"),
        ("code" = Option<String>, Query, description = "The authorization code"),
        ("error" = Option<String>, Query, description = "The provider's reason for refusing")),
    responses((status = 303, description = "Redirect to `return_to`, with the login's cookies")))]
async fn finish_oidc(
    State(api): State<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let provider = admit(&api, &origin)?;
    // Unknown parameters must be ignored here (RFC 6749 section 4.1.2).
    let mut params = QueryParams::of(&uri)?;
    let ticket = cookie_value(&headers, TICKET_COOKIE).ok_or_else(|| {
        refuse("this browser did not begin the login")
            .hint("begin again, at the host name in `oidc.redirect_url`")
    })?;
    let PendingLogin::Browser { secrets, return_to } = open(&api, ticket).await? else {
        return Err(refuse("the ticket is not for a browser login"));
    };
    // Compare digests, so that the comparison's duration reveals nothing about the state.
    let state = params.text("state")?.unwrap_or_default();
    if Digest::of(state.as_bytes()) != Digest::of(secrets.state.secret().as_bytes()) {
        return Err(refuse("the state belongs to another login"));
    }
    if let Some(error) = params.text("error")? {
        return Err(refuse(&format!("the provider responded with {}", truncate(&error))));
    }
    let code = params.text("code")?.ok_or_else(|| refuse("the provider sent no code"))?;
    let user = provider.run(move |provider| provider.finish_browser_login(code, secrets)).await?;
    let tokens = log_in(&api, user, &origin).await?;
    let mut used = ticket_cookie(String::new());
    used.make_removal();
    Ok((
        [(header::SET_COOKIE, used.to_string())],
        AppendHeaders(cookies(&tokens).map(|value| (header::SET_COOKIE, value))),
        Redirect::to(&return_to),
    )
        .into_response())
}

/// Begin a device login at the OIDC provider, for clients without a browser.
#[utoipa::path(post, path = "/api/v1/auth/oidc/device",
    responses((status = 200, description = "The user's code and a ticket", body = DeviceLogin)))]
async fn start_device(
    State(api): State<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
) -> ApiResult {
    let grant = admit(&api, &origin)?.run(OidcProvider::begin_device_login).await?;
    let ttl = grant.expires_in().min(TICKET_TTL);
    let verification_url = match grant.verification_uri_complete() {
        Some(url) => url.secret().clone(),
        None => grant.verification_uri().to_string(),
    };
    let login = DeviceLogin {
        user_code: grant.user_code().secret().clone(),
        verification_url,
        expires_in_s: ttl.as_secs(),
        interval_s: grant.interval().as_secs().max(1),
        ticket: seal(&api, PendingLogin::Device(Box::new(grant)), ttl).await?,
    };
    Ok(ApiResponse::ok(&login))
}

/// Poll for the result of a device login.
#[utoipa::path(post, path = "/api/v1/auth/oidc/device/token", request_body = DevicePoll,
    responses((status = 200, description = "The login's progress", body = DeviceLoginStatus)))]
async fn poll_device(
    State(api): State<SharedApi>,
    Extension(origin): Extension<RequestOrigin>,
    Json(poll): Json<DevicePoll>,
) -> ApiResult {
    let provider = admit(&api, &origin)?;
    let PendingLogin::Device(grant) = open(&api, &poll.ticket).await? else {
        return Err(refuse("the ticket is not for a device login"));
    };
    let progress = provider.run(move |provider| provider.poll_device_login(&grant)).await?;
    let status = match progress {
        DeviceProgress::Pending => DeviceLoginStatus::Pending,
        DeviceProgress::SlowDown => DeviceLoginStatus::SlowDown,
        DeviceProgress::Approved(user) => {
            DeviceLoginStatus::Complete { tokens: log_in(&api, user, &origin).await? }
        }
    };
    Ok(ApiResponse::ok(&status))
}

/// Allows one call to the provider, if one is configured and the client is within its limits.
fn admit(api: &Api, origin: &RequestOrigin) -> Result<ProviderCall, ApiError> {
    let provider = api.oidc.clone().ok_or(OidcError::Unsupported("no provider is configured"))?;
    let address = origin.address.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    Ok(ProviderCall { provider, permit: api.limits.admit_public(address)? })
}

async fn log_in(api: &Api, user: OidcUser, origin: &RequestOrigin) -> Result<TokenPair, ApiError> {
    let OidcUser { issuer, subject, name, groups } = user;
    let who = LoginSubject::Oidc { issuer, subject, name, groups };
    let tokens = start_login(api, who, origin).await?;
    api.logins.count_success(LoginMethod::Oidc);
    Ok(tokens)
}

/// Encrypts `login` into a ticket that is valid for `ttl`.
async fn seal(api: &Api, login: PendingLogin, ttl: Duration) -> Result<String, ApiError> {
    let ticket =
        LoginTicket { expires_at_s: api.clock.timestamp().0 / 1000 + ttl.as_secs(), login };
    let plain = serde_json::to_vec(&ticket).map_err(ApiError::internal)?;
    let sealed = api.keyring.seal(SealPurpose::Cookie, &plain).await?;
    Ok(format!("{}.{}", sealed.key, URL_SAFE_NO_PAD.encode(&sealed.bytes)))
}

/// Decrypts a ticket and checks that it has not expired.
async fn open(api: &Api, ticket: &str) -> Result<PendingLogin, ApiError> {
    let invalid = || refuse("the ticket is invalid");
    let sealed = ticket.split_once('.').and_then(|(key, bytes)| {
        Some(Sealed { key: key.parse().ok()?, bytes: URL_SAFE_NO_PAD.decode(bytes).ok()? })
    });
    let sealed = sealed.ok_or_else(invalid)?;
    let plain =
        api.keyring.open(SealPurpose::Cookie, &sealed).await.map_err(|error| match error {
            KeyringError::Invalid => invalid(),
            error => error.into(),
        })?;
    let ticket: LoginTicket = serde_json::from_slice(&plain).map_err(|_| invalid())?;
    if ticket.expires_at_s <= api.clock.timestamp().0 / 1000 {
        return Err(refuse("the login was not finished in time"));
    }
    Ok(ticket.login)
}

/// Builds the ticket's cookie. It is `Lax`, because the redirect from the provider is cross-site.
fn ticket_cookie(ticket: String) -> Cookie<'static> {
    Cookie::build((TICKET_COOKIE, ticket))
        .path("/")
        .secure(true)
        .http_only(true)
        .same_site(SameSite::Lax)
        .build()
}

/// Returns whether a redirect to `path` stays on this server.
fn is_local_path(path: &str) -> bool {
    path.len() <= RETURN_TO_LEN_MAX
        && path.starts_with('/')
        && !path.starts_with("//")
        && path.chars().all(|c| c.is_ascii_alphanumeric() || "/_.~%?&=+,:#-".contains(c))
}

fn refuse(reason: &str) -> ApiError {
    OidcError::Refused(reason.to_owned()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_returns_only_to_paths_on_this_server() {
        assert!(is_local_path("/") && is_local_path("/vms/web1?tab=disks"));
        for path in ["", "https://other.example", "//other.example", "/a\\b", "/a\tb"] {
            assert!(!is_local_path(path), "{path:?}");
        }
    }
}
