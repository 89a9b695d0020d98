//! The admin API: HTTPS and JSON under `/api/v1`.
//!
//! ```text
//! server (TLS, HTTP, limits) -> routes -> middleware (request id, errors) -> auth (user, role)
//!     -> handler (crud, or v1 for a kind's own verbs) -> ClusterHandle::{read, propose}
//! ```
//! A handler either responds from one snapshot of the state, or proposes one command and responds
//! from the resulting state. Every error is a problem document (RFC 9457) with a stable code.

pub(crate) mod audit;
pub mod auth;
mod context;
mod crud;
mod dashboard;
mod diff;
mod find;
pub(crate) mod forward;
pub mod http;
mod middleware;
mod openapi;
mod request;
mod routes;
mod tunnel;
mod v1;

use std::sync::Arc;

use axum::Router;

pub use auth::bearer::BearerToken;
pub use context::ApiContext;
pub use http::server::serve;
pub(crate) use tunnel::tunnel_router;

/// Builds the API router. Pass it to [`serve`].
pub fn router(context: ApiContext) -> Router {
    let table = v1::routes();
    let router = |api| v1::routes().into_router().with_state(api);
    let api =
        context::Api::new(context, table.kinds(), || openapi::document(&v1::routes()), router);
    table.into_router().with_state(Arc::new(api))
}
