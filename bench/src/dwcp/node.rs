//! Network namespaces in which the benchmark's servers and senders run.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use novacron_tests::lab::process::output;

use crate::harness::program::Program;

/// A network namespace and its IP address.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// Command prefix that enters the network namespace without changing the PID.
    pub(super) entry: Vec<String>,
    pub(super) address: IpAddr,
}

/// The network namespaces of the benchmark's clients and of its server.
#[derive(Debug, Clone)]
pub(crate) struct NodePair {
    pub(super) sender: Node,
    pub(super) server: Node,
}

/// A private network namespace whose loopback interface has MTU 1500. A child process sleeps in the
/// network namespace, because the kernel removes a namespace that is not in use.
#[derive(Debug)]
pub(crate) struct Loopback {
    node: Node,
    _holder: Program,
}

impl Loopback {
    pub(super) fn create(dir: &Path) -> Result<Self> {
        require_root()?;
        let ready = dir.join("loopback-is-up");
        let script = format!(
            "ip link set lo up mtu 1500 && touch {} && exec sleep infinity",
            quoted(&ready)?
        );
        let argv = ["unshare", "--net", "sh", "-c", &script].map(str::to_owned);
        let mut holder = Program::start("loopback", &argv, &[], &dir.join("loopback.log"))?;
        let deadline = Instant::now() + READY_LIMIT;
        while !ready.exists() {
            holder.expect_running()?;
            ensure!(Instant::now() < deadline, "the loopback interface does not come up");
            thread::sleep(Duration::from_millis(5));
        }
        let namespace = format!("--net=/proc/{}/ns/net", holder.pid()?);
        let entry = ["nsenter", &namespace, "--"].map(str::to_owned).to_vec();
        let node = Node { entry, address: Ipv4Addr::LOCALHOST.into() };
        node.tune_tcp()?;
        Ok(Self { node, _holder: holder })
    }

    pub(super) fn nodes(&self) -> NodePair {
        NodePair { sender: self.node.clone(), server: self.node.clone() }
    }
}

impl Node {
    /// Raises the TCP buffer limits so that they do not limit throughput, and stops the kernel from
    /// reusing TCP metrics of earlier connections.
    pub(super) fn tune_tcp(&self) -> Result<()> {
        let mut script = String::new();
        for (name, value) in TCP_SETTINGS {
            script.push_str(&format!("echo '{value}' > /proc/sys/net/ipv4/{name} && "));
        }
        script.push_str("true");
        let mut command = Command::new(&self.entry[0]);
        command.args(&self.entry[1..]).args(["sh", "-c", &script]);
        output(&mut command).context("set up TCP's buffers").map(drop)
    }
}

/// Fails early without root, which network namespaces require.
pub(super) fn require_root() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        bail!("this benchmark makes network namespaces: run it as root, or with sudo");
    }
    Ok(())
}

/// Fails if `/dev/net/tun`, which emulated links need, is missing.
pub(super) fn require_tun() -> Result<()> {
    let found = fs::metadata("/dev/net/tun").is_ok();
    ensure!(found, "/dev/net/tun is missing: load the kernel's `tun` module (modprobe tun)");
    Ok(())
}

fn quoted(path: &Path) -> Result<String> {
    let text = path.to_str().context("path is not valid UTF-8")?;
    ensure!(!text.contains('\''), "path must not contain a quote: {text}");
    Ok(format!("'{text}'"))
}

/// TCP sysctls for the benchmark. The 128 MiB buffer limit is at least three times the data in
/// flight at 500 Mbit/s and 300 ms RTT.
const TCP_SETTINGS: [(&str, &str); 3] = [
    ("tcp_rmem", "4096 131072 134217728"),
    ("tcp_wmem", "4096 65536 134217728"),
    ("tcp_no_metrics_save", "1"),
];
const READY_LIMIT: Duration = Duration::from_secs(10);
