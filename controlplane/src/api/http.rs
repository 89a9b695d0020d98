//! HTTP building blocks: the server, extractors, responses and errors.

pub(crate) mod body;
pub(crate) mod cache;
pub(crate) mod concurrency;
pub mod cork;
pub(crate) mod extract;
pub(crate) mod page;
pub(crate) mod problem;
mod response;
pub mod server;

pub(crate) use extract::{Json, OptionalJson, QueryParams};
pub(crate) use problem::ApiError;
pub(crate) use response::{ApiResponse, ApiResult};
pub(crate) use server::ShutdownSignal;
