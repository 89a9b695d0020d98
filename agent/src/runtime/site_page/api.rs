//! The site page's API: `POST /api/request` takes a [`LocalRequest`] and returns a
//! [`LocalResponse`], and `/api/consoles/{vm}/{serial|vnc}` is a WebSocket.
//!
//! Every request carries the secret as a bearer token. Browsers cannot give a WebSocket one, so there
//! it is the second subprotocol. There are no cookies, so other web sites cannot make requests in a
//! user's name.

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use novacron_agent_core::site_gate::{GateRejection, SiteGate};
use novacron_daemon::clock;
use novacron_protocol::site::credential::DesiredCredential;
use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::console;
use crate::runtime::local_client::LocalClient;

const REQUEST_BYTES_MAX: usize = 4 << 10;
/// Maximum size of a WebSocket message from the client, large enough for pasted text.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// The first subprotocol that a console's client offers.
const SUBPROTOCOL: &str = "novacron";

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
    Router::new()
        .route("/api/request", post(handle_request))
        .route("/api/consoles/{vm}/{kind}", get(handle_console))
        .with_state(Arc::new(api))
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

async fn handle_console(
    State(api): State<Arc<PageApi>>,
    Extension(address): Extension<IpAddr>,
    Path((vm, kind)): Path<(String, String)>,
    headers: HeaderMap,
    upgrade: WebSocketUpgrade,
) -> Result<Response, PageError> {
    let offered = headers.get(header::SEC_WEBSOCKET_PROTOCOL).and_then(|it| it.to_str().ok());
    let secret = offered.and_then(|text| text.split(',').nth(1));
    let credential = api.authenticate(address, secret).await?;
    let kind = match kind.as_str() {
        "serial" => ConsoleKind::Serial,
        "vnc" => ConsoleKind::Vnc,
        _ => return Err(invalid("a console is `serial` or `vnc`")),
    };
    let origin = origin(&credential, address);
    let attached = api.client.attach(vm, kind, &origin).await;
    let (_, opened) = attached.map_err(|reason| PageError(StatusCode::CONFLICT, reason))?;
    let revoked = revoked(api.credentials_rx.clone(), credential);
    let upgrade = upgrade.protocols([SUBPROTOCOL]).max_message_size(MESSAGE_BYTES_MAX);
    Ok(upgrade.on_upgrade(move |socket| Box::pin(console::relay(socket, opened, revoked))))
}

/// Completes when this host no longer accepts `credential`.
async fn revoked(
    mut credentials_rx: watch::Receiver<Vec<DesiredCredential>>,
    credential: DesiredCredential,
) {
    let _ = credentials_rx.wait_for(|all| !all.contains(&credential)).await;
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
            | LocalRequest::Backups { .. }
            | LocalRequest::Restore { .. }
    )
}
