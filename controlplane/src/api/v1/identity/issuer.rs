//! Limits on issuing credentials, so that a stolen login or token cannot be made permanent.

use novacron_api::ProblemCode;
use novacron_controlplane_core::resources::identity::access::Credential;
use novacron_controlplane_core::resources::identity::login::{CONFIRMATION_TTL, LoginSpec};
use novacron_controlplane_core::resources::user::UserKind;
use novacron_protocol::{Millis, Timestamp};

use crate::api::auth::authenticate::invalid_token;
use crate::api::http::ApiError;
use crate::api::request::RequestContext;
use crate::cluster::Consistency;

/// Checks that the user of a login has recently proved their identity. An API token always passes.
/// `action` completes the phrase "cannot ...".
///
/// # Errors
/// `password-required`, or `forbidden` if the user has no password and must log in again.
pub(in crate::api::v1) async fn require_confirmed(
    ctx: &RequestContext,
    action: &str,
) -> Result<(), ApiError> {
    let Credential::Login(id) = ctx.caller.principal.credential else { return Ok(()) };
    // Another member may have served the confirmation.
    let state = ctx.api.cluster.read(Consistency::Linearizable).await?.state;
    let login = state.store::<LoginSpec>().get(id);
    let login = login.ok_or_else(|| invalid_token("the login ended during the request"))?;
    if login.status.is_confirmed(ctx.api.clock.timestamp()) {
        return Ok(());
    }
    if state.user(login.spec.user).is_some_and(|user| {
        user.status.password.is_some() || matches!(user.spec.kind, UserKind::Ldap { .. })
    }) {
        let detail = format!("cannot {action} until you enter your password again");
        let error = ApiError::new(ProblemCode::PasswordRequired, detail);
        return Err(error.hint("run `novacron auth confirm`"));
    }
    let minutes = CONFIRMATION_TTL.0 / 60_000;
    let detail = format!("cannot {action}: your login is older than {minutes} minutes");
    Err(ApiError::new(ProblemCode::Forbidden, detail).hint("log in again"))
}

/// Refuses an API token that expires, and a login that it started, for an `action` whose result
/// would stay valid for longer.
pub(in crate::api::v1) fn require_permanent(
    ctx: &RequestContext,
    action: &str,
) -> Result<(), ApiError> {
    if ctx.caller.principal.token_expires_at.is_none() {
        return Ok(());
    }
    let detail = format!("an API token that expires cannot {action}");
    Err(ApiError::new(ProblemCode::Forbidden, detail).hint("log in, or use a token without expiry"))
}

/// Returns the time `ttl` from now, or the expiry of the caller's API token if that is earlier.
pub(in crate::api::v1) fn limited_expiry(ctx: &RequestContext, ttl: Millis) -> Timestamp {
    let requested = ctx.api.clock.timestamp() + ttl;
    ctx.caller.principal.token_expires_at.map_or(requested, |limit| limit.min(requested))
}
