//! Middleware around every handler: assigns a request id, authenticates, applies rate limits,
//! authorizes, traces, audits, and renders errors as problem documents.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{FromRequestParts as _, RawPathParams, Request};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Redirect, Response};
use futures_util::future::BoxFuture;
use novacron_api::problem::PROBLEM_MEDIA_TYPE;
use novacron_api::{ProblemCode, REQUEST_ID_HEADER};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::access::Credential;
use novacron_controlplane_core::store::default_project;
use novacron_daemon::trace;
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::limits::{API_BODY_BYTES_MAX, PUBLIC_BODY_BYTES_MAX};
use novacron_protocol::{Name, RequestId, UserId};
use novacron_transport::Endpoint;
use tracing::{Instrument as _, Span};
use uuid::Uuid;

use super::auth::authenticate::request_key;
use super::auth::authorize::{RouteAccess, authorize};
use super::auth::caller::{Caller, SiteAdmission};
use super::auth::limits::RequestPermit;
use super::auth::site::{SiteRule, authorize_by_site};
use super::context::{Api, SharedApi};
use super::http::body;
use super::http::cache::{CachePolicy, ClientCache};
use super::http::extract::{BufferedBody, QueryParams, bad_header};
use super::http::problem::ApiError;
use super::http::server::ClientConnection;
use super::{audit, forward};
use crate::cluster::Consistency;
use crate::federation::ForwardedCaller;
use crate::manifests::DelegatedCaller;
use crate::random;

/// Time to wait for the latest state before a denial based on the local state becomes final.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// A route's required permission and request handling options, which the middleware applies before
/// it calls the handler.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AccessRule {
    pub(crate) access: RouteAccess,
    pub(crate) site: SiteRule,
    /// Whether `all_projects=true` skips authorization. The handler must then check each item, or
    /// reject the parameter.
    pub(crate) spans_projects: bool,
    /// Whether the handler streams the request body instead of having it buffered.
    pub(crate) streams_body: bool,
    /// Whether the handler honours `If-Match`.
    pub(crate) conditional: bool,
    /// Whether an error redirects a browser to the dashboard's login page.
    pub(crate) browser_login: bool,
}

/// A request handler and the access checks that run before it. The checks are not a tower layer,
/// because axum clones the layer stack for every request.
#[derive(Clone)]
pub(crate) struct GuardedHandler {
    pub(crate) rule: AccessRule,
    /// The path template, for metrics and traces. Empty for a fallback.
    route: Arc<str>,
    handler: Arc<dyn Fn(Request, SharedApi) -> BoxFuture<'static, Response> + Send + Sync>,
}

impl GuardedHandler {
    pub(crate) fn new<T>(handler: impl Handler<T, SharedApi>) -> Self {
        Self {
            rule: AccessRule {
                access: RouteAccess::Authenticated,
                site: SiteRule::Closed,
                spans_projects: false,
                streams_body: false,
                conditional: false,
                browser_login: false,
            },
            route: Arc::default(),
            handler: Arc::new(move |request, api| Box::pin(handler.clone().call(request, api))),
        }
    }

    /// Sets the path template under which the handler is served.
    pub(crate) fn at(self, route: &str) -> Self {
        Self { route: route.into(), ..self }
    }

    /// Wraps the handler for requests that match no route. It needs no credentials and no body.
    pub(crate) fn fallback<T>(handler: impl Handler<T, SharedApi>) -> Self {
        let mut guarded = Self::new(handler);
        (guarded.rule.access, guarded.rule.streams_body) = (RouteAccess::Public, true);
        guarded
    }
}

impl Handler<Self, SharedApi> for GuardedHandler {
    type Future = BoxFuture<'static, Response>;

    fn call(self, request: Request, api: SharedApi) -> Self::Future {
        Box::pin(handle_request(self, request, api))
    }
}

async fn handle_request(
    GuardedHandler { rule, route, handler }: GuardedHandler,
    request: Request,
    api: SharedApi,
) -> Response {
    let (started, method) = (Instant::now(), request.method().clone());
    let id = random::uuid(api.clock.timestamp());
    let (mut parts, body) = request.into_parts();
    let address = ClientConnection::of(&parts).map(|connection| connection.client.ip());
    let address = address.or_else(|| Some(parts.extensions.get::<ForwardedCaller>()?.address));
    let origin = RequestOrigin::new(
        RequestId::from_uuid(id),
        address,
        parts.method.as_str(),
        parts.uri.path(),
    );
    let cache = (method == Method::GET && !rule.access.is_confidential())
        .then(|| ClientCache::of(&parts.headers));
    let redirects_errors = rule.browser_login && accepts_html(&parts);
    let (body, rest) = body::reclaimable(body);
    let (mut caller, mut span) = (None, Span::none());
    let response = match admit(&api, rule, &origin, &mut caller, &mut parts, body).await {
        Ok(Admitted { body, peer, _permit }) => {
            // Only authorized requests are traced, so that outsiders cannot flood the collector.
            if caller.is_some() {
                span = api.spans.request_span(&parts, &route);
                trace::set(&span, "novacron.request.id", id);
            }
            let response = match (&caller, peer) {
                (Some(caller), Some(peer)) => {
                    let sent =
                        forward::forward_request(&api, caller, rule.access, &peer, parts, body);
                    Box::pin(sent).instrument(span.clone()).await.into_response()
                }
                _ => {
                    let request = Request::from_parts(parts, body);
                    handler(request, Arc::clone(&api)).instrument(span.clone()).await
                }
            };
            match cache {
                Some(cache) => cache.apply_to_json(response).await,
                None => response,
            }
        }
        Err(failure) => {
            // Free the memory of the request headers now. The next step reads and discards the rest
            // of the request body, which may take a long time.
            drop(parts);
            failure.into_response()
        }
    };
    let status = response.status();
    api.requests.observe(&method, &route, status, started.elapsed());
    trace::set_http_status(&span, status.as_u16());
    let failure =
        (status.is_client_error() || status.is_server_error()).then(|| error_of(&response));
    // Audit before draining the body, because a client that disconnects cancels this future.
    audit::finish(&api, &origin, caller.as_ref(), rule.access, status, failure.as_ref());
    if let (RouteAccess::Public, Some(failure)) = (rule.access, &failure) {
        api.logins.count_failure(&origin.action, status, failure);
    }
    rest.drain().await;
    let mut response = match failure {
        Some(failure) => {
            // The detail is not logged, because it may quote a secret from the request body.
            let (code, action) = (&failure.problem.code, &origin.action);
            span.in_scope(|| tracing::debug!(%id, %action, %code, "request rejected"));
            if redirects_errors {
                Redirect::to(&format!("/login?error={code}")).into_response()
            } else {
                render(failure, id, response)
            }
        }
        None => response,
    };
    // A response may contain secrets, unless it has declared otherwise.
    let caching = response.extensions().get::<CachePolicy>().map_or("no-store", |it| it.0);
    let headers = response.headers_mut();
    if let Ok(mut id) =
        HeaderValue::from_str(id.hyphenated().encode_lower(&mut Uuid::encode_buffer()))
    {
        // Mark the request id as sensitive to keep it out of the HPACK table, where unique values
        // would evict reusable headers.
        id.set_sensitive(true);
        headers.insert(const { HeaderName::from_static(REQUEST_ID_HEADER) }, id);
    }
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(caching));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// A request that has passed the access checks.
struct Admitted {
    body: Body,
    /// The peer cluster that must handle the request instead of this one.
    peer: Option<Name>,
    _permit: Option<RequestPermit>,
}

/// Authorizes a request, then stores the caller and the query parameters in its extensions; a
/// public route gets the origin instead. If the route streams its body, the body is returned
/// unread. Otherwise the body is buffered in the extensions too.
///
/// Sets `identified` once the user is known, so that a refusal is audited under their name.
async fn admit(
    api: &Api,
    rule: AccessRule,
    origin: &RequestOrigin,
    identified: &mut Option<Caller>,
    parts: &mut Parts,
    mut body: Body,
) -> Result<Admitted, ApiError> {
    // A failed liveness probe would restart the member, and so end the fault.
    if api.drill_endpoint.as_ref().is_some_and(Endpoint::has_fault) && parts.uri.path() != "/health"
    {
        let stopped = ApiError::new(ProblemCode::Unavailable, "a drill has stopped this member");
        return Err(stopped.retry_after(Duration::from_secs(1)));
    }
    let forwarded = parts.extensions.remove::<ForwardedCaller>();
    if rule.access == RouteAccess::Public && forwarded.is_none() {
        if !rule.streams_body && parts.method != Method::GET {
            let bytes = body::buffer(std::mem::take(&mut body), PUBLIC_BODY_BYTES_MAX).await?;
            parts.extensions.insert(BufferedBody(bytes));
        }
        parts.extensions.insert(origin.clone());
        return Ok(Admitted { body, peer: None, _permit: None });
    }
    let caller = identified.insert(match (&forwarded, parts.extensions.remove()) {
        (Some(forwarded), _) => forward::identify(api, forwarded, origin)?,
        (None, Some(DelegatedCaller(user))) => {
            let principal =
                api.cluster.state().principal(Credential::Delegated(user), api.clock.timestamp());
            let gone =
                |_| ApiError::new(ProblemCode::Unauthenticated, "its user is disabled or deleted");
            Caller::new(principal.map_err(gone)?.into(), default_project(), origin.clone())
        }
        (None, None) => {
            let principal = api.authenticator.authenticate(parts).await?;
            Caller::new(principal, default_project(), origin.clone())
        }
    });
    // The users of a peer share one rate limit, because the peer can invent any number of them.
    let account = caller.peer().map_or(caller.user, |peer| UserId::from_uuid(peer.as_uuid()));
    let permit = (!caller.is_delegated()).then(|| api.limits.admit(account)).transpose()?;
    let mut params = QueryParams::of(&parts.uri)?;
    if forwarded.is_some() {
        forward::check_forwarded(rule.access, &params)?;
    }
    let peer = forward::take_target(api, rule.access, &mut params)?;
    if let Some(project) = params.one("project")? {
        caller.project = project;
    }
    if !(rule.spans_projects && params.clone().flag("all_projects")?) {
        // The sites of this cluster mean nothing in a peer.
        let site = if peer.is_some() { SiteRule::Closed } else { rule.site };
        let path = RawPathParams::from_request_parts(parts, &()).await.ok();
        let target = path.as_ref().and_then(|it| it.iter().next()).map_or("", |(_, value)| value);
        caller.by_site = check_access(api, caller, rule.access, site, target).await?;
    }
    // A dry run changes nothing, so it needs no audit record. Routes without dry runs reject the
    // parameter.
    if matches!(params.clone().flag("dry_run"), Ok(true)) {
        caller.audited.store(true, Ordering::Relaxed);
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
        let bytes = body::buffer(std::mem::take(&mut body), API_BODY_BYTES_MAX).await?;
        if peer.is_some() {
            return Ok(Admitted { body: bytes.into(), peer, _permit: permit });
        }
        caller.request = request_key(caller.user, parts, &bytes)?;
        parts.extensions.insert(BufferedBody(bytes));
    }
    parts.extensions.insert((caller.clone(), params));
    Ok(Admitted { body, peer, _permit: permit })
}

/// Authorizes a request, and only then charges it to its project's rate limit, so that outsiders
/// cannot use up that limit.
async fn check_access(
    api: &Api,
    caller: &Caller,
    access: RouteAccess,
    site: SiteRule,
    target: &str,
) -> Result<Option<SiteAdmission>, ApiError> {
    let decide = |state: &State| match authorize(state, caller, access) {
        Ok(()) => Ok(None),
        Err(denial) => authorize_by_site(state, caller, access, site, target, denial).map(Some),
    };
    let mut state = api.cluster.state();
    let mut decision = decide(&state);
    if let Err(denial) = decision {
        // This member may not have applied a new project or binding yet.
        let latest = Box::pin(api.cluster.read(Consistency::Linearizable));
        let Ok(Ok(latest)) = tokio::time::timeout(RECHECK_TIMEOUT, latest).await else {
            return Err(denial);
        };
        state = latest.state;
        decision = decide(&state);
    }
    let by_site = decision?;
    // A site's users can list any project, also one that has nothing in their site.
    if access.in_project()
        && !caller.is_delegated()
        && by_site != Some(SiteAdmission::List)
        && let Some(project) = state.project(caller.project.as_str())
    {
        api.limits.admit_project(project)?;
    }
    Ok(by_site)
}

fn accepts_html(request: &Parts) -> bool {
    let accept = request.headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    accept.is_some_and(|accept| accept.contains("text/html"))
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
