//! Reads and changes interfaces and routes with iproute2. Field names follow its JSON output.

use std::collections::BTreeMap;
use std::net::IpAddr;

use novacron_protocol::network::Cidr;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::network::command::{NetworkError, run};

/// Marks what NovaCron owns: it is the interface group, the routing table and the rule priority.
pub(super) const OWNER_ID: &str = "20035";

/// A snapshot of the host's network configuration.
#[derive(Debug)]
pub(super) struct KernelState {
    pub(super) links: Vec<Interface>,
    pub(super) routes: Vec<Route>,
    /// The source addresses that are routed by table [`OWNER_ID`].
    pub(super) rule_sources: Vec<IpAddr>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Interface {
    pub(super) ifname: String,
    pub(super) ifalias: String,
    pub(super) mtu: u32,
    /// The MAC address.
    pub(super) address: String,
    pub(super) link_type: String,
    pub(super) master: Option<String>,
    /// The parent of a VLAN device.
    pub(super) link: Option<String>,
    pub(super) linkinfo: Value,
    pub(super) addr_info: Vec<InterfaceAddress>,
    flags: Vec<String>,
    group: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct InterfaceAddress {
    pub(super) local: IpAddr,
    pub(super) prefixlen: u8,
    #[serde(default)]
    pub(super) noprefixroute: bool,
    #[serde(flatten)]
    pub(super) details: AddressDetails,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct AddressDetails {
    pub(super) scope: String,
    /// Whether it has a lifetime, as one from DHCP or a router advertisement does.
    pub(super) dynamic: bool,
    pub(super) temporary: bool,
    pub(super) metric: Option<u32>,
}

impl PartialEq for InterfaceAddress {
    fn eq(&self, other: &Self) -> bool {
        let key = |it: &Self| (it.local, it.prefixlen, it.noprefixroute);
        key(self) == key(other)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Route {
    dst: String,
    pub(super) dev: String,
    pub(super) gateway: Option<IpAddr>,
    pub(super) protocol: String,
    /// `None` for the main table.
    pub(super) table: Option<String>,
    /// `None` for a unicast route.
    #[serde(rename = "type")]
    kind: Option<String>,
    /// The paths of a multipath route, which has no `dev`.
    pub(super) nexthops: Vec<Route>,
    metric: Option<u32>,
    prefsrc: Option<IpAddr>,
    /// Only IPv6 routes have it.
    pref: Option<String>,
    flags: Vec<String>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

impl KernelState {
    pub(super) fn read() -> Result<Self, NetworkError> {
        let mut rules: Vec<Value> = query("ip", &format!("-4 rule show table {OWNER_ID}"))?;
        // The kernel may have no IPv6.
        let ipv6 = query::<Value>("ip", &format!("-6 rule show table {OWNER_ID}"));
        rules.extend(ipv6.unwrap_or_default());
        Ok(Self {
            links: query("ip", "-details address show")?,
            routes: query("ip", "route show table all")?,
            rule_sources: rules.iter().filter_map(|it| it["src"].as_str()?.parse().ok()).collect(),
        })
    }

    pub(super) fn link(&self, name: &str) -> Option<&Interface> {
        self.links.iter().find(|link| link.ifname == name)
    }

    /// Looks up an interface that NovaCron may change. Fails if another one has the name.
    pub(super) fn owned_link(&self, name: &str) -> Result<Option<&Interface>, NetworkError> {
        match self.link(name) {
            Some(link) if !link.is_owned() => Err(NetworkError::Invalid(format!(
                "interface {name} exists and does not belong to NovaCron"
            ))),
            link => Ok(link),
        }
    }

    /// Looks up an interface of the host's own. Fails if it is missing.
    pub(super) fn host_link(&self, name: &str) -> Result<&Interface, NetworkError> {
        let link = self.link(name).filter(|link| !link.is_owned());
        link.ok_or_else(|| NetworkError::Invalid(format!("the host has no interface {name}")))
    }
}

impl Interface {
    pub(super) fn is_owned(&self) -> bool {
        self.group == OWNER_ID && self.ifname.starts_with("nc")
    }

    /// Whether it is a bond, VLAN or bridge of the host's spec. To networks, it is one of the host's own.
    pub(super) fn is_managed(&self) -> bool {
        self.group == OWNER_ID && !self.is_owned()
    }

    pub(super) fn has_carrier(&self) -> bool {
        self.flags.iter().any(|flag| flag == "LOWER_UP")
    }

    pub(super) fn is_up(&self) -> bool {
        self.flags.iter().any(|flag| flag == "UP")
    }

    pub(super) fn is_kind(&self, kind: &str) -> bool {
        self.linkinfo["info_kind"] == kind
    }

    pub(super) fn is_vlan(&self, parent: &str, vlan: u16) -> bool {
        self.is_kind("vlan")
            && self.link.as_deref() == Some(parent)
            && self.linkinfo["info_data"]["id"] == vlan
    }
}

impl Route {
    /// Whether it is a unicast route that the kernel has not made by itself.
    pub(super) fn is_static(&self) -> bool {
        self.kind.is_none() && !matches!(&*self.protocol, "kernel" | "ra")
    }

    /// Returns an option that [`Self::moved_to`] would lose.
    pub(super) fn immovable_option(&self) -> Option<&str> {
        self.others.keys().map(String::as_str).find(|it| *it != "scope")
    }

    /// Returns the arguments of `ip` that change it to lead through `dev`.
    pub(super) fn moved_to(&self, dev: &str) -> String {
        let options = [
            self.gateway.map(|it| format!("via {it}")),
            self.table.as_ref().map(|it| format!("table {it}")),
            self.metric.map(|it| format!("metric {it}")),
            self.prefsrc.map(|it| format!("src {it}")),
            (!self.protocol.is_empty()).then(|| format!("protocol {}", self.protocol)),
            self.flags.iter().find(|it| *it == "onlink").cloned(),
        ];
        let options = Vec::from_iter(options.into_iter().flatten()).join(" ");
        let family = if self.pref.is_some() { 6 } else { 4 };
        format!("-{family} route replace {} dev {dev} {options}", self.dst)
    }

    /// Returns `None` for a default route.
    pub(super) fn destination(&self) -> Option<Cidr> {
        self.dst.parse().ok().or_else(|| self.dst.parse::<IpAddr>().ok().map(Cidr::from))
    }
}

/// Runs `ip` with `args`, which are separated by spaces.
pub(super) fn ip(args: &str) -> Result<(), NetworkError> {
    run("ip", &args.split_whitespace().collect::<Vec<_>>()).map(drop)
}

/// Runs `ip` or `bridge` with `args`, which are separated by spaces, and parses the listing.
pub(super) fn query<T: DeserializeOwned>(
    program: &str,
    args: &str,
) -> Result<Vec<T>, NetworkError> {
    let all: Vec<&str> = ["-json"].into_iter().chain(args.split_whitespace()).collect();
    serde_json::from_str(&run(program, &all)?).map_err(|error| NetworkError::Command {
        command: format!("{program} {args}"),
        detail: format!("unexpected output: {error}"),
    })
}
