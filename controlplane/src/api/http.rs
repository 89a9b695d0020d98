//! HTTP building blocks: the server, extractors, responses and errors.

pub(crate) mod body;
pub mod cork;
pub(crate) mod counts;
pub(crate) mod extract;
pub(crate) mod page;
pub(crate) mod problem;
pub(crate) mod response;
pub mod server;
