//! Authentication and authorization of API requests.

pub(crate) mod authenticate;
pub mod bearer;
pub(crate) mod rate_limit;
