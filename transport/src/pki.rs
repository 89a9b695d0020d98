//! The cluster's public key infrastructure: the CA, node identities, certificate verification and
//! TLS.

pub mod authority;
pub mod certificate;
pub mod identity;
pub(crate) mod pem_file;
mod reenrol;
pub mod revocation;
pub(crate) mod signature;
pub(crate) mod tls;
pub mod trust;

pub use tls::crypto_provider;
