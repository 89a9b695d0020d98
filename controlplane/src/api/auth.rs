//! Authentication and authorization of API requests.

pub(crate) mod audit;
pub(crate) mod authenticate;
pub(crate) mod authorize;
pub mod bearer;
pub(crate) mod limits;
pub(crate) mod caller;
mod rate_limit;
pub mod oidc;
pub(crate) mod cookies;
pub(crate) mod counts;
mod hash_queue;
pub(crate) mod jwt;
pub(crate) mod password;
pub(crate) mod revocation;
