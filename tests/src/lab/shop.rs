//! Puts the hosts of a lab on a LAN of their own, behind a router with NAT.
//!
//! ```text
//!  members ── br0 ── eth0 [router] lan 192.168.12.1 ─┬─ h1 192.168.12.101
//!                                                    └─ h2 192.168.12.102
//! ```

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result};

use super::namespace::NetNamespace;
use super::network::port;
use super::{Lab, process};

/// The name of the shop's site.
pub const SITE: &str = "shop";
/// The host number whose port and address on the lab's bridge the router takes.
pub const ROUTER: u8 = 99;
/// The router's address on the LAN.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 12, 1);

/// The LAN of a site, and its uplink.
#[derive(Debug)]
pub struct Shop {
    pub router: NetNamespace,
    hosts: Vec<u8>,
}

impl Shop {
    /// Moves `hosts` behind a new router. Call it before their agents start.
    ///
    /// # Errors
    /// If an `ip` or `nft` command fails.
    pub fn create(lab: &Lab, hosts: &[u8]) -> Result<Self> {
        Self::behind(lab, lab.network.attach_host(&lab.plan.name, ROUTER)?, hosts)
    }

    /// Like [`Self::create`], with a `router` that has its own route to the members.
    ///
    /// # Errors
    /// If an `ip` or `nft` command fails.
    pub fn behind(lab: &Lab, router: NetNamespace, hosts: &[u8]) -> Result<Self> {
        router.ip(&["link", "add", "lan", "up", "type", "bridge"])?;
        router.ip(&["addr", "add", &format!("{GATEWAY}/24"), "dev", "lan"])?;
        masquerade(&router)?;
        for host in lab.hosts.iter().filter(|host| hosts.contains(&host.number)) {
            let (port, address) =
                (port(host.number), format!("192.168.12.{}/24", 100 + host.number));
            lab.network.net.ip(&["link", "set", &port, "netns", router.name()])?;
            router.ip(&["link", "set", &port, "master", "lan", "up"])?;
            host.space.net.ip(&["addr", "flush", "dev", "eth0"])?;
            host.space.net.ip(&["addr", "add", &address, "dev", "eth0"])?;
            host.space.net.ip(&["route", "add", "default", "via", &GATEWAY.to_string()])?;
        }
        Ok(Self { router, hosts: hosts.to_vec() })
    }

    /// Gives `host` the interface `wwan0`, with a second default route through a router of its own.
    ///
    /// # Errors
    /// If an `ip` or `nft` command fails.
    pub fn second_uplink(lab: &Lab, host: u8) -> Result<Self> {
        let router = lab.network.attach_host(&lab.plan.name, ROUTER - 1)?;
        let net = &lab.hosts[usize::from(host) - 1].space.net;
        router.ip(&[
            "link",
            "add",
            "lan",
            "up",
            "type",
            "veth",
            "peer",
            "name",
            "wwan0",
            "netns",
            net.name(),
        ])?;
        router.ip(&["addr", "add", "192.168.8.1/24", "dev", "lan"])?;
        masquerade(&router)?;
        shell(
            net,
            "ip link set wwan0 up; ip addr add 192.168.8.2/24 dev wwan0
             ip route add default via 192.168.8.1 metric 700",
        )?;
        Ok(Self { router, hosts: Vec::new() })
    }

    /// Makes the router forward packets between the LAN and the members, or drop them silently.
    ///
    /// # Errors
    /// If `nft` fails.
    pub fn set_uplink(&self, is_up: bool) -> Result<()> {
        let policy = if is_up { "accept" } else { "drop" };
        // Packets between two hosts pass the hook too, if the kernel filters bridges.
        let chain = format!(
            "type filter hook forward priority 0; policy {policy}; iifname lan oifname lan accept;"
        );
        shell(&self.router, &format!("nft 'table ip router {{ chain uplink {{ {chain} }}; }}'"))
    }

    /// Runs `script` on the router.
    ///
    /// # Errors
    /// If it fails.
    pub fn shell(&self, script: &str) -> Result<()> {
        shell(&self.router, script)
    }

    /// Makes the router forget a UDP flow after 30 s, and counts the traffic of its uplink.
    ///
    /// # Errors
    /// If `nft` fails.
    pub fn meter_uplink(&self) -> Result<()> {
        let chain = "type filter hook forward priority 10; iifname lan oifname lan accept; counter; iifname lan counter;";
        self.shell(&format!(
            "for timer in /proc/sys/net/netfilter/nf_conntrack_udp_timeout*; do echo 30 >$timer; done
             nft 'table ip usage {{ chain uplink {{ {chain} }}; }}'"
        ))
    }

    /// Returns the IP bytes that have crossed the uplink in both directions since [`Self::meter_uplink`].
    ///
    /// # Errors
    /// If `nft` fails.
    pub fn uplink_bytes(&self) -> Result<u64> {
        self.counter(0)
    }

    /// Like [`Self::uplink_bytes`], but only those that the hosts have sent.
    ///
    /// # Errors
    /// If `nft` fails.
    pub fn upload_bytes(&self) -> Result<u64> {
        self.counter(1)
    }

    fn counter(&self, nth: usize) -> Result<u64> {
        let list = ["netns", "exec", self.router.name(), "nft", "list", "table", "ip", "usage"];
        let rules = process::run("ip", &list)?;
        let bytes = rules.split(" bytes ").nth(nth + 1).and_then(|it| it.split_whitespace().next());
        Ok(bytes.context("no counter")?.parse()?)
    }

    /// Lets the hosts reach each other, or only the router.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn set_lan(&self, is_whole: bool) -> Result<()> {
        let isolated = if is_whole { "off" } else { "on" };
        self.hosts.iter().try_for_each(|host| {
            self.router
                .ip(&["link", "set", &port(*host), "type", "bridge_slave", "isolated", isolated])
                .map(drop)
        })
    }
}

/// Makes `router` forward packets, with its own address as their source.
///
/// # Errors
/// If `nft` fails.
pub fn masquerade(router: &NetNamespace) -> Result<()> {
    let chain = "type nat hook postrouting priority 100; oifname != lan masquerade;";
    shell(
        router,
        &format!(
            "echo 1 >/proc/sys/net/ipv4/ip_forward; nft 'table ip router {{ chain source {{ {chain} }}; }}'"
        ),
    )
}

/// Runs `script` in `net`.
///
/// # Errors
/// If it fails.
pub fn shell(net: &NetNamespace, script: &str) -> Result<()> {
    process::run("ip", &["netns", "exec", net.name(), "sh", "-ec", script]).map(drop)
}
