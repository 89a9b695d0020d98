//! Lists this host's bridges and libvirt networks, and chooses the one to which a VM's NIC
//! attaches.

use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use novacron_protocol::LocalName;
use novacron_protocol::host::HostNetworks;
use novacron_protocol::limits::NETWORKS_PER_HOST_MAX;
use rustix::net::netdevice;

use super::connection::Connection;
use super::{CallError, CallResult};
use crate::hypervisor::NicLink;
use crate::hypervisor::domain_xml::DomainType;

/// The NAT network that libvirt's packages install.
const DEFAULT: &str = "default";

const INTERFACES: &str = "/sys/class/net";
/// Paths that indicate Open vSwitch: its kernel datapath interface and its runtime directory.
const OPEN_VSWITCH: [&str; 2] = ["/sys/class/net/ovs-system", "/run/openvswitch"];

/// Lists this host's bridges and libvirt networks.
///
/// Returns `None` if the host uses Open vSwitch, because its bridges cannot be identified through
/// sysfs. Also returns `None` for libvirt's test driver.
pub(super) fn all(
    connection: &Connection,
    domain_type: DomainType,
) -> CallResult<Option<HostNetworks>> {
    let has_open_vswitch = OPEN_VSWITCH.iter().any(|path| Path::new(path).exists());
    if domain_type == DomainType::Test || has_open_vswitch {
        return Ok(None);
    }
    let Ok(found) = Path::new(INTERFACES).read_dir() else { return Ok(None) };
    let bridges = found.flatten().filter(|interface| interface.path().join("bridge").exists());
    // The bridges of managed networks are not for direct use.
    let bridges = bridges.filter(|it| !it.file_name().as_encoded_bytes().starts_with(b"ncb"));
    let names = bridges.filter_map(|bridge| bridge.file_name().to_str()?.parse().ok());
    Ok(within_limit(HostNetworks { bridges: names.collect(), networks: networks(connection)? }))
}

/// Returns `None` if the host has more networks than it can report, because a truncated list would
/// make the scheduler reject networks that exist.
fn within_limit(all: HostNetworks) -> Option<HostNetworks> {
    if all.count() > NETWORKS_PER_HOST_MAX {
        tracing::warn!(
            count = all.count(),
            "too many networks to report; the scheduler cannot check this host's networks"
        );
        return None;
    }
    Some(all)
}

fn networks(connection: &Connection) -> CallResult<BTreeSet<LocalName>> {
    let names = connection.networks()?;
    // Skip networks whose names are not valid in a VM spec.
    Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Resolves a NIC's requested network to a bridge or libvirt network of this host. Fails if the
/// host has no such bridge or network.
pub(super) fn resolve_link(
    connection: &Connection,
    link: &NicLink,
    bridge: Option<&LocalName>,
) -> CallResult<NicLink> {
    match link {
        NicLink::HostDefault => match bridge {
            Some(bridge) => kind_of(bridge),
            None => Ok(host_default(connection)),
        },
        NicLink::Bridge(bridge) => kind_of(bridge),
        NicLink::Network(network) => match connection.activate_network(network.as_str())? {
            true => Ok(link.clone()),
            false => Err(CallError::Refused(format!("this host has no libvirt network {network}"))),
        },
        NicLink::Managed { .. } | NicLink::OpenVswitch(_) | NicLink::User => Ok(link.clone()),
    }
}

/// Returns libvirt's default network if it works, else user-mode networking, so that guests always
/// have outbound access.
fn host_default(connection: &Connection) -> NicLink {
    match connection.activate_network(DEFAULT) {
        Ok(true) => NicLink::Network(DEFAULT.parse().expect("`default` is a valid name")),
        Ok(false) => NicLink::User,
        Err(error) => {
            tracing::warn!(
                ?error,
                "cannot start libvirt's default network; using user-mode networking"
            );
            NicLink::User
        }
    }
}

/// Asks the kernel, because sysfs may show the interfaces of another network namespace.
pub(super) fn has_interface(name: &str) -> bool {
    UnixDatagram::unbound().is_ok_and(|socket| netdevice::name_to_index(&socket, name).is_ok())
}

/// Classifies a bridge. An interface that is not a Linux bridge is assumed to belong to Open
/// vSwitch.
fn kind_of(bridge: &LocalName) -> CallResult<NicLink> {
    let interface = Path::new(INTERFACES).join(bridge.as_str());
    if interface.join("bridge").exists() {
        Ok(NicLink::Bridge(bridge.clone()))
    } else if interface.exists() {
        Ok(NicLink::OpenVswitch(bridge.clone()))
    } else {
        Err(CallError::Refused(format!("this host has no bridge {bridge}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_reported_only_up_to_the_limit() {
        let bridges = (0..NETWORKS_PER_HOST_MAX).map(|n| format!("br{n}").parse().unwrap());
        let mut all = HostNetworks { bridges: bridges.collect(), networks: BTreeSet::new() };
        assert_eq!(within_limit(all.clone()).as_ref(), Some(&all));
        all.networks.insert(DEFAULT.parse().unwrap());
        assert_eq!(within_limit(all), None);
    }
}
