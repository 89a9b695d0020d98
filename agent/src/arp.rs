//! The host's table of IPv4 neighbours.

use std::net::Ipv4Addr;

use novacron_protocol::network::mac::MacAddress;
use procfs_core::FromRead as _;
use procfs_core::net::{ARPFlags, ArpEntries};

/// An address that the kernel has resolved.
#[derive(Debug)]
pub(crate) struct ArpEntry {
    pub(crate) address: Ipv4Addr,
    pub(crate) mac: MacAddress,
    pub(crate) interface: String,
}

/// Returns the complete entries, or none if the table cannot be read.
pub(crate) fn table() -> Vec<ArpEntry> {
    let entries = ArpEntries::from_file("/proc/net/arp").map(|it| it.0).unwrap_or_default();
    let complete = entries.into_iter().filter(|it| it.flags.contains(ARPFlags::COM));
    Vec::from_iter(complete.filter_map(|it| {
        let mac = MacAddress::from_bytes(it.hw_address?).ok()?;
        Some(ArpEntry { address: it.ip_address, mac, interface: it.device })
    }))
}
