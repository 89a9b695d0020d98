//! What a network card is plugged into on this host.

use std::collections::BTreeSet;
use std::path::Path;

use novacron_protocol::vm::LocalName;

use super::CallError;
use super::connection::Connection;
use crate::hypervisor::domain_xml::DomainType;
use crate::hypervisor::{CardLink, Networks};

/// libvirt's own network, which its packages bring along.
const DEFAULT: &str = "default";

const INTERFACES: &str = "/sys/class/net";
/// One of them is there wherever Open vSwitch works: its interface in the kernel, or where its daemons listen.
const OPEN_VSWITCH: [&str; 2] = ["/sys/class/net/ovs-system", "/run/openvswitch"];

/// All there is to plug into. `None` where Linux cannot tell which interfaces are bridges, because they may
/// be Open vSwitch's, and for a hypervisor that plugs nothing into anything.
pub(super) fn all(
    connection: &Connection,
    domain_type: DomainType,
) -> Result<Option<Networks>, CallError> {
    let has_open_vswitch = OPEN_VSWITCH.iter().any(|path| Path::new(path).exists());
    if domain_type == DomainType::Test || has_open_vswitch {
        return Ok(None);
    }
    let Ok(found) = Path::new(INTERFACES).read_dir() else { return Ok(None) };
    let bridges = found.flatten().filter(|interface| interface.path().join("bridge").exists());
    let names = bridges.filter_map(|bridge| bridge.file_name().to_str()?.parse().ok());
    Ok(Some(Networks { bridges: names.collect(), networks: networks(connection)? }))
}

fn networks(connection: &Connection) -> Result<BTreeSet<LocalName>, CallError> {
    let names = connection.networks()?;
    // One that no spec can name is of no use to any VM.
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Turns a wish into what is there; refuses what is not.
pub(super) fn plug(
    connection: &Connection,
    link: &CardLink,
    bridge: Option<&LocalName>,
) -> Result<CardLink, CallError> {
    match link {
        CardLink::HostDefault => match bridge {
            Some(bridge) => kind_of(bridge),
            None => Ok(host_default(connection)),
        },
        CardLink::Bridge(bridge) => kind_of(bridge),
        CardLink::Network(network) => match connection.activate_network(network.as_str())? {
            true => Ok(link.clone()),
            false => Err(CallError::Refused(format!("libvirt has no network {network} here"))),
        },
        CardLink::OpenVswitch(_) | CardLink::User => Ok(link.clone()),
    }
}

/// The bridge or network that [`plug`] takes for the default, where there is one.
pub(super) fn default_name(bridge: Option<&LocalName>) -> &str {
    bridge.map_or(DEFAULT, LocalName::as_str)
}

/// A guest should get out wherever it is: by libvirt's own network where that works, and else by
/// what QEMU has.
fn host_default(connection: &Connection) -> CardLink {
    match connection.activate_network(DEFAULT) {
        Ok(true) => CardLink::Network(DEFAULT.parse().expect("a word")),
        Ok(false) => CardLink::User,
        Err(error) => {
            tracing::warn!(?error, "libvirt's default network does not work; QEMU's own is used");
            CardLink::User
        }
    }
}

/// Linux knows its own bridges; one of Open vSwitch is just another interface to it.
fn kind_of(bridge: &LocalName) -> Result<CardLink, CallError> {
    let interface = Path::new(INTERFACES).join(bridge.as_str());
    if interface.join("bridge").exists() {
        Ok(CardLink::Bridge(bridge.clone()))
    } else if interface.exists() {
        Ok(CardLink::OpenVswitch(bridge.clone()))
    } else {
        Err(CallError::Refused(format!("this host has no bridge {bridge}")))
    }
}
