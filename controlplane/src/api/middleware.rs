//! Middleware around every handler: assigns a request id, checks access, and renders errors as
//! problem documents.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use novacron_protocol::api::common::problem::PROBLEM_MEDIA_TYPE;
use novacron_protocol::api::{ProblemCode, REQUEST_ID_HEADER};
use uuid::Uuid;

use super::auth::authenticate::AccessRule;
use super::http::body;
use super::http::problem::ApiError;
use super::{SharedApi, random};

/// Response counts by HTTP status class.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    by_class: [AtomicU64; 6],
}

impl RequestCounts {
    fn count(&self, status: StatusCode) {
        let class = usize::from(status.as_u16() / 100);
        if let Some(counter) = self.by_class.get(class) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Yields each status class (2 to 5) with its response count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, u64)> {
        let counts = self.by_class.iter().enumerate().skip(2);
        counts.map(|(class, count)| (class, count.load(Ordering::Relaxed)))
    }
}

/// A handler with its access rule. This is not a tower layer, because axum clones the layer stack
/// for every request.
#[derive(Clone)]
pub(crate) struct GuardedHandler {
    rule: AccessRule,
    handler: Arc<dyn Fn(Request, SharedApi) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl GuardedHandler {
    pub(crate) fn new<T>(rule: AccessRule, handler: impl Handler<T, SharedApi>) -> Self {
        Self {
            rule,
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
    let response = match api.admit(rule, &mut parts, body).await {
        Ok(body) => handler(Request::from_parts(parts, body), Arc::clone(&api)).await,
        Err(failure) => {
            // Free a rejected client's headers before draining its body, which may be slow.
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
        // Keep unique ids out of the HPACK table, where they would evict repeated headers.
        id.set_sensitive(true);
        headers.insert(const { HeaderName::from_static(REQUEST_ID_HEADER) }, id);
    }
    // Responses may contain secrets, so forbid caching and content sniffing.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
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

/// Returns the error attached to a response, or derives one from the status of an axum rejection.
fn error_of(response: &Response) -> ApiError {
    if let Some(failure) = response.extensions().get::<ApiError>() {
        return failure.clone();
    }
    match response.status() {
        StatusCode::METHOD_NOT_ALLOWED => {
            ApiError::new(ProblemCode::MethodNotAllowed, "the path does not support this method")
        }
        status if status.is_client_error() => {
            ApiError::new(ProblemCode::InvalidParameter, "cannot parse the request path")
        }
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
    let body = serde_json::to_vec(&failure.problem)
        .expect("a problem is strings and numbers, which always serialise");
    (status, headers, body).into_response()
}
