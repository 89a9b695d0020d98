//! Tells the peers behind the uplinks from those on a LAN or a VPN.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::{fs, io};

use socket2::{Domain, Socket, Type};

/// Whether the host reaches `peer` by a default route on one of `interfaces`, or not at all.
pub(super) fn is_behind<'a>(
    peer: SocketAddr,
    mut interfaces: impl Iterator<Item = &'a str>,
) -> bool {
    let peer = canonical(peer);
    let table = if peer.is_ipv4() { "/proc/net/route" } else { "/proc/net/ipv6_route" };
    if peer.ip().is_loopback()
        || has_route(&fs::read_to_string(table).unwrap_or_default(), peer.ip())
    {
        return false;
    }
    // A VPN can keep its routes in another table, but then it also gives another source address.
    let source = |interface| Some(bound_socket(interface, peer).ok()?.local_addr().ok()?.ip());
    source(None).is_none_or(|usual| interfaces.any(|it| source(Some(it)) == Some(usual)))
}

/// Returns a UDP socket that is connected to `peer`, through `interface` if there is one.
pub(super) fn bound_socket(interface: Option<&str>, peer: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(peer), Type::DGRAM, None)?;
    if let Some(interface) = interface {
        socket.bind_device(Some(interface.as_bytes()))?;
    }
    socket.connect(&peer.into())?;
    Ok(socket.into())
}

pub(super) fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

pub(super) fn index_of(interface: &str) -> Option<String> {
    fs::read_to_string(format!("/sys/class/net/{interface}/ifindex")).ok()
}

/// Whether `table`, in the format of `/proc/net/route` or `ipv6_route`, has a route to `ip` other than a default one.
fn has_route(table: &str, ip: IpAddr) -> bool {
    let v4 = |ip: Ipv4Addr, fields: &[&str]| {
        let hex = |at: usize| u32::from_str_radix(fields.get(at)?, 16).ok();
        let (destination, mask) = (hex(1)?, hex(7)?);
        Some(mask != 0 && u32::from_ne_bytes(ip.octets()) & mask == destination)
    };
    let v6 = |ip: Ipv6Addr, fields: &[&str]| {
        let hex = |at: usize| u128::from_str_radix(fields.get(at)?, 16).ok();
        let (destination, len) = (hex(0)?, hex(1)?);
        Some(len != 0 && u128::from((ip.to_bits() ^ destination).leading_zeros()) >= len)
    };
    table.lines().any(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        Some(true)
            == match ip {
                IpAddr::V4(ip) => v4(ip, &fields),
                IpAddr::V6(ip) => v6(ip, &fields),
            }
    })
}

#[cfg(target_endian = "little")]
#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_routes_do_not_count() {
        let v4 = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
                  eth0 00000000 010CA8C0 0003 0 0 0 00000000 0 0 0
                  eth0 000CA8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0";
        let v6 = "20010db8000000010000000000000000 40 00000000000000000000000000000000 00
                  00000000000000000000000000000000 00 00000000000000000000000000000000 00";
        let cases = [
            (v4, "192.168.12.7"),
            (v4, "192.168.13.7"),
            (v6, "2001:db8:0:1::5"),
            (v6, "2001:db8::5"),
        ];
        let found = cases.map(|(table, ip)| has_route(table, ip.parse().unwrap()));
        assert_eq!(found, [true, false, true, false]);
    }
}
