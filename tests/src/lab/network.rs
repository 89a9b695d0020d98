//! Network of a test fleet. One bridge has the IP addresses of all control-plane members. A veth
//! pair connects each host to the bridge.
//!
//! All interfaces are inside the fleet's own network namespaces. Several fleets can therefore use
//! the same addresses, and the machine's own network is unaffected.

use std::fmt;
use std::net::Ipv4Addr;

use anyhow::Result;

use super::namespace::NetNamespace;

/// The main network namespace of a test fleet. It contains the bridge `br0`, and the control-plane
/// members run in it.
#[derive(Debug)]
pub struct Network {
    pub net: NetNamespace,
    pub subnet: Subnet,
}

/// The subnet `10.77.N.0/24` of a test fleet. Only fleets that reach each other need different ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Subnet(pub u8);

impl Subnet {
    pub fn member_address(self, member: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.0, 10 + member)
    }

    pub fn host_address(self, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.0, 100 + host)
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "10.77.{}.0/24", self.0)
    }
}

impl Network {
    /// Creates the test fleet's network namespace and its bridge. The bridge gets one IP address
    /// for each control-plane member.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn create(lab: &str, members: u8, subnet: Subnet) -> Result<Self> {
        let net = NetNamespace::create(&namespace_name(lab))?;
        net.ip(&["link", "add", BRIDGE, "type", "bridge"])?;
        for member in 1..=members {
            let address = format!("{}/24", subnet.member_address(member));
            net.ip(&["addr", "add", &address, "dev", BRIDGE])?;
        }
        net.ip(&["link", "set", BRIDGE, "up"])?;
        Ok(Self { net, subnet })
    }

    /// Creates the host's network namespace and connects it to the bridge.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn attach_host(&self, lab: &str, host: u8) -> Result<NetNamespace> {
        let net = NetNamespace::create(&host_namespace_name(lab, host))?;
        self.attach(&net, host)?;
        Ok(net)
    }

    /// Connects `net` to the bridge, with the address of host number `host`.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn attach(&self, net: &NetNamespace, host: u8) -> Result<()> {
        let port = port(host);
        let peer = ["type", "veth", "peer", "name", "eth0", "netns", net.name()];
        self.net.ip(&[&["link", "add", &port], peer.as_slice()].concat())?;
        self.net.ip(&["link", "set", &port, "master", BRIDGE, "up"])?;
        net.ip(&["addr", "add", &format!("{}/24", self.subnet.host_address(host)), "dev", "eth0"])?;
        net.ip(&["link", "set", "eth0", "up"]).map(drop)
    }

    /// Partitions the host by taking its link down.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn cut(&self, host: u8) -> Result<()> {
        self.net.ip(&["link", "set", &port(host), "down"]).map(drop)
    }

    /// Brings the host's link back up.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn heal(&self, host: u8) -> Result<()> {
        self.net.ip(&["link", "set", &port(host), "up"]).map(drop)
    }
}

pub fn member_address(member: u8) -> Ipv4Addr {
    Subnet::default().member_address(member)
}

pub fn host_address(host: u8) -> Ipv4Addr {
    Subnet::default().host_address(host)
}

pub fn namespace_name(lab: &str) -> String {
    format!("nc-{lab}")
}

pub fn host_namespace_name(lab: &str, host: u8) -> String {
    format!("nc-{lab}-h{host}")
}

/// Returns the name of the test fleet that owns a network namespace, such as `demo` for
/// `nc-demo-h1`. Returns `None` for unrelated network namespaces.
pub fn lab_of(namespace: &str) -> Option<&str> {
    let rest = namespace.strip_prefix("nc-")?;
    let (lab, host) = rest.split_once('-').unwrap_or((rest, "h0"));
    let numbered = host.strip_prefix('h').is_some_and(|number| number.parse::<u8>().is_ok());
    (super::is_lab_name(lab) && numbered).then_some(lab)
}

pub(super) fn port(host: u8) -> String {
    format!("h{host}")
}

pub const BRIDGE: &str = "br0";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lab_namespaces_map_to_a_lab() {
        assert_eq!(lab_of(&namespace_name("demo")), Some("demo"));
        assert_eq!(lab_of(&host_namespace_name("demo", 3)), Some("demo"));
        for foreign in ["demo", "nc-", "nc-demo-x", "nc-demo-h", "nc-de.mo", "cni-demo", "nc-D"] {
            assert_eq!(lab_of(foreign), None, "{foreign}");
        }
    }
}
