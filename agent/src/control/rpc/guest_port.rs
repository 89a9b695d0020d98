//! Connects to a TCP port of a guest, for `vm ssh` and `vm port-forward`.
//!
//! The guest reports its own addresses, and must not lead the host to any other machine. An address
//! therefore counts only if it resolves to the MAC address of one of the VM's NICs, on that NIC's bridge.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::wire::call::CallRejection;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpSocket, TcpStream, UdpSocket, UnixStream};
use tokio::time::{sleep, timeout};

use super::{LoopQuery, RpcHandler};
use crate::arp::{self, ArpEntry};

/// Leaves time to respond within the caller's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ARP_POLL: Duration = Duration::from_millis(50);
const ARP_POLLS: usize = 30;
/// The port of the discard protocol (RFC 863).
const DISCARD_PORT: u16 = 9;

/// A NIC of a running domain.
#[derive(Debug, PartialEq, Eq)]
struct BridgedNic {
    bridge: String,
    mac: MacAddress,
}

impl RpcHandler {
    /// Returns a socket whose other end exchanges bytes with the guest's `port`.
    pub(super) async fn open_guest_port(
        &self,
        vm: VmId,
        port: u16,
    ) -> Result<UnixStream, CallRejection> {
        let definition = self.call(move |hypervisor| hypervisor.live_definition(vm)).await?;
        let vms = self.query_loop(LoopQuery::HostState).await?.desired.vms;
        let ports = vms.into_iter().filter(|it| it.id == vm).flat_map(|it| it.ports);
        // The hypervisor does not know the leases of managed networks.
        let mut addresses = Vec::from_iter(ports.flat_map(|it| it.addresses));
        if !addresses.iter().any(IpAddr::is_ipv4) {
            addresses = self.call_slow(move |hypervisor| hypervisor.addresses(vm)).await?;
        }
        let nics = bridged_nics(&definition.unwrap_or_default());
        let addresses = Vec::from_iter(addresses.into_iter().filter_map(|address| match address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }));
        let refuse =
            |why: String| CallRejection::Rejected(format!("cannot connect to port {port}: {why}"));
        if addresses.is_empty() {
            return Err(refuse("the guest's IPv4 address is unknown".to_owned()));
        }
        let Some((address, nic)) = resolve(&addresses, &nics).await else {
            return Err(refuse("its host has no address on the guest's network".to_owned()));
        };
        let late = |_| refuse("no response; a security group or a firewall may drop it".to_owned());
        let connected =
            timeout(CONNECT_TIMEOUT, connect(address, port, nic)).await.map_err(late)?;
        let mut guest = connected.map_err(|error| refuse(error.to_string()))?;
        let (near, mut far) = UnixStream::pair().map_err(|error| refuse(error.to_string()))?;
        // An error means that the client or the guest has disconnected.
        tokio::spawn(async move { copy_bidirectional(&mut far, &mut guest).await.ok() });
        Ok(near)
    }
}

/// Lists the NICs in a domain's XML. One with a VLAN tag is not on the host's own network.
fn bridged_nics(definition: &str) -> Vec<BridgedNic> {
    let Ok(document) = roxmltree::Document::parse(definition) else { return Vec::new() };
    let nic = |interface: roxmltree::Node<'_, '_>| {
        let child = |name| interface.children().find(|it| it.has_tag_name(name));
        let (bridge, mac) = (
            child("source")?.attribute("bridge")?,
            child("mac")?.attribute("address")?.parse().ok()?,
        );
        child("vlan").is_none().then(|| BridgedNic { bridge: bridge.to_owned(), mac })
    };
    let devices = document.root_element().children().filter(|it| it.has_tag_name("devices"));
    devices
        .flat_map(|it| it.children())
        .filter(|it| it.has_tag_name("interface"))
        .filter_map(nic)
        .collect()
}

/// Finds an address that ARP resolves to one of `nics`.
async fn resolve<'a>(
    addresses: &[Ipv4Addr],
    nics: &'a [BridgedNic],
) -> Option<(Ipv4Addr, &'a BridgedNic)> {
    let pairs =
        Vec::from_iter(nics.iter().flat_map(|nic| addresses.iter().map(move |it| (*it, nic))));
    for poll in 0..ARP_POLLS {
        let table = arp::table();
        if let Some(found) = pairs.iter().find(|(address, nic)| nic.has(*address, &table)) {
            return Some(*found);
        }
        for (address, nic) in pairs.iter().filter(|_| poll == 0) {
            // Any packet makes the kernel resolve the address. If it cannot be sent, nothing is found.
            let _ = solicit(*address, nic).await;
        }
        sleep(ARP_POLL).await;
    }
    None
}

async fn solicit(address: Ipv4Addr, nic: &BridgedNic) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.bind_device(Some(nic.bridge.as_bytes()))?;
    socket.send_to(&[], (address, DISCARD_PORT)).await.map(drop)
}

async fn connect(address: Ipv4Addr, port: u16, nic: &BridgedNic) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind_device(Some(nic.bridge.as_bytes()))?;
    let stream = socket.connect((address, port).into()).await?;
    stream.set_nodelay(true)?;
    let is_own = stream.local_addr()?.ip() == address;
    match !is_own && nic.has(address, &arp::table()) {
        true => Ok(stream),
        false => Err(io::Error::other("another machine has the guest's address")),
    }
}

impl BridgedNic {
    /// Whether the ARP `table` resolves `address` to this NIC.
    fn has(&self, address: Ipv4Addr, table: &[ArpEntry]) -> bool {
        let is_own = |it: &&ArpEntry| it.mac == self.mac && it.interface == self.bridge;
        table.iter().filter(is_own).any(|it| it.address == address)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_counts_only_on_the_bridge_of_the_nic() {
        let nics = bridged_nics(
            "<domain><devices>
               <interface><mac address='52:54:00:00:00:01'/><source bridge='ncb1'/></interface>
               <interface><mac address='52:54:00:00:00:02'/><source bridge='br0'/><vlan/></interface>
             </devices></domain>",
        );
        let [nic] = &nics[..] else { panic!("{nics:?}") };
        let table =
            [(2, 1, "ncb1"), (3, 9, "ncb1"), (4, 1, "br0")].map(|(last, nic, bridge)| ArpEntry {
                address: [10, 0, 0, last].into(),
                mac: format!("52:54:00:00:00:0{nic}").parse().unwrap(),
                interface: bridge.to_owned(),
            });
        assert_eq!(
            [2, 3, 4].map(|last| nic.has([10, 0, 0, last].into(), &table)),
            [true, false, false]
        );
    }
}
