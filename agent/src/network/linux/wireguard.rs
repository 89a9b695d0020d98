//! Sets up the WireGuard interface of each encrypted overlay with wg(8), and watches its peers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use novacron_protocol::network::DesiredNetwork;
use novacron_protocol::network::wireguard::{
    DesiredTunnel, TUNNEL_PREFIX_LEN, TunnelPeer, VXLAN_OVERHEAD, WireGuardKey,
};

use super::iproute::{Interface, KernelState, OWNER_ID, ip};
use super::links::{bring_up, ipv6_sysctl};
use crate::files;
use crate::network::command::{NetworkError, run, run_with_input, sysctl};
use crate::network::config::{NetworkConfig, tunnel_name};

/// Holds the private key in the service's directory. It never leaves the host.
const KEY_FILE: &str = "wireguard.key";
/// Below the 30 s after which many NATs forget a UDP flow.
const KEEP_ALIVE_S: u32 = 25;
/// Number of checks that find packets sent to a peer and none received, after which it counts as
/// silent. A peer answers keep-alives only when the session is renewed, which is after five of them.
const UNANSWERED_MAX: u32 = 8;
/// The same number for a peer that has never answered.
const UNANSWERED_HANDSHAKES_MAX: u32 = 2;

/// The host's key pair, and what it knows of its interfaces.
#[derive(derive_more::Debug)]
pub(super) struct Tunnels {
    key_file: PathBuf,
    #[debug(skip)]
    keys: Option<(String, WireGuardKey)>,
    /// By network number.
    interfaces: BTreeMap<u32, AppliedTunnel>,
}

#[derive(Debug)]
struct AppliedTunnel {
    desired: DesiredTunnel,
    counters: BTreeMap<WireGuardKey, PeerCounters>,
}

#[derive(Debug, Clone, Copy, Default)]
struct PeerCounters {
    received_bytes: u64,
    sent_bytes: u64,
    unanswered: u32,
}

impl Tunnels {
    pub(super) fn new(dir: &Path) -> Self {
        Self { key_file: dir.join(KEY_FILE), keys: None, interfaces: BTreeMap::new() }
    }

    pub(super) fn public_key(&self) -> Option<WireGuardKey> {
        self.keys.as_ref().map(|(_, public)| *public)
    }

    /// Forgets the interfaces that `config` does not have.
    pub(super) fn retain(&mut self, config: &NetworkConfig) {
        self.interfaces.retain(|number, _| {
            config.networks.iter().any(|it| it.number == *number && it.tunnel.is_some())
        });
    }

    /// Sets up the interface of `network`, if it is encrypted.
    pub(super) fn set_up(
        &mut self,
        kernel: &KernelState,
        network: &DesiredNetwork,
    ) -> Result<(), NetworkError> {
        let Some(tunnel) = &network.tunnel else { return Ok(()) };
        let (name, private_key) = (tunnel_name(network.number), self.private_key()?);
        let link = kernel.owned_link(&name)?;
        if link.is_none() {
            create(&name)?;
        }
        // Replacing a peer's addresses can drop packets, so leave a working interface alone.
        let applied = self.interfaces.get(&network.number).map(|it| &it.desired);
        if !link.is_some_and(Interface::is_up) || applied != Some(tunnel) {
            let config = render(&private_key, tunnel);
            run_with_input("wg", &["syncconf", &name, "/dev/stdin"], &config)?;
            let applied = AppliedTunnel { desired: tunnel.clone(), counters: BTreeMap::new() };
            self.interfaces.insert(network.number, applied);
        }
        ipv6_sysctl(&name, "disable_ipv6", "1")?;
        // A hub routes between its peers. The firewall lets nothing else in or out of the interface.
        sysctl(&format!("net/ipv4/conf/{name}/forwarding"), "1")?;
        bring_up(kernel, &name, u32::from(network.mtu + VXLAN_OVERHEAD), None)?;
        let addresses = link.into_iter().flat_map(|it| &it.addr_info).map(|it| it.local);
        if !addresses.eq(tunnel.address.map(std::net::IpAddr::from)) {
            ip(&format!("address flush dev {name}"))?;
            if let Some(address) = tunnel.address {
                ip(&format!("address add {address}/{TUNNEL_PREFIX_LEN} dev {name}"))?;
            }
        }
        Ok(())
    }

    /// Describes a peer of `network` that does not answer, if there is one.
    pub(super) fn silent_peer(&mut self, network: &DesiredNetwork) -> Option<String> {
        let AppliedTunnel { desired, counters } = self.interfaces.get_mut(&network.number)?;
        let table = run("wg", &["show", &tunnel_name(network.number), "transfer"]).ok()?;
        for (key, received, sent) in table.lines().filter_map(parse_transfer) {
            counters.entry(key).or_default().update(received, sent);
        }
        let is_silent =
            |it: &&TunnelPeer| counters.get(&it.key).is_some_and(PeerCounters::is_silent);
        let TunnelPeer { host, endpoint, .. } = desired.peers.iter().find(is_silent)?;
        Some(match endpoint {
            Some(at) => format!("host {host} does not answer WireGuard at UDP {at}"),
            None => format!("host {host} no longer answers WireGuard"),
        })
    }

    /// Returns the private key, which the first call ever generates.
    fn private_key(&mut self) -> Result<String, NetworkError> {
        if let Some((private, _)) = &self.keys {
            return Ok(private.clone());
        }
        let mut private = files::optional(fs::read_to_string(&self.key_file))?.unwrap_or_default();
        // A key that a crash has cut short is replaced. The peers then get the new one.
        if private.trim().parse::<WireGuardKey>().is_err() {
            private = run("wg", &["genkey"])?;
            let mut options = fs::OpenOptions::new();
            let mut file =
                options.write(true).create(true).truncate(true).mode(0o600).open(&self.key_file)?;
            file.write_all(private.as_bytes()).and_then(|()| file.sync_all())?;
        }
        let public = run_with_input("wg", &["pubkey"], &private)?.trim().parse();
        let public =
            public.map_err(|error| NetworkError::Invalid(format!("wg pubkey: {error}")))?;
        Ok(self.keys.insert((private.trim().to_owned(), public)).0.clone())
    }
}

impl PeerCounters {
    fn update(&mut self, received_bytes: u64, sent_bytes: u64) {
        let unanswered = match received_bytes == self.received_bytes {
            true => self.unanswered.saturating_add((sent_bytes != self.sent_bytes).into()),
            false => 0,
        };
        *self = Self { received_bytes, sent_bytes, unanswered };
    }

    fn is_silent(&self) -> bool {
        let limit =
            if self.received_bytes == 0 { UNANSWERED_HANDSHAKES_MAX } else { UNANSWERED_MAX };
        self.unanswered >= limit
    }
}

/// Creates the interface. Like wg-quick(8), it uses `wireguard-go` on a kernel without WireGuard.
fn create(name: &str) -> Result<(), NetworkError> {
    ip(&format!("link add {name} group {OWNER_ID} type wireguard")).or_else(|error| {
        run("wireguard-go", &[name])
            .map_err(|_| NetworkError::Invalid(format!("the kernel has no WireGuard: {error}")))?;
        ip(&format!("link set dev {name} group {OWNER_ID}"))
    })
}

/// Returns the configuration in the format of wg(8).
fn render(private_key: &str, tunnel: &DesiredTunnel) -> String {
    let mut text =
        format!("[Interface]\nPrivateKey = {private_key}\nListenPort = {}\n", tunnel.port);
    for TunnelPeer { key, endpoint, keep_alive, addresses, .. } in &tunnel.peers {
        let addresses = Vec::from_iter(addresses.iter().map(ToString::to_string)).join(",");
        let interval = if *keep_alive { KEEP_ALIVE_S } else { 0 };
        let endpoint = endpoint.map(|it| format!("Endpoint = {it}\n")).unwrap_or_default();
        let _ = write!(
            text,
            "[Peer]\nPublicKey = {key}\nAllowedIPs = {addresses}\n\
             PersistentKeepalive = {interval}\n{endpoint}"
        );
    }
    text
}

/// Parses a line of `wg show INTERFACE transfer`.
fn parse_transfer(line: &str) -> Option<(WireGuardKey, u64, u64)> {
    let mut fields = line.split('\t');
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_silent_only_while_packets_stay_unanswered() {
        let mut peer = PeerCounters::default();
        let mut check = |received, sent| {
            peer.update(received, sent);
            peer.is_silent()
        };
        assert_eq!([check(0, 148), check(0, 296), check(92, 444)], [false, true, false]);
        // An idle peer stays healthy, even if the last packet was ours.
        assert!((0..100).all(|_| !check(92, 476)));
        assert_eq!((1..20).position(|count| check(92, 476 + 32 * count)), Some(6));
    }
}
