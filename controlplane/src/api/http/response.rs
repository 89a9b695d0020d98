//! Builds successful API responses. Their headers tell the client how current the data is, for
//! example by giving its Raft log index.

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use novacron_api::{INDEX_HEADER, PREFIX, STALENESS_HEADER};
use novacron_controlplane_core::State;
use novacron_protocol::{LogIndex, OperationId};
use serde::Serialize;

use super::problem::ApiError;
use crate::cluster::StateView;

/// Initial size of a response body buffer, enough for the JSON of a typical resource.
const USUAL_BODY_BYTES: usize = 1 << 10;
const USUAL_HEADERS: usize = 8;

/// Return type of request handlers.
pub(crate) type ApiResult = Result<ApiResponse, ApiError>;

#[derive(Debug)]
pub(crate) struct ApiResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Vec<u8>,
}

impl ApiResponse {
    pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> Self {
        let mut body = Vec::with_capacity(USUAL_BODY_BYTES);
        serde_json::to_writer(&mut body, value).expect("response types serialize to JSON");
        Self::bytes(status, "application/json", body)
    }

    pub(crate) fn ok<T: Serialize>(value: &T) -> Self {
        Self::json(StatusCode::OK, value)
    }

    pub(crate) fn empty() -> Self {
        Self { status: StatusCode::NO_CONTENT, headers: HeaderMap::new(), body: Vec::new() }
    }

    pub(crate) fn bytes(status: StatusCode, media_type: &'static str, body: Vec<u8>) -> Self {
        let mut headers = HeaderMap::with_capacity(USUAL_HEADERS);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
        Self { status, headers, body }
    }

    /// Adds headers with the log index and the staleness of the state that was read.
    #[must_use]
    pub(crate) fn read_from(self, view: &StateView) -> Self {
        let staleness = u64::try_from(view.staleness.as_millis()).unwrap_or(u64::MAX);
        self.after(&view.state)
            .header(const { HeaderName::from_static(STALENESS_HEADER) }, staleness)
    }

    /// Adds a response header with the index of the last Raft log entry applied to `state`.
    #[must_use]
    pub(crate) fn after(self, state: &State) -> Self {
        self.header(const { HeaderName::from_static(INDEX_HEADER) }, state.applied().0)
    }

    #[must_use]
    pub(crate) fn etag(self, changed: LogIndex) -> Self {
        self.header(header::ETAG, format!("\"{changed}\""))
    }

    /// Sets the `Location` header to the operation's URL.
    #[must_use]
    pub(crate) fn follow(self, operation: OperationId) -> Self {
        self.header(header::LOCATION, format!("{PREFIX}/operations/{operation}"))
    }

    fn header(mut self, name: HeaderName, value: impl TryInto<HeaderValue>) -> Self {
        if let Ok(value) = value.try_into() {
            self.headers.insert(name, value);
        }
        self
    }
}

impl IntoResponse for ApiResponse {
    fn into_response(self) -> Response {
        let mut response = Response::new(Body::from(self.body));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers;
        response
    }
}
