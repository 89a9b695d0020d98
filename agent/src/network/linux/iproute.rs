//! Reads and changes interfaces and routes with iproute2. Field names follow its JSON output.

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
    pub(super) master: Option<String>,
    /// The parent of a VLAN device.
    pub(super) link: Option<String>,
    pub(super) linkinfo: Value,
    pub(super) addr_info: Vec<InterfaceAddress>,
    flags: Vec<String>,
    group: String,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct InterfaceAddress {
    pub(super) local: IpAddr,
    pub(super) prefixlen: u8,
    #[serde(default)]
    pub(super) noprefixroute: bool,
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
