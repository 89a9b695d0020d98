//! The options of `network create` and `network edit`.

use std::mem;
use std::net::IpAddr;

use novacron_protocol::network::hostname::GuestHostname;
use novacron_protocol::network::wireguard::OverlayHub;
use novacron_protocol::network::{
    AddressRange, AddressReservation, Cidr, NetworkLink, NetworkSpec, Subnet,
};
use novacron_protocol::{Labels, LocalName, Name};

use crate::commands::resource::with_site;
use crate::error::{CliError, CliResult};

#[derive(Debug, clap::Args)]
pub(crate) struct NetworkSettings {
    /// Give guests outbound access through their host; without --vxlan, hosts are not connected
    #[arg(long)]
    nat: bool,
    /// Connect the hosts with a VXLAN overlay
    #[arg(long)]
    vxlan: bool,
    /// Encrypt the overlay with WireGuard, as --hub and --wireguard-port also do
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    encrypted: Option<bool>,
    /// Connect sites behind NAT through this host, which they reach at this address (repeatable)
    #[arg(long, value_name = "HOST=ADDRESS", value_parser = parse_hub)]
    hub: Vec<OverlayHub>,
    /// Use this UDP port for WireGuard instead of 51820
    #[arg(long, value_name = "PORT")]
    wireguard_port: Option<u16>,
    /// Use this existing bridge of each host
    #[arg(long, conflicts_with_all = ["nat", "vxlan", "vlan", "uplink"])]
    bridge: Option<LocalName>,
    /// Use this VLAN on the uplink
    #[arg(long, value_name = "ID", conflicts_with_all = ["nat", "vxlan"])]
    vlan: Option<u16>,
    /// Carry the VLAN on this interface of each host
    #[arg(long, value_name = "INTERFACE", conflicts_with_all = ["nat", "vxlan"])]
    uplink: Option<LocalName>,
    /// Assign addresses from this prefix (once each for IPv4 and IPv6)
    #[arg(long, value_name = "CIDR")]
    subnet: Vec<Cidr>,
    /// Give guests this default router (once per subnet)
    #[arg(long, value_name = "ADDRESS")]
    gateway: Vec<IpAddr>,
    /// Never assign this address or range (repeatable)
    #[arg(long, value_name = "FIRST[-LAST]")]
    exclude: Vec<AddressRange>,
    /// Serve DHCP and DNS, as by default; with false, cloud-init sets static addresses
    #[arg(long, value_name = "BOOL")]
    dhcp: Option<bool>,
    /// Use this upstream DNS server (repeatable)
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<IpAddr>,
    /// Name VMs VM.PROJECT.DOMAIN instead of VM.PROJECT.novacron.internal
    #[arg(long)]
    domain: Option<GuestHostname>,
    /// Set the guests' MTU instead of 1500, 1450 for VXLAN, or 1370 with encryption
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    /// Use only hosts with this label (repeatable)
    #[arg(long, value_name = "KEY=VALUE")]
    host_label: Vec<String>,
    /// Use only the hosts of this site; other sites may then use the same subnets
    #[arg(long)]
    site: Option<Name>,
    /// Allow only this project (repeatable)
    #[arg(long, value_name = "PROJECT")]
    allow_project: Vec<Name>,
}

fn parse_hub(text: &str) -> Result<OverlayHub, &'static str> {
    let hub = text.split_once('=').and_then(|(host, address)| {
        Some(OverlayHub { host: host.parse().ok()?, address: address.parse().ok()? })
    });
    hub.ok_or("expected a host's name and an IP address, as in dc1=203.0.113.7")
}

/// A repeatable option whose list `network edit --clear` empties.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum NetworkList {
    Subnet,
    Gateway,
    Exclude,
    Dns,
    HostLabel,
    AllowProject,
    Hub,
}

impl NetworkList {
    pub(super) fn clear(self, spec: &mut NetworkSpec) {
        match self {
            Self::Subnet => spec.subnets.clear(),
            Self::Gateway => spec.subnets.iter_mut().for_each(|it| it.gateway = None),
            Self::Exclude => spec.subnets.iter_mut().for_each(|it| it.excluded.clear()),
            Self::Dns => spec.dns_servers.clear(),
            Self::HostLabel => spec.host_selector = Labels::default(),
            Self::AllowProject => spec.projects.clear(),
            Self::Hub => spec.encryption.iter_mut().for_each(|it| it.hubs.clear()),
        }
    }
}

impl NetworkSettings {
    pub(super) fn has_type(&self) -> bool {
        self.nat || self.vxlan || self.bridge.is_some() || self.vlan.is_some()
    }

    /// Overwrites the settings of `spec` for which an option was given.
    pub(super) fn apply(self, spec: &mut NetworkSpec) -> CliResult {
        spec.link = self.link(&spec.link)?;
        let has_settings = !self.hub.is_empty() || self.wireguard_port.is_some();
        if self.encrypted == Some(false) {
            if has_settings {
                return Err(CliError::new("--hub and --wireguard-port need encryption"));
            }
            spec.encryption = None;
        } else if has_settings || self.encrypted.is_some() {
            let encryption = spec.encryption.get_or_insert_default();
            encryption.port = self.wireguard_port.unwrap_or(encryption.port);
            if !self.hub.is_empty() {
                encryption.hubs = self.hub;
            }
        }
        if !self.subnet.is_empty() {
            let old = mem::take(&mut spec.subnets);
            for cidr in self.subnet {
                let kept = old.iter().find_map(|it| spec.resize(it, cidr));
                spec.subnets.push(kept.unwrap_or_else(|| Subnet::new(cidr)));
            }
        }
        for gateway in self.gateway {
            subnet_of(spec, gateway)?.gateway = Some(gateway);
        }
        if !self.exclude.is_empty() {
            spec.subnets.iter_mut().for_each(|subnet| subnet.excluded.clear());
        }
        for range in self.exclude {
            subnet_of(spec, range.first)?.excluded.push(range);
        }
        spec.dhcp = self.dhcp.unwrap_or(spec.dhcp);
        spec.domain = self.domain.or(spec.domain.take());
        spec.mtu = self.mtu.or(spec.mtu);
        if !self.dns.is_empty() {
            spec.dns_servers = self.dns;
        }
        if !self.allow_project.is_empty() {
            spec.projects = self.allow_project;
        }
        let host_labels = with_site(&self.host_label, self.site.as_ref());
        if !host_labels.is_empty() {
            spec.host_selector = Labels::from_pairs(host_labels.iter().map(String::as_str))
                .map_err(|error| CliError::new(format!("invalid --host-label: {error}")))?;
        }
        Ok(())
    }

    fn link(&self, old: &NetworkLink) -> CliResult<NetworkLink> {
        use NetworkLink::{Bridge, Nat, Vlan, Vxlan};
        Ok(match (self.bridge.clone(), self.vlan, self.uplink.clone(), old.clone()) {
            (Some(bridge), ..) => Bridge { bridge },
            (_, Some(vlan), Some(uplink), _)
            | (_, Some(vlan), None, Vlan { uplink, .. })
            | (_, None, Some(uplink), Vlan { vlan, .. }) => Vlan { uplink, vlan },
            _ if self.vxlan || (self.nat && old.is_overlay()) => Vxlan { nat: self.nat },
            _ if self.nat => Nat,
            (_, None, None, old) => old,
            _ => return Err(CliError::new("a VLAN needs both --vlan and --uplink")),
        })
    }
}

/// Finds the subnet that contains `address`.
pub(super) fn subnet_of(spec: &mut NetworkSpec, address: IpAddr) -> CliResult<&mut Subnet> {
    (spec.subnets.iter_mut().find(|subnet| subnet.cidr.contains(address)))
        .ok_or_else(|| CliError::new(format!("{address} is in no subnet of the network")))
}

/// Refuses an address that is both reserved and excluded, in the terms of the options.
pub(super) fn check_reservations(spec: &NetworkSpec) -> CliResult {
    for subnet in &spec.subnets {
        for AddressReservation { address, project, vm } in &subnet.reservations {
            if let Some(range) = subnet.excluded.iter().find(|range| range.contains(*address)) {
                let cause = format!("cannot both exclude {range} and reserve {address}");
                return Err(CliError::new(format!("{cause} for VM {project}/{vm}"))
                    .hint("change --exclude, or use `novacron network reserve --remove`"));
            }
        }
    }
    Ok(())
}
