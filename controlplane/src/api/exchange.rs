//! What is around every handler: a request gets an id and is admitted, every failure becomes a problem.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::Request;
use axum::handler::Handler;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::future::BoxFuture;
use novacron_protocol::api::problem::PROBLEM_MEDIA_TYPE;
use novacron_protocol::api::{ProblemCode, REQUEST_ID_HEADER};
use uuid::Uuid;

use super::access::Rule;
use super::body;
use super::failure::Failure;
use super::{Shared, random};

/// Answers so far, by the first digit of their status.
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

    /// First digit of the status and how many answers had it.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, u64)> {
        let counts = self.by_class.iter().enumerate().skip(2);
        counts.map(|(class, count)| (class, count.load(Ordering::Relaxed)))
    }
}

/// A handler with who may call it. It is no layer of the router: those are copied, with all within, for each request.
#[derive(Clone)]
pub(crate) struct Guarded {
    rule: Rule,
    handler: Arc<dyn Fn(Request, Shared) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl Guarded {
    pub(crate) fn new<T>(rule: Rule, handler: impl Handler<T, Shared>) -> Self {
        Self {
            rule,
            handler: Arc::new(move |request, api| Box::pin(handler.clone().call(request, api))),
        }
    }
}

impl Handler<Self, Shared> for Guarded {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, api: Shared) -> Self::Future {
        Box::pin(exchange(self, request, api))
    }
}

async fn exchange(Guarded { rule, handler }: Guarded, request: Request, api: Shared) -> Response {
    let id = random::uuid(api.clock.timestamp());
    let (mut parts, body) = request.into_parts();
    let (method, uri) = (parts.method.clone(), parts.uri.clone());
    let (body, rest) = body::lend(body);
    let response = match api.admit(rule, &mut parts, body).await {
        Ok(body) => handler(Request::from_parts(parts, body), Arc::clone(&api)).await,
        Err(failure) => {
            // A stranger's headers are not kept for as long as it takes over its body.
            drop(parts);
            failure.into_response()
        }
    };
    rest.drain().await;
    let mut response = match response.status() {
        status if status.is_client_error() || status.is_server_error() => {
            let failure = failure_of(&response);
            let (code, detail) = (&failure.problem.code, &failure.problem.detail);
            tracing::debug!(%id, %method, path = uri.path(), %code, "request refused: {detail}");
            render(failure, id, response)
        }
        _ => response,
    };
    api.requests.count(response.status());
    let headers = response.headers_mut();
    if let Ok(mut id) =
        HeaderValue::from_str(id.hyphenated().encode_lower(&mut Uuid::encode_buffer()))
    {
        // HTTP/2 would remember each, and forget for it the headers that do come again.
        id.set_sensitive(true);
        headers.insert(const { HeaderName::from_static(REQUEST_ID_HEADER) }, id);
    }
    // Answers hold secrets and change all the time; no cache may keep or guess at one.
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// For paths that are no route.
pub(crate) async fn no_such_route() -> Failure {
    Failure::new(ProblemCode::NoSuchRoute, "the API has no such path")
        .hint("GET /api/v1/openapi.json has them all")
}

/// For routes that do not take the method.
pub(crate) async fn method_not_allowed() -> Failure {
    Failure::new(ProblemCode::MethodNotAllowed, "the path does not take this method")
        .hint("the header Allow has those it takes")
}

/// The failure a response carries, or one for a response that a library made.
fn failure_of(response: &Response) -> Failure {
    if let Some(failure) = response.extensions().get::<Failure>() {
        return failure.clone();
    }
    match response.status() {
        StatusCode::METHOD_NOT_ALLOWED => {
            Failure::new(ProblemCode::MethodNotAllowed, "the path does not take this method")
        }
        status if status.is_client_error() => {
            Failure::new(ProblemCode::InvalidParameter, "the path cannot be read")
        }
        status => Failure::internal(format!("a handler answered {status} without a reason")),
    }
}

/// Writes the problem out. Headers that the refused response had, such as `Allow`, stay.
fn render(mut failure: Failure, id: Uuid, refused: Response) -> Response {
    failure.problem.request_id = id.to_string();
    let mut headers = refused.headers().clone();
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(PROBLEM_MEDIA_TYPE));
    if let Some(after) = failure.retry_after {
        // Whole seconds, at least one: zero would be an invitation to hammer.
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
