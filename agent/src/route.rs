//! Finds the address from which this host reaches another.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Returns the local IP address that this host uses to reach `peers`, or `None`
/// if there is no route to any of them.
pub(crate) fn own_address(peers: impl IntoIterator<Item = SocketAddr>) -> Option<IpAddr> {
    peers.into_iter().find_map(|peer| {
        let any: IpAddr = match peer {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        // Connecting a UDP socket performs a route lookup without sending a packet.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(peer).ok()?;
        Some(socket.local_addr().ok()?.ip().to_canonical())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_address_follows_route_to_peers() {
        assert_eq!(
            own_address([(Ipv4Addr::LOCALHOST, 7410).into()]),
            Some(Ipv4Addr::LOCALHOST.into())
        );
        assert_eq!(own_address(None), None);
    }
}
