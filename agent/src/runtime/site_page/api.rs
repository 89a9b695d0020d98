//! The site page's API: `POST /api/request` takes a [`LocalRequest`] and returns a
//! [`LocalResponse`].
//!
//! Every request carries the secret as a bearer token. There are no cookies, so other web sites
//! cannot make requests in a user's name.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Json, Router};
use novacron_agent_core::site_gate::{GateRejection, SiteGate};
use novacron_daemon::clock;
use novacron_protocol::site::credential::DesiredCredential;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::runtime::local_client::LocalClient;

const REQUEST_BYTES_MAX: usize = 4 << 10;

struct PageApi {
    client: LocalClient,
    credentials_rx: watch::Receiver<Vec<DesiredCredential>>,
    gate: Mutex<SiteGate>,
}

/// An error response, with its `detail` as in RFC 9457.
struct PageError(StatusCode, String);

impl IntoResponse for PageError {
    fn into_response(self) -> Response {
        (self.0, Json(serde_json::json!({ "detail": self.1 }))).into_response()
    }
}

pub(super) fn routes(
    client: LocalClient,
    credentials_rx: watch::Receiver<Vec<DesiredCredential>>,
) -> Router {
    let api = PageApi { client, credentials_rx, gate: Mutex::default() };
    Router::new().route("/api/request", post(handle_request)).with_state(Arc::new(api))
}

impl PageApi {
    async fn authenticate(
        &self,
        address: IpAddr,
        secret: Option<&str>,
    ) -> Result<DesiredCredential, PageError> {
        let Some(secret) = secret else {
            let detail = "this request needs a site credential".to_owned();
            return Err(PageError(StatusCode::UNAUTHORIZED, detail));
        };
        let (now, credentials) = (clock::since_boot(), self.credentials_rx.borrow().clone());
        let checked = self.gate.lock().check(now, address, secret, &credentials);
        let unreported = self.gate.lock().poll_report(now);
        if let Some(count) = unreported {
            let message = format!("the site page refused {count} wrong credential(s)");
            let _ = self.client.record(None, message).await;
        }
        checked.map_err(|rejection| {
            let status = match rejection {
                GateRejection::Wrong => {
                    tracing::warn!(%address, "refused a wrong site credential");
                    StatusCode::UNAUTHORIZED
                }
                GateRejection::Throttled => StatusCode::TOO_MANY_REQUESTS,
            };
            PageError(status, rejection.to_string())
        })
    }
}

async fn handle_request(
    State(api): State<Arc<PageApi>>,
    Extension(address): Extension<IpAddr>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<LocalResponse>, PageError> {
    let authorization = headers.get(header::AUTHORIZATION).and_then(|it| it.to_str().ok());
    let secret = authorization.and_then(|text| text.strip_prefix("Bearer "));
    let credential = api.authenticate(address, secret).await?;
    let bytes = to_bytes(body, REQUEST_BYTES_MAX).await.map_err(invalid)?;
    let request: LocalRequest = serde_json::from_slice(&bytes).map_err(invalid)?;
    if !is_allowed(&request) {
        let detail = "a site credential does not allow this request".to_owned();
        return Err(PageError(StatusCode::FORBIDDEN, detail));
    }
    let origin = origin(&credential, address);
    match api.client.send(request, &origin).await {
        LocalResponse::Rejected(reason) => Err(PageError(StatusCode::CONFLICT, reason)),
        response => Ok(Json(response)),
    }
}

fn invalid(error: impl std::fmt::Display) -> PageError {
    PageError(StatusCode::BAD_REQUEST, format!("invalid request: {error}"))
}

/// Names the author of a request in the audit log.
fn origin(credential: &DesiredCredential, address: IpAddr) -> String {
    format!("with site credential {} from {address}", credential.name)
}

/// Whether a site credential is enough for `request`. All others need root on the host.
fn is_allowed(request: &LocalRequest) -> bool {
    matches!(
        request,
        LocalRequest::Site
            | LocalRequest::List
            | LocalRequest::Start { .. }
            | LocalRequest::Stop { .. }
            | LocalRequest::TakeOver { .. }
    )
}
