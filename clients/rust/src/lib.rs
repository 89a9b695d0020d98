//! Blocking HTTPS client for the API, shared by the CLI, the Terraform provider, tests and benchmarks.
//!
//! Each request first goes to the control-plane member that responded most recently. If that fails,
//! the client tries the other configured members. A mutating request keeps the same idempotency key
//! across retries, so the cluster never applies it twice.
//!
//! After a `503` or `429` response with `Retry-After`, the client retries for up to
//! [`RETRY_TIMEOUT`]. If no member is reachable, the client retries only if it has received a
//! response before, or with [`Client::always_retrying`].

mod client;
mod endpoint;
mod error;
pub mod events;
mod request;
mod response;
#[cfg(feature = "console")]
pub mod socket;
mod token;

pub use client::{Client, Credentials, JsonResult, RETRY_TIMEOUT, ResponseStream};
pub use endpoint::{Endpoint, trusted_roots};
pub use error::{ClientError, ConnectionError, EndpointError};
pub use request::{ApiRequest, encode};
pub use response::{JsonResponse, RawResponse};
pub use token::BearerToken;
pub use ureq::http::Method;
pub use ureq::tls::Certificate;
