//! `firewall`: measures a change of one security group on hosts with 5 and with 500 NICs.
//!
//! Each host is the real network service in its own network namespace, with one tap device per NIC.
//! The group selects every NIC. A sample is the agent's whole request: decoding, the nftables
//! transaction and the fsync of the saved configuration.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::process;
use novacron_tests::wait;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::harness::program::Program;
use crate::harness::report::Report;
use crate::harness::samples::{median, ms};
use crate::harness::workspace::Workspace;
use crate::harness::{machine, progress};

const NIC_COUNTS: [u16; 2] = [5, 500];
const ROUNDS: u16 = 50;
/// Performance target for the time with 500 NICs, relative to that with 5.
const RATIO_MAX: f64 = 3.0;

pub(crate) fn run() -> Result<()> {
    let binaries = Binaries::obtain()?;
    let workspace = Workspace::create(&binaries.target)?;
    progress(&machine::description());
    let [few, many] = NIC_COUNTS.map(|nics| FilterHost::start(&binaries, workspace.dir(), nics));
    let (hosts, mut samples) = ([few?, many?], [Vec::new(), Vec::new()]);
    for port in 1000..1000 + ROUNDS {
        for (host, samples) in hosts.iter().zip(&mut samples) {
            samples.push(ms(host.allow(port)?));
        }
    }
    let (mut report, [few, many]) = (Report::default(), samples.map(|it| median(&it)));
    let mut section = report.section("novacron", json!({ "name": "change one security group" }));
    section.add("median with 5 NICs", few, "ms");
    section.add("median with 500 NICs", many, "ms");
    section.add_with_goal("500 NICs, of 5", many / few, "x", RATIO_MAX);
    let out = binaries.target.join("bench/firewall.jsonl");
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

struct FilterHost {
    service: Program,
    socket: PathBuf,
    nics: u16,
}

impl FilterHost {
    fn start(binaries: &Binaries, workspace: &Path, nics: u16) -> Result<Self> {
        let dir = workspace.join(nics.to_string());
        fs::create_dir_all(dir.join("network"))?;
        fs::write(dir.join("network/config.json"), configuration(nics, 1).to_string())?;
        fs::write(dir.join("agent.toml"), format!("data_dir = '{}'", dir.display()))?;
        let script = r#"printf 'tuntap add nct52000000%04x mode tap\n' $(seq "$2") | ip -batch -
            exec "$0" network --config "$1/agent.toml""#;
        let (agent, data) = (binaries.agent.to_string_lossy(), dir.to_string_lossy());
        let argv = ["unshare", "--net", "sh", "-ec", script, &agent, &data, &nics.to_string()]
            .map(str::to_owned);
        let service = Program::start("network service", &argv, &[], &dir.join("service.log"))?;
        let host = Self { service, socket: dir.join("network/service.sock"), nics };
        wait::until("the network service", Duration::from_secs(60), || host.allow(2).map(Some))?;
        Ok(host)
    }

    /// Changes the port that the group allows, and checks that the kernel has the new rule.
    fn allow(&self, port: u16) -> Result<Duration> {
        let request = json!({ "SetDesired": configuration(self.nics, port) }).to_string();
        let (started, mut response) = (Instant::now(), String::new());
        let mut stream = UnixStream::connect(&self.socket)?;
        stream.write_all(request.as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_string(&mut response)?;
        let elapsed = started.elapsed();
        ensure!(serde_json::from_str::<Value>(&response)?["errors"] == json!({}), "{response}");
        let target = format!("--target={}", self.service.pid()?);
        let list = [&target, "--net", "nft", "--terse", "list", "ruleset"];
        let rules = process::output(Command::new("nsenter").args(list))?;
        ensure!(rules.contains(&format!("tcp dport {port} accept")), "the rule is missing");
        Ok(elapsed)
    }
}

/// Returns a host whose `nics` VMs accept connections from each other on `port`.
fn configuration(nics: u16, port: u16) -> Value {
    let id = |n: u16| Uuid::from_u128(n.into()).to_string();
    let address = |n: u16| Ipv4Addr::from_bits(0x0a01_0001 + u32::from(n));
    let ports = (1..=nics).map(|n| {
        json!({
            "vm": id(n), "name": format!("vm{n}"), "project": "default", "allow_spoofing": false,
            "port": {
                "slot": 0, "network": id(1), "network_name": "bench", "number": 1, "mtu": 1500,
                "mac": format!("52:00:00:00:{:02x}:{:02x}", n >> 8, n & 0xff),
                "addresses": [address(n)],
            },
        })
    });
    let (vms, peers): (Vec<_>, Vec<_>) = (1..=nics).map(|n| (id(n), address(n))).unzip();
    let rules =
        json!([{ "protocol": "icmp" }, { "protocol": "tcp", "port": port, "selector": {} }]);
    let spec = json!({ "selector": {}, "ingress": rules });
    json!({
        "networks": [{
            "id": id(1), "number": 1, "name": "bench", "link": { "type": "nat" }, "mtu": 1500,
            "subnets": [{ "cidr": "10.1.0.0/16", "gateway": address(0), "server": address(0) }],
            "dhcp": false, "dns_servers": [], "domain": "internal",
        }],
        "ports": ports.collect::<Value>(),
        "firewall": {
            "restricted_ingress": vms,
            "groups": [{ "id": id(1), "name": "all", "spec": spec, "vms": vms, "peers": [peers] }],
        },
    })
}
