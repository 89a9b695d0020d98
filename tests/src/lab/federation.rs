//! Two labs, `east` and `west`, joined by a link that can be delayed and cut.
//!
//! ```text
//! lab <name>e, 10.77.0.0/24         optional: novacron-link         lab <name>w, 10.77.1.0/24
//!   members and hosts -- wan0 ====== end a ~~~~~~~~ end b ====== wan0 -- members and hosts
//! ```
//! The main namespace of each lab routes for its hosts. The emulator runs as a process of `east`,
//! so removing both labs removes everything.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result};

use super::agent::Host;
use super::binaries::Binaries;
use super::hypervisor::Driver;
use super::namespace::NetNamespace;
use super::network::Subnet;
use super::process::{self, Daemon};
use super::testing::{self, CpuLoad};
use super::{Lab, Plan, START_LIMIT, lock};
use crate::wait;

/// Name of the first cluster, and of the peer that represents it in the second.
pub const EAST: &str = "east";
/// Name of the second cluster, and of the peer that represents it in the first.
pub const WEST: &str = "west";
/// What the clusters allow each other, as options of `peer token` and `peer create`.
pub const GRANT: &str = "--projects default --accept-migrations";

/// Size of both clusters, and the link between them.
#[derive(Debug, Clone)]
pub struct FederationPlan {
    /// Prefix of both labs' names: 1 to 9 lower-case letters and digits.
    pub name: String,
    /// Number of members in each cluster.
    pub members: u8,
    /// Number of hosts in each cluster.
    pub hosts: u8,
    pub driver: Driver,
    /// Round-trip time of the link.
    pub rtt: Duration,
    /// Rate of the link in Mbit/s, including IP headers. `None` is unlimited.
    pub rate_mbps: Option<f64>,
}

impl FederationPlan {
    /// One member and one host in each cluster, on a link without delay.
    pub fn new(name: &str, driver: Driver) -> Self {
        let name = name.to_owned();
        Self { name, members: 1, hosts: 1, driver, rtt: Duration::ZERO, rate_mbps: None }
    }
}

/// Two running clusters that can reach each other.
#[derive(Debug)]
pub struct Federation {
    pub east: Lab,
    pub west: Lab,
    /// The next hop of each lab towards the other.
    gateways: [Ipv4Addr; 2],
}

/// Runs `test` as root on two peered clusters.
///
/// # Errors
/// If the clusters do not start or the test fails. Their state is then printed.
pub fn with_federation(
    plan: FederationPlan,
    load: CpuLoad,
    test: impl FnOnce(&mut Federation) -> Result<()>,
) -> Result<()> {
    testing::as_root(load, || {
        let _name_lock = lock(&plan.name)?;
        let mut clusters = Federation::start(plan)?;
        let result = clusters.peer().and_then(|()| test(&mut clusters));
        result.inspect_err(|_| eprintln!("{}", clusters.dump()))?;
        clusters.take_down()
    })
}

/// Returns the names of the two labs of the federation `name`.
pub fn lab_names(name: &str) -> [String; 2] {
    [format!("{name}e"), format!("{name}w")]
}

impl Federation {
    /// Starts both clusters, without peering them.
    ///
    /// # Errors
    /// If the plan is invalid, the process does not run as root, or a daemon does not start.
    pub fn start(plan: FederationPlan) -> Result<Self> {
        let lay_out = |name, cluster, subnet| {
            let FederationPlan { members, hosts, driver, .. } = plan;
            Lab::lay_out_cluster(
                Plan { name, members, hosts, driver },
                Binaries::obtain()?,
                cluster,
                subnet,
            )
        };
        let [east, west] = lab_names(&plan.name);
        let (east, west) = (lay_out(east, EAST, Subnet(0))?, lay_out(west, WEST, Subnet(1))?);
        let gateways = if plan.rtt.is_zero() && plan.rate_mbps.is_none() {
            connect(&east.network.net, &west.network.net, 0)?;
            [transit(2), transit(1)]
        } else {
            connect_through_emulator(&east, &west, &plan)?
        };
        let mut clusters = Self { east, west, gateways };
        for (lab, gateway) in clusters.labs().into_iter().zip(gateways) {
            let (net, own) = (&lab.network.net, lab.network.subnet.member_address(1));
            enable_forwarding(net)?;
            let (gateway, own) = (gateway.to_string(), own.to_string());
            let other = Subnet(1 - lab.network.subnet.0).to_string();
            net.ip(&["route", "add", &other, "via", &gateway, "src", &own])?;
            lab.hosts.iter().try_for_each(|host| route_via(&host.space.net, lab))?;
            for member in &lab.members {
                // Slower Raft ticks avoid spurious elections while two fleets compete for the CPU.
                member.append_config("[raft]\ntick_ms = 60\n")?;
            }
        }
        clusters.east.start()?;
        clusters.west.start()?;
        Ok(clusters)
    }

    /// Peers the clusters in both directions for the project `default`.
    ///
    /// # Errors
    /// If a CLI command fails.
    pub fn peer(&self) -> Result<()> {
        let token = self.west.cli().run_line(&format!("peer token {EAST} {GRANT}"))?;
        self.east.cli().run_line(&format!("peer add {WEST} {} {GRANT}", token.trim())).map(drop)
    }

    /// Adds a host to `east` that is in the subnet of `west`, behind the link. Returns its name.
    ///
    /// # Errors
    /// If the host does not start or join.
    pub fn add_remote_host(&mut self) -> Result<String> {
        let Self { east, west, .. } = self;
        east.plan.hosts += 1;
        let number = east.plan.hosts;
        let net = west.network.attach_host(&east.plan.name, number)?;
        route_via(&net, west)?;
        let mut host = Host::prepare(number, east.dir(), net, east.hypervisor()?, &east.binaries)?;
        if east.plan.driver == Driver::Qemu {
            host.start_libvirtd()?;
        }
        let name = host.name();
        east.hosts.push(host);
        east.start_agent(east.hosts.len() - 1)?;
        east.fleet().wait_complete(east.plan.members, number, START_LIMIT)?;
        Ok(name)
    }

    /// Silently drops all packets between the clusters.
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn cut(&self) -> Result<()> {
        // The gateway discards frames for an unknown MAC address, and nothing returns an error.
        self.set_gateways("replace", &["lladdr", "02:00:00:00:00:01"])
    }

    /// Ends a [`Self::cut`].
    ///
    /// # Errors
    /// If an `ip` command fails.
    pub fn heal(&self) -> Result<()> {
        self.set_gateways("del", &[])
    }

    /// Returns `east` and `west`.
    pub fn labs(&self) -> [&Lab; 2] {
        [&self.east, &self.west]
    }

    /// Describes the objects of both clusters and the end of each daemon's log.
    pub fn dump(&self) -> String {
        let mut text = String::new();
        for lab in self.labs() {
            for kind in ["peer", "host", "vm", "operation"] {
                let list = lab.cli().run(&[kind, "list"]).unwrap_or_else(|it| format!("{it:#}"));
                let _ = writeln!(text, "--- {}: {kind} list\n{list}", lab.cluster_name);
            }
            let members = lab.members.iter().map(|member| &member.daemon);
            for daemon in members.chain(lab.hosts.iter().map(|host| &host.agent)) {
                let (cluster, name) = (lab.cluster_name, daemon.name());
                let _ = writeln!(text, "--- {cluster}: log of {name}\n{}", daemon.tail());
            }
        }
        text
    }

    /// Leaves both clusters running after this process exits.
    pub fn leave_running(self) {
        self.east.leave_running();
        self.west.leave_running();
    }

    /// Removes both clusters without saving their logs.
    ///
    /// # Errors
    /// If a network namespace or a data directory cannot be removed.
    pub fn take_down(self) -> Result<()> {
        self.east.take_down()?;
        self.west.take_down()
    }

    fn set_gateways(&self, verb: &str, more: &[&str]) -> Result<()> {
        self.labs().into_iter().zip(self.gateways).try_for_each(|(lab, gateway)| {
            let entry = ["neighbour", verb, &gateway.to_string(), "dev", DEVICE];
            lab.network.net.ip(&[&entry, more].concat()).map(drop)
        })
    }
}

/// Starts the link emulator, attaches a lab to each of its ends, and returns the labs' gateways.
fn connect_through_emulator(
    east: &Lab,
    west: &Lab,
    plan: &FederationPlan,
) -> Result<[Ipv4Addr; 2]> {
    let program = east.binaries.cli.with_file_name("novacron-link");
    let mut argv = east.network.net.entry();
    argv.extend([program.to_string_lossy().into_owned(), "run".to_owned()]);
    argv.push(format!("--rtt={}", plan.rtt.as_secs_f64() * 1e3));
    argv.extend(plan.rate_mbps.map(|rate| format!("--rate={rate}")));
    let log = east.dir().join("link.log");
    let mut emulator = Daemon::new("the link emulator", argv, &log);
    emulator.start()?;
    let printed = wait::until("the link emulator", START_LIMIT, || {
        emulator.expect_running()?;
        Ok(Some(fs::read_to_string(&log)?).filter(|text| text.matches(IN_NAMESPACE).count() == 2))
    })?;
    let names = printed.lines().filter_map(|line| Some(line.split_once(IN_NAMESPACE)?.1));
    for ((name, lab), base) in names.zip([east, west]).zip([0, 4]) {
        let end = NetNamespace::existing(|it| it == name)?.pop().context("find the link's end")?;
        connect(&lab.network.net, &end, base)?;
        enable_forwarding(&end)?;
        let (subnet, lab_end) = (lab.network.subnet.to_string(), transit(base + 1).to_string());
        end.ip(&["route", "add", &subnet, "via", &lab_end])?;
        end.ip(&["route", "add", "default", "dev", "link0"])?;
        // Without a name, the namespace lasts exactly as long as the emulator, which holds it open.
        end.remove()?;
    }
    Ok([transit(2), transit(6)])
}

/// Joins two namespaces by a veth pair, with the transit addresses `base + 1` and `base + 2`.
fn connect(near: &NetNamespace, far: &NetNamespace, base: u8) -> Result<()> {
    near.ip(&["link", "add", DEVICE, "type", "veth", "peer", "name", DEVICE, "netns", far.name()])?;
    for (net, host) in [(near, base + 1), (far, base + 2)] {
        net.ip(&["addr", "add", &format!("{}/30", transit(host)), "dev", DEVICE])?;
        net.ip(&["link", "set", DEVICE, "up"])?;
    }
    Ok(())
}

/// Routes the traffic of a host for the other subnet through `lab`.
fn route_via(host: &NetNamespace, lab: &Lab) -> Result<()> {
    let subnet = lab.network.subnet;
    let (other, gateway) = (Subnet(1 - subnet.0), subnet.member_address(1));
    host.ip(&["route", "add", &other.to_string(), "via", &gateway.to_string()]).map(drop)
}

fn enable_forwarding(net: &NetNamespace) -> Result<()> {
    let script = "echo 1 >/proc/sys/net/ipv4/ip_forward";
    process::run("ip", &["netns", "exec", net.name(), "sh", "-c", script]).map(drop)
}

fn transit(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 79, 0, host)
}

const DEVICE: &str = "wan0";
/// What `novacron-link run` prints before the namespace of each end.
const IN_NAMESPACE: &str = " in namespace ";
