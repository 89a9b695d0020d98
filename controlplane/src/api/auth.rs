//! Authentication and authorization of API requests.

pub(crate) mod authenticate;
pub(crate) mod authorize;
pub mod bearer;
pub(crate) mod caller;
pub(crate) mod cookies;
pub(crate) mod counts;
pub(crate) mod external;
pub(crate) mod hash_queue;
pub(crate) mod jwt;
pub mod ldap;
pub(crate) mod limits;
pub mod oidc;
pub(crate) mod password;
pub(crate) mod revocation;
pub(crate) mod site;
