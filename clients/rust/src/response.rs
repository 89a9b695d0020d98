//! Buffered API responses.

use std::time::{Duration, UNIX_EPOCH};

use novacron_api::{Problem, ProblemCode};
use novacron_protocol::{LogIndex, Timestamp};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http;

use crate::endpoint::Endpoint;
use crate::error::{ClientError, EndpointError};

/// A JSON response, both raw (`value`, which keeps unknown fields) and parsed (`view`).
#[derive(Debug, Clone)]
pub struct JsonResponse<T> {
    pub value: Value,
    pub view: T,
}

/// A fully buffered HTTP response.
#[derive(Debug)]
pub struct RawResponse {
    pub status: u16,
    pub endpoint: Endpoint,
    /// The member's wall clock, from the `Date` header.
    pub date: Option<Timestamp>,
    /// The Raft log index of the state that was read or written.
    pub index: Option<LogIndex>,
    pub body: Vec<u8>,
}

impl RawResponse {
    pub(crate) fn read(
        mut response: http::Response<ureq::Body>,
        endpoint: &Endpoint,
        bytes_max: u64,
    ) -> Result<Self, EndpointError> {
        let date = header(&response, "date")
            .and_then(|text| httpdate::parse_http_date(text).ok())
            .and_then(|date| date.duration_since(UNIX_EPOCH).ok())
            .map(|since| Timestamp(since.as_secs() * 1_000));
        let index =
            header(&response, novacron_api::INDEX_HEADER).and_then(|text| text.parse().ok());
        let body = response.body_mut().with_config().limit(bytes_max).read_to_vec();
        let body = body.map_err(|error| EndpointError::of(endpoint, &error))?;
        Ok(Self {
            status: response.status().as_u16(),
            endpoint: endpoint.clone(),
            date,
            index,
            body,
        })
    }

    /// Parses the body.
    ///
    /// # Errors
    /// [`ClientError::Malformed`] if it is not JSON of that shape.
    pub fn json<T: DeserializeOwned>(&self) -> Result<JsonResponse<T>, ClientError> {
        let malformed = |error: serde_json::Error| ClientError::Malformed {
            endpoint: self.endpoint.clone(),
            detail: error.to_string(),
        };
        let value: Value = serde_json::from_slice(&self.body).map_err(malformed)?;
        let view = T::deserialize(&value).map_err(malformed)?;
        Ok(JsonResponse { value, view })
    }

    /// Converts an error response into a [`ClientError`].
    pub(crate) fn into_error(self) -> ClientError {
        match serde_json::from_slice::<Problem>(&self.body) {
            Ok(problem) => ClientError::Rejected(Box::new(problem)),
            Err(_) if self.status == ProblemCode::Unavailable.status() => {
                let problem = Problem::new(ProblemCode::Unavailable, "the member is not ready");
                ClientError::Rejected(Box::new(problem))
            }
            Err(_) => ClientError::Malformed {
                endpoint: self.endpoint,
                detail: format!("HTTP status {} without valid error details", self.status),
            },
        }
    }
}

/// Parses `Retry-After` in seconds. Members never send the date form.
pub(crate) fn retry_after(response: &http::Response<ureq::Body>) -> Option<Duration> {
    header(response, "retry-after")?.trim().parse().ok().map(Duration::from_secs)
}

fn header<'a>(response: &'a http::Response<ureq::Body>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}
