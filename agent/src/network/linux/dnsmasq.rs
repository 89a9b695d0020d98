//! Runs one dnsmasq per network with local ports, for DHCP, router advertisements and DNS.
//!
//! The processes outlive the service. They only hand out addresses that the control plane has
//! assigned, so they store no leases. The options are described in dnsmasq(8).

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, thread};

use novacron_protocol::network::{DesiredNetwork, DesiredSubnet};
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

use crate::files;
use crate::network::command::{NetworkError, run};
use crate::network::config::{NetworkConfig, bridge_name};

/// The options of every network. The fixed DUID lets a guest renew its DHCPv6 lease on any host.
/// Unlike `bind-interfaces`, `bind-dynamic` ignores queries that arrive on other interfaces.
const COMMON_OPTIONS: &str = "except-interface=lo\nbind-dynamic\nno-hosts\ndomain-needed\n\
    leasefile-ro\ndhcp-authoritative\ndhcp-ignore=tag:!known\ndhcp-ignore-names\n\
    dhcp-ignore-clid\ndhcp-lease-max=65536\ndhcp-duid=0,02:4e:43:00:00:00\nno-ping\n\
    quiet-dhcp\nquiet-dhcp6\nquiet-ra\n";
/// Delays in milliseconds between attempts to start, while a killed process releases its ports.
const START_DELAYS_MS: [u64; 3] = [20, 100, 500];

/// The dnsmasq processes of this host, and their files `NUMBER.conf`, `.hosts` and `.pid`.
#[derive(Debug)]
pub(super) struct DhcpServers {
    dir: PathBuf,
}

impl DhcpServers {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned() }
    }

    /// Starts or updates the server of `network`. `must_rebind` is set if its address is new.
    pub(super) fn ensure(
        &self,
        config: &NetworkConfig,
        network: &DesiredNetwork,
        must_rebind: bool,
    ) -> Result<(), NetworkError> {
        if !is_needed(config, network) {
            return Ok(());
        }
        let number = network.number;
        let [conf, hosts, pid] = self.files(number);
        let paths = format!("pid-file=\"{}\"\naddn-hosts=\"{}\"\n", pid.display(), hosts.display());
        let options = paths + &options(config, network);
        let has_new_names = update(&hosts, &names(config, network))?;
        // A restart also drops the leases of departed VMs, which would block their addresses.
        let has_new_options = update(&conf, &options)?;
        if let Some(pid) = self.pid(number).filter(|_| !has_new_options && !must_rebind) {
            if has_new_names {
                kill_process(pid, Signal::HUP).map_err(io::Error::from)?;
            }
            return Ok(());
        }
        self.stop(number);
        let start = || run("dnsmasq", &[&self.argument(number)]).map(drop);
        for delay_ms in START_DELAYS_MS {
            if start().is_ok() {
                return Ok(());
            }
            thread::sleep(Duration::from_millis(delay_ms));
        }
        start()
    }

    /// Starts a server on `bridge` and stops it again. It knows no guest, so it would answer none.
    pub(super) fn try_run(&self, bridge: &str) -> Result<(), NetworkError> {
        // The number of a network fits in 24 bits.
        let number = u32::MAX;
        let [conf, _, pid] = self.files(number);
        let own = format!(
            "pid-file=\"{}\"\ninterface={bridge}\ndhcp-range=192.0.2.0,static\n",
            pid.display()
        );
        update(&conf, &(own + COMMON_OPTIONS))?;
        let started = run("dnsmasq", &[&self.argument(number)]);
        self.stop(number);
        self.files(number).iter().try_for_each(|file| files::remove(file))?;
        started.map(drop)
    }

    /// Stops the servers that `config` does not need, and deletes their files.
    pub(super) fn remove_stale(&self, config: &NetworkConfig) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|it| it.strip_suffix(".conf")?.parse::<u32>().ok());
            if let Some(number) = number
                && !config.networks.iter().any(|it| it.number == number && is_needed(config, it))
            {
                self.stop(number);
                self.files(number).iter().try_for_each(|file| files::remove(file))?;
            }
        }
        Ok(())
    }

    fn stop(&self, number: u32) {
        // dnsmasq has a process group of its own, with a child for each TCP connection.
        if let Some(group) = self.pid(number).and_then(|pid| getpgid(Some(pid)).ok()) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }

    /// Finds the running server. The PID in a stale file may belong to another process.
    fn pid(&self, number: u32) -> Option<Pid> {
        let [.., file] = self.files(number);
        let pid: i32 = fs::read_to_string(file).ok()?.trim().parse().ok()?;
        let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        Pid::from_raw(pid).filter(|_| command == format!("dnsmasq\0{}\0", self.argument(number)))
    }

    fn argument(&self, number: u32) -> String {
        let [conf, ..] = self.files(number);
        format!("--conf-file={}", conf.display())
    }

    fn files(&self, number: u32) -> [PathBuf; 3] {
        ["conf", "hosts", "pid"].map(|extension| self.dir.join(format!("{number}.{extension}")))
    }
}

fn is_needed(config: &NetworkConfig, network: &DesiredNetwork) -> bool {
    network.dhcp && config.ports_on(network).next().is_some()
}

/// Replaces a file unless it has `text`, and returns whether it did.
fn update(path: &Path, text: &str) -> io::Result<bool> {
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(false);
    }
    let partial = path.with_extension("partial");
    fs::write(&partial, text)?;
    // dnsmasq reads its files as an unprivileged user.
    fs::set_permissions(&partial, fs::Permissions::from_mode(0o644))?;
    fs::rename(partial, path).map(|()| true)
}

fn options(config: &NetworkConfig, network: &DesiredNetwork) -> String {
    let (bridge, mtu, domain) = (bridge_name(network.number), network.mtu, network.domain.as_str());
    let mut text = format!("{COMMON_OPTIONS}interface={bridge}\nlocal=/{domain}/\n");
    for server in &network.dns_servers {
        text += &format!("no-resolv\nserver={server}\n");
    }
    for DesiredSubnet { cidr, gateway, server } in &network.subnets {
        let first = cidr.network();
        text += &if cidr.is_ipv4() {
            let router = gateway.map(|it| format!(",{it}")).unwrap_or_default();
            format!(
                "dhcp-range={first},static,{},1h\ndhcp-option=option:router{router}\n\
                 dhcp-option-force=option:mtu,{mtu}\n",
                cidr.netmask()
            )
        } else {
            // A lifetime of zero says that the host is not a default router (RFC 4861).
            let lifetime_s = if network.link.has_nat() { 1800 } else { 0 };
            format!(
                "dhcp-range={first},static,{},1h\ndhcp-option=option6:dns-server,[{server}]\n\
                 enable-ra\nra-param={bridge},mtu:{mtu},600,{lifetime_s}\n",
                cidr.prefix_len()
            )
        };
    }
    // dnsmasq refuses to start if two hosts have the same address.
    let mut seen = BTreeSet::new();
    for local in config.ports_on(network) {
        let (tag, name, project) = (local.port.tap_name(), &local.name, &local.project);
        text += &format!("dhcp-host={},set:{tag}", local.port.mac);
        for address in local.port.addresses.iter().filter(|address| seen.insert(**address)) {
            text += &match address {
                IpAddr::V4(it) => format!(",{it}"),
                IpAddr::V6(it) => format!(",[{it}]"),
            };
        }
        text += &format!(
            "\ndhcp-option=tag:{tag},12,\"{name}\"\n\
             dhcp-option=tag:{tag},option:domain-name,\"{project}.{domain}\"\n\
             dhcp-option=tag:{tag},option6:domain-search,{project}.{domain}\n"
        );
    }
    text
}

/// Returns the DNS names of the network's VMs in the format of hosts(5).
fn names(config: &NetworkConfig, network: &DesiredNetwork) -> String {
    let local = config.ports_on(network).map(|it| (&it.name, &it.project, &it.port.addresses));
    let remote = network.remote_ports.iter().map(|it| (&it.vm, &it.project, &it.addresses));
    let (domain, mut lines) = (network.domain.as_str(), BTreeSet::new());
    for (vm, project, addresses) in local.chain(remote) {
        lines.extend(addresses.iter().map(|it| format!("{it} {vm}.{project}.{domain}\n")));
    }
    lines.into_iter().collect()
}
