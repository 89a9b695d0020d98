//! The cookies in which a browser keeps its tokens, and the defence against cross-site requests.

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use cookie::time::Duration;
use cookie::{Cookie, SameSite};
use novacron_api::ProblemCode;
use novacron_api::identity::login::TokenPair;
use novacron_controlplane_core::resources::identity::login::{
    ACCESS_TOKEN_TTL, PASSWORD_LOGIN_TTL,
};
use novacron_protocol::Millis;

use crate::api::http::ApiError;

// The `__Host-` prefix stops other hosts in the same domain from setting these cookies.
pub(crate) const ACCESS_COOKIE: &str = "__Host-novacron-access";
pub(crate) const REFRESH_COOKIE: &str = "__Host-novacron-refresh";

/// Returns the `Set-Cookie` values that store `tokens`.
pub(crate) fn cookies(tokens: &TokenPair) -> [HeaderValue; 2] {
    [
        set_cookie(ACCESS_COOKIE, &tokens.access_token, ACCESS_TOKEN_TTL),
        set_cookie(REFRESH_COOKIE, &tokens.refresh_token, PASSWORD_LOGIN_TTL),
    ]
}

/// Returns the `Set-Cookie` values that delete both tokens.
pub(crate) fn expired_cookies() -> [HeaderValue; 2] {
    [ACCESS_COOKIE, REFRESH_COOKIE].map(|name| set_cookie(name, "", Millis(0)))
}

fn set_cookie(name: &str, value: &str, ttl: Millis) -> HeaderValue {
    let cookie = Cookie::build((name, value))
        .path("/")
        .secure(true)
        .http_only(true)
        .same_site(SameSite::Strict)
        .max_age(Duration::milliseconds(ttl.0 as i64));
    let mut value = HeaderValue::try_from(cookie.to_string()).expect("tokens are printable ASCII");
    value.set_sensitive(true);
    value
}

/// Returns the value of the request's cookie with this name.
pub(crate) fn cookie_value<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(header::COOKIE).into_iter();
    let lines = lines.filter_map(|line| std::str::from_utf8(line.as_bytes()).ok());
    let mut all = lines.flat_map(Cookie::split_parse).flatten();
    all.find(|cookie| cookie.name() == name)?.value_raw()
}

/// Refuses a request that a page of another origin may have sent.
///
/// `SameSite` is not enough, because it trusts other ports and subdomains. Browsers send `Origin`
/// with every write and WebSocket handshake.
pub(crate) fn check_origin(parts: &Parts) -> Result<(), ApiError> {
    let text = |name: header::HeaderName| parts.headers.get(name)?.to_str().ok();
    let allowed = if parts.headers.contains_key(header::ORIGIN) {
        let host = parts.uri.authority().map(Authority::as_str).or_else(|| text(header::HOST));
        let origin = text(header::ORIGIN).and_then(|origin| origin.strip_prefix("https://"));
        origin.zip(host).is_some_and(|(origin, host)| origin.eq_ignore_ascii_case(host))
    } else {
        parts.method == Method::GET && !parts.headers.contains_key(header::UPGRADE)
    };
    if allowed {
        return Ok(());
    }
    let detail = "a request that uses cookies needs an Origin header that names this server";
    Err(ApiError::new(ProblemCode::Forbidden, detail).audit_reason("cross-origin request"))
}
