//! Encryption of overlay networks. VXLAN then runs inside a WireGuard interface of the network's own.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

use crate::Name;

/// Bytes that VXLAN over IPv4 adds to a guest's packet (RFC 7348, section 5).
pub const VXLAN_OVERHEAD: u16 = 50;
/// Prefix length of the addresses in the tunnels of one network.
pub const TUNNEL_PREFIX_LEN: u8 = 20;

/// How the hosts of an overlay encrypt its traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OverlayEncryption {
    /// The UDP port of WireGuard on each host. Networks that share a host need different ports.
    #[serde(default = "default_port")]
    pub port: u16,
    /// Hosts that all sites reach. One of them at a time passes on the traffic between sites, which it
    /// can read. Without any, hosts connect to each other's own addresses.
    #[serde(default)]
    pub hubs: Vec<OverlayHub>,
}

const fn default_port() -> u16 {
    51_820
}

impl Default for OverlayEncryption {
    fn default() -> Self {
        Self { port: default_port(), hubs: Vec::new() }
    }
}

impl OverlayEncryption {
    /// Returns the address in the tunnel of the host with `slot`, which is between 1 and 4,094.
    ///
    /// It is in the reserved block 240.0.0.0/4 (RFC 1112, section 4), which no guest subnet may overlap.
    /// The port makes it unique on a host.
    pub fn tunnel_address(&self, slot: u16) -> Ipv4Addr {
        Ipv4Addr::from_bits(0xf000_0000 | u32::from(self.port) << 12 | u32::from(slot))
    }
}

/// A host that hosts behind NAT can reach.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OverlayHub {
    pub host: Name,
    /// The address at which other sites reach the host, such as that of a router which forwards the port.
    #[schema(value_type = String)]
    pub address: IpAddr,
}

/// A WireGuard public key. Its text is Base64, as in wg(8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WireGuardKey(pub [u8; 32]);

impl FromStr for WireGuardKey {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bytes = BASE64_STANDARD.decode(text).ok().and_then(|it| it.try_into().ok());
        bytes.map(Self).ok_or("a WireGuard key is 32 bytes in Base64")
    }
}

impl TryFrom<String> for WireGuardKey {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<WireGuardKey> for String {
    fn from(key: WireGuardKey) -> Self {
        BASE64_STANDARD.encode(key.0)
    }
}

impl fmt::Display for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from(*self))
    }
}

/// The WireGuard interface of one network on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredTunnel {
    pub port: u16,
    /// `None` while the host has no VM on the network and is no hub, or has not reported its key.
    pub address: Option<Ipv4Addr>,
    pub peers: Vec<TunnelPeer>,
}

/// A host with which this host exchanges WireGuard packets directly.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TunnelPeer {
    pub host: Name,
    pub key: WireGuardKey,
    /// `None` if the peer may be behind NAT, and has to connect first.
    pub endpoint: Option<SocketAddr>,
    /// Whether to keep the path open, so that the peer reaches this host through a NAT.
    pub keep_alive: bool,
    /// The peer's address in the tunnel, and those of the hosts that are reached through it.
    pub addresses: Vec<Ipv4Addr>,
}
