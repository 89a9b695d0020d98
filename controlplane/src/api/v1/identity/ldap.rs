//! `/auth/ldap`: logins with the password of an LDAP directory.

use axum::Extension;
use axum::extract::State as Shared;
use axum::http::request::Parts;
use axum::response::Response;
use novacron_api::ProblemCode;
use novacron_api::identity::login::{PasswordLogin, TokenPair};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::user::{User, UserKind};
use novacron_protocol::Name;
use novacron_protocol::identity::audit::RequestOrigin;

use super::login::{
    LoginSubject, check_login_request, check_totp, known_device, login_refused, new_device,
    respond, start_login,
};
use crate::api::auth::authenticate::client_address;
use crate::api::auth::counts::LoginMethod;
use crate::api::auth::external::{select_groups, to_name};
use crate::api::context::SharedApi;
use crate::api::http::{ApiError, Json};
use crate::api::routes::{RouteGroup, routes};
use crate::cluster::Consistency;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::public("auth").with(routes![log_in])
}

/// Log in with the password of the LDAP directory.
///
/// The first login creates the user. If the password is correct but a TOTP code is missing, the
/// error code is `totp-required`.
#[utoipa::path(post, path = "/api/v1/auth/ldap/login", operation_id = "ldap_login",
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
    let directory = api.ldap.as_ref().ok_or_else(|| {
        ApiError::new(ProblemCode::NotFound, "cannot log in with LDAP: no directory is configured")
    })?;
    let address = client_address(&parts);
    let _permit = api.limits.admit_public(address)?;
    let state = api.cluster.read(Consistency::Linearizable).await?.state;
    let mut session = directory.connect().await?;
    let entry = session.find_user(&body.user).await?;
    let known = entry.as_ref().and_then(|entry| user_of(&state, &entry.subject));
    // Count guesses by the entry's name, because many spellings find the same entry.
    let name = name_of(entry.as_ref().map_or(&body.user, |entry| &entry.user_name));
    api.limits.admit_login(address, &name, known_device(&api, &body, known))?;
    let entry = entry.ok_or_else(|| login_refused("unknown LDAP user".to_owned()))?;
    if !session.accepts(&entry, &body.password).await? {
        return Err(login_refused(format!("the directory refused the password of {name}")));
    }
    let groups = session.groups(&entry).await?;
    drop(session);
    let groups = select_groups(
        "ldap",
        groups.iter().map(String::as_str).collect(),
        directory.allowed_groups(),
    )
    .map_err(|refusal| {
        let detail = format!("cannot log in with LDAP: {name} {refusal}");
        ApiError::new(ProblemCode::Unauthenticated, &detail).audit_reason(detail)
    })?;
    let (revision, totp_step) = match known {
        Some(user) => (user.status.revision, check_totp(&api, user, body.totp.as_deref()).await?),
        None => (0, None),
    };
    let who =
        LoginSubject::Ldap { subject: entry.subject.clone(), name, groups, revision, totp_step };
    let mut tokens = start_login(&api, who, &origin).await?;
    if let Some(user) = user_of(&api.cluster.state(), &entry.subject) {
        tokens.device = Some(new_device(&api, user).await?);
    }
    api.logins.count_success(LoginMethod::Ldap);
    Ok(respond(tokens, body.cookie))
}

fn user_of<'a>(state: &'a State, subject: &str) -> Option<&'a User> {
    let kind = UserKind::Ldap { subject: subject.to_owned() };
    state.users().find(|user| user.spec.kind == kind)
}

/// Derives a user's name. The directory's name need not contain any ASCII letter.
fn name_of(text: &str) -> Name {
    to_name(text).unwrap_or_else(|| "ldap-user".parse().expect("the name is valid"))
}
