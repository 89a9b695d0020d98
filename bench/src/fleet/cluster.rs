//! A NovaCron cluster on loopback: members and agents with simulated hypervisors.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::ImageId;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_tests::lab::process;
use novacron_tests::wait;

use super::switch::Switch;
use super::{ClusterBench, text};
use crate::harness::api::Api;
use crate::harness::machine::free_address;
use crate::harness::program::Program;

/// A complete cluster that runs until it is dropped.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) api: Api,
    /// Image used for all benchmark VMs.
    pub(crate) image: ImageId,
    pub(crate) members: Vec<Program>,
    pub(crate) agents: Vec<Program>,
    pub(crate) sites: Vec<MemberSite>,
    /// Optional UDP relay between the nodes, for injecting delay and partitions.
    pub(crate) switch: Option<Switch>,
    dir: PathBuf,
}

/// Hosts and network of a benchmark cluster.
#[derive(Debug, Default)]
pub(crate) struct ClusterOptions {
    /// Number of members; [`MEMBERS`] by default.
    pub(crate) members: Option<usize>,
    pub(crate) hosts: u32,
    pub(crate) hypervisor: Hypervisor,
    /// Optional UDP relay in front of the control-plane members, for injecting delay and
    /// partitions.
    pub(crate) switch: Option<Switch>,
}

/// Hypervisor driver for benchmark hosts. Neither driver runs real guests.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum Hypervisor {
    /// The agent's built-in simulated hypervisor.
    #[default]
    Simulated,
    /// libvirt's `test://` driver, which exercises real libvirt calls.
    LibvirtTest,
}

/// Paths and listen addresses of a member.
#[derive(Debug)]
pub(crate) struct MemberSite {
    config: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) quic: SocketAddr,
    pub(crate) api: SocketAddr,
}

impl Cluster {
    /// Starts three members and `hosts` agents, and waits until all have joined.
    pub(crate) fn start(bench: &ClusterBench, name: &str, hosts: u32) -> Result<Self> {
        Self::start_with(bench, name, ClusterOptions { hosts, ..ClusterOptions::default() })
    }

    pub(crate) fn start_with(
        bench: &ClusterBench,
        name: &str,
        options: ClusterOptions,
    ) -> Result<Self> {
        let ClusterOptions { members, hosts, hypervisor, switch } = options;
        let dir = bench.dir(name)?;
        let sites: Result<Vec<MemberSite>> = (1..=members.unwrap_or(MEMBERS))
            .map(|number| MemberSite::prepare(&dir, number, switch.as_ref()))
            .collect();
        let sites = sites?;
        let member = |at: usize| start_member(bench, &dir, at, &sites[at]);
        run_to_completion(&bench.binaries.member, &["init", "--config", &text(&sites[0].config)])?;
        let mut members = vec![member(0)?];
        let addresses = sites.iter().map(|site| site.api.to_string());
        let api = Api::new(&sites[0].data.join("admin.toml"), addresses)?;
        wait::for_true("the first member", LIMIT, || {
            members[0].expect_running()?;
            Ok(api.cluster(0)?.leader.is_some())
        })?;
        for (at, site) in sites.iter().enumerate().skip(1) {
            let token = api.token(JoinRole::Member, 1)?;
            run_to_completion(
                &bench.binaries.member,
                &["join", "--config", &text(&site.config), &token],
            )?;
            members.push(member(at)?);
            wait::for_true("a member to vote", LIMIT, || Ok(api.voters()? == at + 1))?;
        }
        let image = import_image(bench, &dir, &api)?;
        let agents = Vec::new();
        let mut cluster = Self { api, image, members, agents, sites, switch, dir };
        cluster.start_agents(bench, hosts, hypervisor)?;
        Ok(cluster)
    }

    /// Returns the leader's index in `members`.
    pub(crate) fn leader(&self) -> Result<usize> {
        let names: Vec<String> = (0..self.members.len()).map(member_name).collect();
        let leads = |at: usize| {
            let leader = self.api.cluster(at).ok()?.leader?;
            names
                .iter()
                .position(|name| *name == leader.name.as_str())
                .filter(|leader| *leader == at)
        };
        (0..self.members.len()).find_map(leads).context("cluster has no leader")
    }

    /// Waits until every member has a leader and has applied all entries committed so far.
    pub(crate) fn wait_caught_up(&self) -> Result<()> {
        let committed = |at| self.api.cluster(at).map_or(0, |view| view.committed.0);
        let newest = (0..self.members.len()).map(committed).max().unwrap_or(0);
        wait::for_true("all members to catch up", LIMIT, || {
            let even = |at| {
                let view = self.api.cluster(at)?;
                Ok(view.leader.is_some() && view.applied.0 >= newest)
            };
            Ok((0..self.members.len())
                .map(even)
                .collect::<Result<Vec<bool>>>()?
                .into_iter()
                .all(|even| even))
        })
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().chain(&self.agents).filter_map(|program| program.pid().ok()).collect()
    }

    fn start_agents(
        &mut self,
        bench: &ClusterBench,
        hosts: u32,
        hypervisor: Hypervisor,
    ) -> Result<()> {
        if hosts == 0 {
            return Ok(());
        }
        let configs: Result<Vec<PathBuf>> =
            (1..=hosts).map(|number| prepare_agent(&self.dir, number, hypervisor)).collect();
        let configs = configs?;
        let token = self.api.token(JoinRole::Host, hosts)?;
        enrol(&bench.binaries.agent, &configs, &token)?;
        for (number, config) in (1..).zip(&configs) {
            let argv = [text(&bench.binaries.agent), "run".into(), "--config".into(), text(config)];
            let log = self.dir.join(format!("h{number}.log"));
            let agent = Program::start(&host_name(number), &argv, &bench.variables, &log)?;
            self.agents.push(agent);
        }
        wait::for_true("the hosts to be connected", LIMIT, || {
            Ok(self.api.cluster(0)?.counts.hosts_connected == hosts)
        })
    }
}

impl MemberSite {
    fn prepare(dir: &Path, number: usize, switch: Option<&Switch>) -> Result<Self> {
        let name = member_name(number - 1);
        let (data, config) = (dir.join(&name), dir.join(format!("{name}.toml")));
        let (listen, api) = (free_address()?, free_address()?);
        let data_dir = data.display();
        let advertise = switch.map_or(Ok(listen), |switch| switch.connect(listen))?;
        let file = format!(
            "name = \"{name}\"\ndata_dir = \"{data_dir}\"\nlisten = \"{listen}\"\n\
             advertise = \"{advertise}\"\napi_listen = \"{api}\"\n\
             [limits]\nuser_requests_per_second = 10000000\n\
             project_requests_per_second = 10000000\nuser_requests_in_flight = 100000\n\
             connections_per_address = 100000\n"
        );
        fs::write(&config, file).with_context(|| format!("write {}", config.display()))?;
        Ok(Self { config, data, quic: listen, api })
    }
}

fn start_member(bench: &ClusterBench, dir: &Path, at: usize, site: &MemberSite) -> Result<Program> {
    let name = member_name(at);
    let argv = [text(&bench.binaries.member), "run".into(), "--config".into(), text(&site.config)];
    Program::start(&name, &argv, &bench.variables, &dir.join(format!("{name}.log")))
}

/// Imports a placeholder image, because even simulated VMs require one.
fn import_image(bench: &ClusterBench, dir: &Path, api: &Api) -> Result<ImageId> {
    let (kernel, initrd) = (dir.join("kernel"), dir.join("initrd"));
    fs::write(&kernel, "placeholder kernel")?;
    fs::write(&initrd, "placeholder initrd")?;
    let context = text(dir.join(member_name(0)).join("admin.toml"));
    let files = ["--kernel", &text(&kernel), "--initrd", &text(&initrd)];
    let import = ["--config", &context, "image", "import", IMAGE];
    run_to_completion(&bench.binaries.cli, &[&import[..], &files].concat())?;
    api.image(IMAGE)
}

fn prepare_agent(dir: &Path, number: u32, hypervisor: Hypervisor) -> Result<PathBuf> {
    let name = host_name(number);
    let config = dir.join(format!("{name}.toml"));
    let data = dir.join(&name);
    let data_dir = data.display();
    let uri = match hypervisor {
        Hypervisor::Simulated => "sim://?cpus=1024&memory=1TiB&disk=16TiB".to_owned(),
        Hypervisor::LibvirtTest => {
            let node = dir.join(format!("{name}-node.xml"));
            fs::write(&node, NODE).with_context(|| format!("write {}", node.display()))?;
            format!("test://{}", node.display())
        }
    };
    let file = format!("name = \"{name}\"\ndata_dir = \"{data_dir}\"\nhypervisor = \"{uri}\"\n");
    fs::write(&config, file).with_context(|| format!("write {}", config.display()))?;
    Ok(config)
}

/// Joins all agents to the cluster, a few at a time. Returns the first error.
fn enrol(agent: &Path, configs: &[PathBuf], token: &str) -> Result<()> {
    let left = Mutex::new(configs.iter());
    let next = || left.lock().expect("the lock is not poisoned").next();
    let enrol_some = || {
        while let Some(config) = next() {
            run_to_completion(agent, &["join", "--config", &text(config), token])?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let enrollers: Vec<_> = (0..ENROLLERS).map(|_| scope.spawn(enrol_some)).collect();
        enrollers.into_iter().try_for_each(|enroller| {
            enroller.join().unwrap_or_else(|_| anyhow::bail!("an enroller panicked"))
        })
    })
}

/// Runs a program to completion, with a timeout.
fn run_to_completion(program: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("timeout");
    process::without_our_variables(&mut command);
    command.arg(LIMIT.as_secs().to_string()).arg(program).args(arguments);
    process::output(&mut command).map(drop)
}

fn member_name(at: usize) -> String {
    format!("m{}", at + 1)
}

pub(crate) fn host_name(number: u32) -> String {
    format!("h{number}")
}

pub(crate) const MEMBERS: usize = 3;
/// Host definition for libvirt's test driver: 1,024 CPUs and 1 TiB of memory (given in KiB).
const NODE: &str = "<node><cpu><mhz>2000</mhz><model>x86_64</model><active>1024</active>\
    <nodes>4</nodes><sockets>4</sockets><cores>64</cores><threads>1</threads></cpu>\
    <memory>1073741824</memory></node>";
const IMAGE: &str = "bench";
const ENROLLERS: usize = 4;
/// Timeout for each startup step, with headroom for a busy machine.
const LIMIT: Duration = Duration::from_secs(60);
