//! Authentication and authorization of API requests.

pub(crate) mod authenticate;
pub(crate) mod authorize;
pub mod bearer;
mod rate_limit;
