//! Middleware around every handler: assigns a request id, checks access, and renders errors as
//! problem documents.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use novacron_controlplane_core::store::DEFAULT_PROJECT;
use novacron_protocol::api::common::problem::PROBLEM_MEDIA_TYPE;
use novacron_protocol::api::{ProblemCode, REQUEST_ID_HEADER};
use uuid::Uuid;

use super::auth::authenticate::{Caller, actor_of, request_key};
use super::auth::authorize::{AccessVerb, KindPolicy, authorize};
use super::context::{Api, SharedApi};
use super::http::body;
use super::http::extract::{BufferedBody, QueryParams, bad_header};
use super::http::problem::ApiError;
use super::random;

/// A route's required permission and request handling options, which the middleware applies before
/// it calls the handler.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AccessRule {
    /// The kind of access that the route needs, and the policy that gives the minimum role for it.
    /// `None` for a public route.
    pub(crate) permission: Option<(AccessVerb, KindPolicy)>,
    /// Whether the handler streams the request body instead of having it buffered.
    pub(crate) streams_body: bool,
    /// Whether the handler honours `If-Match`.
    pub(crate) conditional: bool,
}

/// A request handler and the access checks that run before it. The checks are not a tower layer,
/// because axum clones the layer stack for every request.
#[derive(Clone)]
pub(crate) struct GuardedHandler {
    pub(crate) rule: AccessRule,
    handler: Arc<dyn Fn(Request, SharedApi) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl GuardedHandler {
    pub(crate) fn new<T>(handler: impl Handler<T, SharedApi>) -> Self {
        Self {
            rule: AccessRule::default(),
            handler: Arc::new(move |request, api| Box::pin(handler.clone().call(request, api))),
        }
    }
}

impl Handler<Self, SharedApi> for GuardedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, api: SharedApi) -> Self::Future {
        Box::pin(handle_request(self, request, api))
    }
}

async fn handle_request(
    GuardedHandler { rule, handler }: GuardedHandler,
    request: Request,
    api: SharedApi,
) -> Response {
    let id = random::uuid(api.clock.timestamp());
    let (mut parts, body) = request.into_parts();
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let (body, rest) = body::reclaimable(body);
    let response = match admit(&api, rule, &mut parts, body).await {
        Ok(body) => handler(Request::from_parts(parts, body), Arc::clone(&api)).await,
        Err(failure) => {
            // Free the memory of the request headers now. The next step reads and discards the rest
            // of the request body, which may take a long time.
            drop(parts);
            failure.into_response()
        }
    };
    rest.drain().await;
    let mut response = match response.status() {
        status if status.is_client_error() || status.is_server_error() => {
            let failure = error_of(&response);
            let (code, detail) = (&failure.problem.code, &failure.problem.detail);
            tracing::debug!(%id, %method, path = uri.path(), %code, "request rejected: {detail}");
            render(failure, id, response)
        }
        _ => response,
    };
    api.requests.count(response.status());
    let headers = response.headers_mut();
    if let Ok(mut id) =
        HeaderValue::from_str(id.hyphenated().encode_lower(&mut Uuid::encode_buffer()))
    {
        // Mark the request id as sensitive to keep it out of the HPACK table, where unique values
        // would evict reusable headers.
        id.set_sensitive(true);
        headers.insert(const { HeaderName::from_static(REQUEST_ID_HEADER) }, id);
    }
    // Responses may contain secrets, so forbid caching and content sniffing.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Authorizes a request, then stores the caller and the query parameters in its extensions. If the
/// route streams its body, the body is returned unread. Otherwise the body is buffered in the
/// extensions too. Public routes skip all of these steps.
async fn admit(
    api: &Api,
    rule: AccessRule,
    parts: &mut Parts,
    mut body: Body,
) -> Result<Body, ApiError> {
    let Some((verb, kind)) = rule.permission else { return Ok(body) };
    let user = api.authenticator.authenticate(parts).await?;
    let mut caller = Caller { user: user.meta.id, actor: actor_of(&user), request: None };
    let mut params = QueryParams::of(&parts.uri)?;
    let project = params.text("project")?;
    if let Err(error) = authorize(&user, verb, kind, project.as_deref().unwrap_or(DEFAULT_PROJECT))
    {
        api.authenticator.audit(caller.actor, parts, error.problem.detail.clone());
        return Err(error);
    }
    // Reject `If-Match` on a write route that does not support it, because a precondition must
    // never be ignored (RFC 9110 section 13.1.1).
    if parts.headers.contains_key(header::IF_MATCH)
        && parts.method != Method::GET
        && !rule.conditional
    {
        return Err(bad_header("If-Match", "is not supported on this route"));
    }
    if !rule.streams_body {
        let bytes = body::buffer(std::mem::take(&mut body)).await?;
        caller.request = request_key(&user, parts, &bytes)?;
        parts.extensions.insert(BufferedBody(bytes));
    }
    parts.extensions.insert((caller, params));
    Ok(body)
}

/// Fallback handler for unknown paths.
pub(crate) async fn no_such_route() -> ApiError {
    ApiError::new(ProblemCode::NoSuchRoute, "the API has no such path")
        .hint("GET /api/v1/openapi.json lists all paths")
}

/// Fallback handler for unsupported methods.
pub(crate) async fn method_not_allowed() -> ApiError {
    ApiError::new(ProblemCode::MethodNotAllowed, "the path does not support this method")
        .hint("the Allow header lists the supported methods")
}

/// Returns the [`ApiError`] stored in a failed response. Responses that axum generates itself have
/// none, so for those the error is built from the HTTP status.
fn error_of(response: &Response) -> ApiError {
    if let Some(failure) = response.extensions().get::<ApiError>() {
        return failure.clone();
    }
    match response.status() {
        StatusCode::METHOD_NOT_ALLOWED => {
            ApiError::new(ProblemCode::MethodNotAllowed, "the path does not support this method")
        }
        status if status.is_client_error() => ApiError::invalid_path(),
        status => ApiError::internal(format!("a handler returned {status} without an error")),
    }
}

/// Renders the problem document, keeping the original response's headers such as `Allow`.
fn render(mut failure: ApiError, id: Uuid, original: Response) -> Response {
    failure.problem.request_id = id.to_string();
    let mut headers = original.headers().clone();
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
    if let Some(after) = failure.retry_after {
        // Round up to at least one second, so that clients do not retry in a tight loop.
        let seconds = after.as_millis().div_ceil(1000).max(1);
        if let Ok(value) = HeaderValue::from_str(&seconds.to_string()) {
            headers.insert(header::RETRY_AFTER, value);
        }
    }
    if failure.problem.is(ProblemCode::Unauthenticated) {
        headers.insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    let status =
        StatusCode::from_u16(failure.problem.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let body = serde_json::to_vec(&failure.problem).expect("API errors always serialize to JSON");
    (status, headers, body).into_response()
}
