//! Resolves the DNS names of members with the system resolver.
//!
//! DNS is not trusted: a peer is authenticated by its certificate, whatever its address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use novacron_protocol::DialAddress;

/// Maximum number of IP addresses that are tried for one name.
const ADDRESSES_MAX: usize = 8;

/// Failure to resolve a DNS name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot resolve {address}: {detail}")]
pub struct ResolveError {
    address: DialAddress,
    detail: String,
}

/// Returns at least one socket address for `address`. IPv4 addresses come first, because members
/// listen only on IPv4 by default.
///
/// # Errors
/// If the lookup fails or finds no address.
pub async fn resolve(address: &DialAddress) -> Result<Vec<SocketAddr>, ResolveError> {
    let failed = |detail: String| ResolveError { address: address.clone(), detail };
    let found = tokio::net::lookup_host(address.to_string()).await;
    let mut found: Vec<_> = found.map_err(|error| failed(error.to_string()))?.collect();
    if found.is_empty() {
        return Err(failed("the name has no IP address".to_owned()));
    }
    found.sort_by_key(SocketAddr::is_ipv6);
    found.dedup();
    found.truncate(ADDRESSES_MAX);
    Ok(found)
}

/// Returns the wildcard address to bind in order to dial all `peers`. A DNS name may resolve to
/// either IP version, so it selects a dual-stack socket if the kernel supports IPv6.
pub fn wildcard_for<'a>(mut peers: impl Iterator<Item = &'a DialAddress>) -> IpAddr {
    let is_ipv4_only = peers.all(|peer| peer.literal().is_some_and(|addr| addr.is_ipv4()));
    match is_ipv4_only || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_err() {
        true => Ipv4Addr::UNSPECIFIED.into(),
        false => Ipv6Addr::UNSPECIFIED.into(),
    }
}
