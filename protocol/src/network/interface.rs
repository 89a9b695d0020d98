//! The bonds, bridges and VLANs that a host makes from its NICs, and the state of its interfaces.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::LocalName;
use crate::limits::{
    BOND_PORTS_MAX, HOST_INTERFACES_MAX, INTERFACE_ADDRESSES_MAX, MTU_MAX, MTU_MIN,
};
use crate::types::repr::serde_as_text;

/// `IFNAMSIZ` of Linux, without the terminating zero.
const NAME_LEN_MAX: usize = 15;

/// An interface that NovaCron makes on a host.
///
/// A bond or bridge also takes over the static addresses and the routes of its ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostInterface {
    /// At most 15 characters. Names that start with `nc` are reserved.
    pub name: LocalName,
    pub link: InterfaceLink,
    /// In bytes. The default is 1500 for a bond, and the parent's for a VLAN. A bridge has its port's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
    /// Up to four further addresses of the host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<HostAddress>,
}

/// The type of a [`HostInterface`], and the interfaces below it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum InterfaceLink {
    /// One to eight NICs that act as one.
    Bond {
        ports: Vec<LocalName>,
        #[serde(default)]
        mode: BondMode,
    },
    /// An IEEE 802.1Q VLAN on a NIC or bond.
    Vlan { parent: LocalName, vlan: u16 },
    /// A bridge for VMs, on a NIC, bond or VLAN. Without a port, it stays within the host.
    Bridge { port: Option<LocalName> },
}

/// How a bond uses its NICs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[derive(strum::Display, strum::EnumString)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum BondMode {
    /// One NIC at a time. Works with any switch.
    #[default]
    ActiveBackup,
    /// All NICs at once, by IEEE 802.3ad. The switch must be set up for it.
    Lacp,
}

/// An address with the prefix length of its subnet, such as `10.0.0.5/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ToSchema, derive_more::Display)]
#[schema(value_type = String, example = "10.0.0.5/24")]
pub struct HostAddress(IpNet);

/// Error parsing a [`HostAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be a unicast address with a prefix length, such as 10.0.0.5/24")]
pub struct HostAddressSyntaxError;

impl HostAddress {
    /// Returns `None` unless a NIC can have `ip`, and `prefix_len` is valid and not zero.
    pub fn new(ip: IpAddr, prefix_len: u8) -> Option<Self> {
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast();
        IpNet::new(ip, prefix_len).ok().filter(|_| prefix_len > 0 && !is_special).map(Self)
    }

    pub fn ip(self) -> IpAddr {
        self.0.addr()
    }
}

impl FromStr for HostAddress {
    type Err = HostAddressSyntaxError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let net = text.parse::<IpNet>().ok();
        net.and_then(|it| Self::new(it.addr(), it.prefix_len())).ok_or(HostAddressSyntaxError)
    }
}

serde_as_text!(HostAddress);

impl InterfaceLink {
    /// Returns the interfaces whose whole traffic it takes. A VLAN's parent is not among them.
    pub fn ports(&self) -> &[LocalName] {
        match self {
            Self::Bond { ports, .. } => ports,
            Self::Vlan { .. } => &[],
            Self::Bridge { port } => port.as_slice(),
        }
    }

    /// Returns a number that is higher than that of each type of interface that can be below it.
    pub const fn layer(&self) -> u8 {
        match self {
            Self::Bond { .. } => 0,
            Self::Vlan { .. } => 1,
            Self::Bridge { .. } => 2,
        }
    }

    /// Returns its ports, or its parent.
    pub fn lower(&self) -> &[LocalName] {
        match self {
            Self::Vlan { parent, .. } => std::slice::from_ref(parent),
            _ => self.ports(),
        }
    }
}

impl HostInterface {
    /// Returns the one of `all` that has the port `name`.
    pub fn master_of<'a>(all: &'a [Self], name: &str) -> Option<&'a Self> {
        all.iter().find(|it| it.link.ports().iter().any(|port| port.as_str() == name))
    }

    /// Returns why `all` cannot be the interfaces of one host.
    pub fn first_error(all: &[Self]) -> Option<String> {
        if all.len() > HOST_INTERFACES_MAX {
            return Some(format!("a host can have at most {HOST_INTERFACES_MAX} interfaces"));
        }
        let (mut names, mut ports, mut ips) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        all.iter().find_map(|it| {
            let reason = if !names.insert(it.name.as_str()) {
                "is listed twice".to_owned()
            } else if let Some(port) = it.link.ports().iter().find(|it| !ports.insert(it.as_str()))
            {
                format!("cannot have {port}, which is a port already")
            } else if let Some(address) = it.addresses.iter().find(|it| !ips.insert(it.ip())) {
                format!("repeats the address {address}")
            } else {
                it.error(all)?
            };
            Some(format!("interface {} {reason}", it.name))
        })
    }

    fn error(&self, all: &[Self]) -> Option<String> {
        let is_invalid =
            |it: &&LocalName| it.as_str().len() > NAME_LEN_MAX || it.as_str().starts_with("nc");
        if let Some(name) = self.link.lower().iter().chain([&self.name]).find(is_invalid) {
            return Some(format!(
                "cannot use the name {name}: it must have at most {NAME_LEN_MAX} characters, and not start with `nc`"
            ));
        }
        let mut below = all.iter().filter(|it| self.link.lower().contains(&it.name));
        if let Some(other) = below.find(|it| it.link.layer() >= self.link.layer()) {
            return Some(format!(
                "cannot be on {}: the order is NIC, bond, VLAN, bridge",
                other.name
            ));
        }
        let master = |name: &LocalName| Self::master_of(all, name.as_str());
        let is_bond = |it: &Self| matches!(it.link, InterfaceLink::Bond { .. });
        Some(match &self.link {
            InterfaceLink::Bond { ports, .. } if !(1..=BOND_PORTS_MAX).contains(&ports.len()) => {
                format!("needs 1 to {BOND_PORTS_MAX} ports")
            }
            InterfaceLink::Vlan { vlan: 0 | 4095.., .. } => {
                "needs a VLAN from 1 to 4094".to_owned()
            }
            InterfaceLink::Vlan { parent, .. } if master(parent).is_some_and(is_bond) => {
                format!("must be on the bond of {parent}")
            }
            InterfaceLink::Bridge { .. } if self.mtu.is_some() => {
                "is a bridge, which has the MTU of its port".to_owned()
            }
            _ if self.mtu.is_some_and(|mtu| !(MTU_MIN..=MTU_MAX).contains(&mtu)) => {
                format!("needs an MTU from {MTU_MIN} to {MTU_MAX}")
            }
            _ if self.addresses.len() > INTERFACE_ADDRESSES_MAX => {
                format!("can have at most {INTERFACE_ADDRESSES_MAX} addresses")
            }
            _ if self.addresses.is_empty() => return None,
            _ => format!("is a port; give its addresses to {}", master(&self.name)?.name),
        })
    }
}

/// What a host reports about its interfaces.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InterfaceReport {
    pub links: Vec<ObservedLink>,
    /// The interfaces that have passed their trial.
    pub applied: Vec<HostInterface>,
    /// What is wrong with those, such as a port without a carrier.
    pub fault: Option<String>,
    /// The interfaces that the host could not change to, and why.
    pub rejected: Option<(Vec<HostInterface>, String)>,
}

/// A NIC, bond, VLAN or bridge of a host, whoever has made it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ObservedLink {
    pub name: LocalName,
    /// The kernel's type, such as `bond`; `null` for a NIC.
    pub kind: Option<LocalName>,
    /// The bond or bridge of which it is a port.
    pub master: Option<LocalName>,
    /// In bytes.
    pub mtu: u32,
    /// Whether it is up and has a link.
    pub has_carrier: bool,
    /// Up to four of its global addresses.
    pub addresses: Vec<HostAddress>,
}

/// How far a host has followed the `interfaces` of its spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum InterfacesState {
    Ready,
    /// The host has not finished its trial of the change.
    Pending,
    /// They are in effect, but one does not fully work.
    Degraded,
    /// The host keeps its previous interfaces, and tries again later.
    Failed,
}

impl InterfaceReport {
    /// Compares the report with the spec's `wanted`. Also returns the cause of a fault.
    pub fn state(&self, wanted: Option<&[HostInterface]>) -> (InterfacesState, Option<&str>) {
        match (wanted.filter(|it| *it != self.applied), &self.rejected, &self.fault) {
            (None, _, None) => (InterfacesState::Ready, None),
            (None, _, Some(fault)) => (InterfacesState::Degraded, Some(fault)),
            (Some(wanted), Some((tried, reason)), _) if tried == wanted => {
                (InterfacesState::Failed, Some(reason))
            }
            (Some(_), ..) => (InterfacesState::Pending, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn error(all: &[&Value]) -> String {
        let all: Vec<HostInterface> = serde_json::from_value(json!(all)).unwrap();
        HostInterface::first_error(&all).unwrap_or_default()
    }

    #[test]
    fn interfaces_must_form_a_stack() {
        let bond =
            |name, ports: &[&str]| json!({"name": name, "link": {"kind": "bond", "ports": ports}});
        let bridge = |name, port| json!({"name": name, "link": {"kind": "bridge", "port": port}});
        let vlan = |parent, vlan| json!({"name": "v", "link": {"kind": "vlan", "parent": parent, "vlan": vlan}});
        let (bond0, mut addressed) = (bond("bond0", &["a", "b"]), vlan("bond0", 7));
        addressed["addresses"] = json!(["10.0.0.1/24"]);
        assert_eq!(error(&[&bridge("br0", "bond0"), &bond0, &addressed]), "");
        for (other, reason) in [
            (bond0.clone(), "is listed twice"),
            (bridge("br0", "b"), "cannot have b, which is a port already"),
            (bridge("br0", "br0"), "cannot be on br0"),
            (bond("bond1", &["bond0"]), "cannot be on bond0"),
            (bond("bond1", &[]), "needs 1 to 8 ports"),
            (bridge("br0", "ncb1"), "cannot use the name ncb1"),
            (vlan("a", 7), "must be on the bond of a"),
            (vlan("bond0", 4095), "needs a VLAN from 1 to 4094"),
        ] {
            assert!(error(&[&bond0, &other]).contains(reason), "{reason}");
        }
        assert!(error(&[&addressed, &bridge("br0", "v")]).ends_with("give its addresses to br0"));
    }
}
