//! The settings of a managed network, and their validation.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use strum::Display;

use super::address::{AddressRange, Cidr, offset};
use super::hostname::GuestHostname;
use super::wireguard::OverlayEncryption;
use crate::{Bounded as _, Labels, LocalName, Name, SpecError};

/// The unspecified, loopback, link-local and multicast prefixes (RFC 6890).
const SPECIAL_PREFIXES: [&str; 7] =
    ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3", "::/8", "fe80::/10", "ff00::/8"];

/// A network that agents set up on their hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NetworkSpec {
    pub link: NetworkLink,
    /// At most one IPv4 and one IPv6 subnet. Without any, NovaCron assigns no addresses.
    #[serde(default)]
    pub subnets: Vec<Subnet>,
    /// Whether hosts serve DHCP and DNS. Otherwise cloud-init configures static addresses.
    #[serde(default = "enabled")]
    pub dhcp: bool,
    /// Upstream DNS servers. Defaults to the resolvers of each host.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub dns_servers: Vec<IpAddr>,
    /// DNS domain, in which a VM is `VM.PROJECT.DOMAIN`. Defaults to `novacron.internal`.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub domain: Option<GuestHostname>,
    /// MTU of the guests in bytes. Defaults to 1450 for VXLAN, to 1370 with encryption, and otherwise to 1500.
    #[serde(default)]
    pub mtu: Option<u16>,
    /// Labels that a host must have to get the network. Empty selects all hosts.
    #[serde(default)]
    pub host_selector: Labels,
    /// The projects that may use the network. Empty allows all.
    #[serde(default)]
    pub projects: Vec<Name>,
    /// Ports that hosts forward to VMs. Requires NAT.
    #[serde(default)]
    pub forwards: Vec<PortForward>,
    /// Encrypts a VXLAN overlay with WireGuard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<OverlayEncryption>,
}

const fn enabled() -> bool {
    true
}

/// How a network is connected on each host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display, utoipa::ToSchema)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum NetworkLink {
    /// A bridge that exists on each host.
    #[strum(to_string = "bridge {bridge}")]
    Bridge { bridge: LocalName },
    /// An IEEE 802.1Q VLAN on an interface of each host.
    #[strum(to_string = "VLAN {vlan} on {uplink}")]
    Vlan { uplink: LocalName, vlan: u16 },
    /// A private bridge on each host, with outbound NAT. It does not connect hosts.
    #[strum(to_string = "NAT")]
    Nat,
    /// A VXLAN overlay between hosts (RFC 7348).
    #[strum(to_string = "VXLAN")]
    Vxlan {
        /// Whether each host is the gateway of its own VMs, with outbound NAT.
        #[serde(default)]
        nat: bool,
    },
}

impl NetworkLink {
    /// Whether hosts route and masquerade the guests' outbound traffic.
    pub fn has_nat(&self) -> bool {
        matches!(self, Self::Nat | Self::Vxlan { nat: true })
    }

    /// Whether VMs on different hosts reach each other.
    pub fn spans_hosts(&self) -> bool {
        *self != Self::Nat
    }

    /// Whether the network includes machines outside the cluster.
    pub fn is_physical(&self) -> bool {
        matches!(self, Self::Bridge { .. } | Self::Vlan { .. })
    }

    pub fn is_overlay(&self) -> bool {
        matches!(self, Self::Vxlan { .. })
    }
}

/// A prefix from which VMs get addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Subnet {
    pub cidr: Cidr,
    /// The guests' default router. With NAT, that is the host, by default at the first address.
    #[serde(default)]
    #[schema(value_type = Option<String>)]
    pub gateway: Option<IpAddr>,
    /// Without NAT: the address at which hosts serve DHCP and DNS. The default is the highest one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub server: Option<IpAddr>,
    /// Addresses and ranges, such as `10.0.0.2-10.0.0.49`, that no VM gets.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub excluded: Vec<AddressRange>,
    /// Addresses that are kept for particular VMs, which need not exist.
    #[serde(default)]
    pub reservations: Vec<AddressReservation>,
}

impl Subnet {
    pub fn new(cidr: Cidr) -> Self {
        Self { cidr, gateway: None, server: None, excluded: Vec::new(), reservations: Vec::new() }
    }
}

/// An address that only the VM with this name gets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddressReservation {
    #[schema(value_type = String)]
    pub address: IpAddr,
    pub project: Name,
    pub vm: Name,
}

/// Forwards a port of whichever host runs a VM to that VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PortForward {
    pub protocol: ForwardProtocol,
    pub host_port: u16,
    pub project: Name,
    pub vm: Name,
    /// The port in the guest.
    pub port: u16,
}

/// The transport protocol of a forwarded port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Display)]
#[serde(rename_all = "lowercase")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "lowercase")]
pub enum ForwardProtocol {
    Tcp,
    Udp,
}

impl NetworkSpec {
    /// Creates the spec of a network for all hosts and projects, with default settings.
    pub fn new(link: NetworkLink, subnets: impl IntoIterator<Item = Cidr>) -> Self {
        Self {
            link,
            subnets: subnets.into_iter().map(Subnet::new).collect(),
            dhcp: true,
            dns_servers: Vec::new(),
            domain: None,
            mtu: None,
            host_selector: Labels::default(),
            projects: Vec::new(),
            forwards: Vec::new(),
            encryption: None,
        }
    }

    /// Returns the guests' MTU in bytes. VXLAN over IPv4 adds 50 bytes to each frame, and WireGuard
    /// up to 80.
    pub fn effective_mtu(&self) -> u16 {
        self.mtu.unwrap_or(match self.encryption {
            Some(_) => 1370,
            None if self.link.is_overlay() => 1450,
            None => 1500,
        })
    }

    pub fn effective_domain(&self) -> GuestHostname {
        self.domain.clone().unwrap_or_else(|| "novacron.internal".parse().expect("a valid name"))
    }

    /// Whether hosts serve DHCP and DNS.
    pub fn serves_dhcp(&self) -> bool {
        self.dhcp && !self.subnets.is_empty()
    }

    pub fn allows(&self, project: &Name) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }

    /// Returns the default router of the guests in `subnet`.
    pub fn gateway(&self, subnet: &Subnet) -> Option<IpAddr> {
        subnet.gateway.or_else(|| self.link.has_nat().then(|| subnet.cidr.usable().first))
    }

    /// Returns the address at which every host serves its own guests in `subnet`: the gateway with
    /// NAT, and otherwise by default the highest usable address that is not the gateway.
    pub fn server(&self, subnet: &Subnet) -> IpAddr {
        let last = subnet.cidr.usable().last;
        match self.gateway(subnet) {
            Some(gateway) if self.link.has_nat() => gateway,
            Some(gateway) if gateway == last => subnet.server.unwrap_or(offset(last, -1)),
            _ => subnet.server.unwrap_or(last),
        }
    }

    /// Returns `subnet` with the prefix `cidr`, if the two overlap. The gateway and the server stay
    /// where the guests know them, as far as `cidr` contains them.
    pub fn resize(&self, subnet: &Subnet, cidr: Cidr) -> Option<Subnet> {
        let mut resized = Subnet { cidr, gateway: None, server: None, ..subnet.clone() };
        let fits = |address: &IpAddr| cidr.usable().contains(*address);
        if subnet.gateway.is_some() || self.gateway(&resized) != self.gateway(subnet) {
            resized.gateway = self.gateway(subnet).filter(fits);
        }
        if self.dhcp && self.server(&resized) != self.server(subnet) {
            resized.server = Some(self.server(subnet)).filter(fits);
        }
        cidr.overlaps(subnet.cidr).then_some(resized)
    }

    /// Returns the disjoint, ascending ranges of `subnet` whose addresses VMs can have.
    pub fn assignable(&self, subnet: &Subnet) -> Vec<AddressRange> {
        let own = self.gateway(subnet).into_iter().chain(self.dhcp.then(|| self.server(subnet)));
        let mut holes = subnet.excluded.clone();
        holes.extend(own.map(AddressRange::from));
        holes.sort_unstable();
        let AddressRange { mut first, last } = subnet.cidr.usable();
        let mut ranges = Vec::new();
        for hole in holes {
            ranges.push(AddressRange { first, last: offset(hole.first, -1).min(last) });
            first = first.max(offset(hole.last, 1));
        }
        ranges.push(AddressRange { first, last });
        ranges.retain(|range| range.first <= range.last);
        ranges
    }

    /// Checks the rules that do not depend on other objects.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn check(&self) -> Result<(), SpecError> {
        self.breaches().into_iter().next().map_or(Ok(()), Err)?;
        match self.subnets.as_slice() {
            [] if self.link.has_nat() => return invalid("subnets", "must not be empty with NAT"),
            [one, other] if one.cidr.is_ipv4() == other.cidr.is_ipv4() => {
                return invalid("subnets", "must have at most one IPv4 and one IPv6 subnet");
            }
            _ => {}
        }
        for (at, subnet) in self.subnets.iter().enumerate() {
            self.check_subnet(subnet).map_err(|error| error.within(at).within("subnets"))?;
        }
        self.check_forwards()?;
        self.check_encryption()
    }

    /// Whether WireGuard or a port forward of this network takes UDP port `port` of its hosts.
    pub fn takes_udp_port(&self, port: u16) -> bool {
        self.encryption.as_ref().is_some_and(|it| it.port == port) || self.forwards_udp_port(port)
    }

    fn forwards_udp_port(&self, port: u16) -> bool {
        self.forwards.iter().any(|it| (it.protocol, it.host_port) == (ForwardProtocol::Udp, port))
    }

    fn check_encryption(&self) -> Result<(), SpecError> {
        let Some(OverlayEncryption { port, hubs }) = &self.encryption else { return Ok(()) };
        if !self.link.is_overlay() {
            return invalid("encryption", "must not be set for a network without VXLAN");
        }
        if *port == 4789 || self.forwards_udp_port(*port) {
            return invalid("encryption/port", "must not be that of VXLAN or of a port forward");
        }
        for (at, hub) in hubs.iter().enumerate() {
            if hubs[..at].iter().any(|other| other.host == hub.host) {
                return invalid("encryption/hubs", format!("names host {} twice", hub.host));
            }
            let address = hub.address.to_canonical();
            if address.is_loopback() || address.is_unspecified() || address.is_multicast() {
                let message = format!("must not have {address}, which no other host can reach");
                return invalid("encryption/hubs", message);
            }
        }
        Ok(())
    }

    fn check_subnet(&self, subnet: &Subnet) -> Result<(), SpecError> {
        let cidr = subnet.cidr;
        let (min, max) = if cidr.is_ipv4() { (8, 30) } else { (64, 120) };
        if !(min..=max).contains(&cidr.prefix_len()) {
            return invalid("cidr", format!("must have a prefix length of {min} to {max}"));
        }
        let mut special = SPECIAL_PREFIXES.iter().filter_map(|it| it.parse::<Cidr>().ok());
        if let Some(special) = special.find(|it| it.overlaps(cidr)) {
            return invalid("cidr", format!("overlaps the special-purpose prefix {special}"));
        }
        if subnet.gateway.is_some_and(|gateway| !cidr.usable().contains(gateway)) {
            return invalid("gateway", format!("must be in {}", cidr.usable()));
        }
        if subnet.server.is_some() && self.link.has_nat() {
            return invalid(
                "server",
                "must not be set with NAT, where the gateway serves DHCP and DNS",
            );
        }
        if subnet.server.is_some_and(|it| !cidr.usable().contains(it) || Some(it) == subnet.gateway)
        {
            return invalid("server", format!("must be in {}, and not the gateway", cidr.usable()));
        }
        if subnet.excluded.iter().any(|it| !cidr.contains(it.first) || !cidr.contains(it.last)) {
            return invalid("excluded", format!("must be in {cidr}"));
        }
        let ranges = self.assignable(subnet);
        for (at, AddressReservation { address, .. }) in subnet.reservations.iter().enumerate() {
            let field = format!("reservations/{at}/address");
            if !ranges.iter().any(|range| range.contains(*address)) {
                return invalid(&field, format!("must be an address of {cidr} that VMs can have"));
            }
            if subnet.reservations[..at].iter().any(|other| other.address == *address) {
                return invalid(&field, format!("reserves {address} twice"));
            }
        }
        Ok(())
    }

    fn check_forwards(&self) -> Result<(), SpecError> {
        if !self.forwards.is_empty() && !self.link.has_nat() {
            return invalid("forwards", "must be empty for a network without NAT");
        }
        for (at, forward) in self.forwards.iter().enumerate() {
            let field = format!("forwards/{at}/host_port");
            if self.forwards[..at].iter().any(|other| other.conflicts_with(forward)) {
                return invalid(&field, format!("forwards port {} twice", forward.host_port));
            }
        }
        Ok(())
    }
}

impl PortForward {
    /// Whether both use the same host port.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        (self.protocol, self.host_port) == (other.protocol, other.host_port)
    }
}

fn invalid(field: &str, message: impl Into<String>) -> Result<(), SpecError> {
    Err(SpecError { field: field.to_owned(), message: message.into() })
}
