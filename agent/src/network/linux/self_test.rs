//! A throwaway network for `novacron-agent check`. The service builds it, so that the test meets the
//! same sandbox and capabilities as a real network.

use std::path::Path;

use super::dnsmasq::DhcpServers;
use super::iproute::ip;
use crate::network::command::{NetworkError, run, sysctl};

/// The test's bridge. It has no address and no uplink, so it cannot disturb the host.
pub(crate) const BRIDGE: &str = "nccheck";

/// Creates [`BRIDGE`], and tests NAT rules and a DHCP server, whose files go to `dir`.
pub(crate) fn begin(dir: &Path) -> Result<(), NetworkError> {
    // An interrupted check leaves the bridge behind.
    let _ = end();
    ip(&format!("link add {BRIDGE} type bridge"))?;
    sysctl(&format!("net/ipv4/conf/{BRIDGE}/arp_ignore"), "1")?;
    let nat = "table inet novacron_check { chain out { type nat hook postrouting priority 100; masquerade; }; }";
    run("nft", &["--check", nat])?;
    DhcpServers::new(dir).try_run(BRIDGE)
}

/// Removes [`BRIDGE`].
pub(crate) fn end() -> Result<(), NetworkError> {
    ip(&format!("link delete dev {BRIDGE}"))
}
