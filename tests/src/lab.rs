//! The lab: a fleet of real members and hosts in network and mount namespaces on one machine.
//!
//! ```text
//! namespace nc-<lab>                        namespace nc-<lab>-h1 (own /run, /etc/libvirt, ..)
//!   br0 10.77.0.11  member m1                 eth0 10.77.0.101
//!       10.77.0.12  member m2    h1 ======    agent h1
//!       10.77.0.13  member m3                 libvirtd, one QEMU per VM
//! ```
//! One process creates a lab, but any process can remove it: see [`teardown`].
//! The lab is removed on drop, Ctrl-C or panic, unless it was detached with
//! [`Lab::leave_running`].

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::pool::StoragePoolView;
use novacron_protocol::storage::pool::PoolState;

pub mod agent;
pub mod binaries;
pub mod bmc;
pub mod ceph;
pub mod cli;
pub mod copies;
pub mod counter;
pub mod echo;
pub mod federation;
pub mod fleet;
pub mod guest;
pub mod hypervisor;
pub mod interrupt;
pub mod link_ends;
pub mod member;
pub mod monitoring;
pub mod namespace;
pub mod network;
pub mod privilege;
pub mod process;
mod reaper;
pub mod shop;
pub mod source_host;
pub mod teardown;
pub mod testing;
pub mod two_uplinks;

use agent::Host;
use binaries::Binaries;
use cli::Cli;
use fleet::Fleet;
use guest::Guest;
use hypervisor::{Acceleration, Driver};
use member::Member;
use network::{Network, Subnet};

use crate::wait;

/// Name, size and hypervisor of a test fleet (lab).
#[derive(Debug, Clone)]
pub struct Plan {
    /// Name of the test fleet, used in its network namespace names: 1 to 10 lower-case letters and
    /// digits.
    pub name: String,
    /// Number of members, 1 to [`MEMBERS_MAX`].
    pub members: u8,
    /// Number of hosts, at most [`HOSTS_MAX`].
    pub hosts: u8,
    pub driver: Driver,
}

/// A test fleet of real members and hosts, running in network and mount namespaces on this machine.
#[derive(Debug)]
pub struct Lab {
    pub plan: Plan,
    pub binaries: Binaries,
    /// Boot files for test VMs.
    pub guest: Guest,
    pub network: Network,
    pub members: Vec<Member>,
    pub hosts: Vec<Host>,
    pub cluster_name: &'static str,
    dir: PathBuf,
    /// Whether [`Self::take_down`] or [`Self::leave_running`] was called. If not, dropping the lab
    /// assumes that the test failed and saves the logs.
    is_settled: bool,
    /// File lock that keeps concurrent tests from creating test fleets with the same name.
    _name_lock: Option<File>,
}

impl Lab {
    /// Creates the test fleet's network and mount namespaces, mounts and configuration files,
    /// without starting any daemon.
    ///
    /// # Errors
    /// If `plan` is invalid or the process does not run as root.
    pub fn lay_out(plan: Plan) -> Result<Self> {
        Self::lay_out_with(plan, Binaries::obtain()?)
    }

    /// Like [`Self::lay_out`], with other programs than those of this build.
    ///
    /// # Errors
    /// As for [`Self::lay_out`].
    pub fn lay_out_with(plan: Plan, binaries: Binaries) -> Result<Self> {
        Self::lay_out_cluster(plan, binaries, "lab", Subnet::default())
    }

    fn lay_out_cluster(
        plan: Plan,
        binaries: Binaries,
        cluster_name: &'static str,
        subnet: Subnet,
    ) -> Result<Self> {
        ensure!(is_lab_name(&plan.name), "invalid lab name {:?}", plan.name);
        ensure!((1..=MEMBERS_MAX).contains(&plan.members), "1 to {MEMBERS_MAX} members");
        ensure!(plan.hosts <= HOSTS_MAX, "at most {HOSTS_MAX} hosts");
        let guest = Guest::obtain(&binaries.guest_cache())?;
        teardown::down(&plan.name).context("remove leftovers of an earlier run")?;
        teardown::guard(&plan.name);
        let dir = teardown::state_dir(&plan.name);
        teardown::make_state_dir(&plan.name)?;
        let network = Network::create(&plan.name, plan.members, subnet).inspect_err(|_| {
            let _ = teardown::down(&plan.name);
        })?;
        let mut lab = Self {
            plan,
            binaries,
            guest,
            network,
            members: Vec::new(),
            hosts: Vec::new(),
            cluster_name,
            dir,
            is_settled: false,
            _name_lock: None,
        };
        lab.prepare()?;
        Ok(lab)
    }

    /// Waits until no other test uses the same lab name, then creates and starts the lab.
    ///
    /// # Errors
    /// If the lab cannot be created or started.
    pub fn for_test(plan: Plan) -> Result<Self> {
        let mut lab = Self::lay_out_for_test(plan)?;
        lab.start()?;
        Ok(lab)
    }

    /// Like [`Self::for_test`], without starting any daemon.
    ///
    /// # Errors
    /// If the lab cannot be created.
    pub fn lay_out_for_test(plan: Plan) -> Result<Self> {
        let name_lock = lock(&plan.name)?;
        let mut lab = Self::lay_out(plan)?;
        lab._name_lock = Some(name_lock);
        for member in &lab.members {
            // Slower Raft ticks save CPU time and avoid spurious elections while parallel tests
            // compete for the CPU.
            member.append_config("[raft]\ntick_ms = 60\n")?;
        }
        Ok(lab)
    }

    /// Puts the first two hosts in the site `central` and the others in `edge`. Call it before the
    /// agents start.
    ///
    /// # Errors
    /// If a configuration file cannot be updated.
    pub fn assign_sites(&self) -> Result<()> {
        for host in &self.hosts {
            host.set_site(if host.number <= 2 { "central" } else { "edge" })?;
        }
        Ok(())
    }

    /// Enables failure drills. Call it before the members start.
    ///
    /// # Errors
    /// If a configuration file cannot be updated.
    pub fn enable_drills(&self) -> Result<()> {
        self.members.iter().try_for_each(|member| member.append_config("[chaos]\nenabled = true\n"))
    }

    /// Starts libvirtd, the members and the agents, and waits until all members are voters and all
    /// hosts are connected.
    ///
    /// # Errors
    /// If a daemon fails to start or join, or the wait times out.
    pub fn start(&mut self) -> Result<()> {
        self.start_hypervisors()?;
        self.start_members()?;
        self.start_agents()?;
        self.fleet().wait_complete(self.plan.members, self.plan.hosts, START_LIMIT)
    }

    /// Starts libvirtd on each host. The first host starts before the others, to fill the shared
    /// QEMU capability cache.
    ///
    /// # Errors
    /// If a libvirtd does not start or respond.
    pub fn start_hypervisors(&mut self) -> Result<()> {
        if self.plan.driver != Driver::Qemu {
            return Ok(());
        }
        let Some((first, rest)) = self.hosts.split_first_mut() else { return Ok(()) };
        let cache_lock = lock("qemu-capabilities")?;
        first.start_libvirtd()?;
        drop(cache_lock);
        in_parallel(rest, Host::start_libvirtd)
    }

    /// Initializes the cluster and starts every member.
    ///
    /// # Errors
    /// If a member fails to initialize, join or start.
    pub fn start_members(&mut self) -> Result<()> {
        self.start_first_member()?;
        for at in 1..self.members.len() {
            self.start_further_member(at)?;
        }
        Ok(())
    }

    /// Initializes the cluster on the first member, starts the member and waits for its API.
    ///
    /// # Errors
    /// If initialization fails or the API does not respond in time.
    pub fn start_first_member(&mut self) -> Result<()> {
        self.members[0].init(self.cluster_name)?;
        self.members[0].daemon.start()?;
        wait::for_true("the first member to answer", START_LIMIT, || {
            self.members[0].daemon.expect_running()?;
            self.fleet().status().map(|_| true)
        })
    }

    /// Joins `members[at]` to the cluster and starts it.
    ///
    /// # Errors
    /// If the member fails to join or start.
    pub fn start_further_member(&mut self, at: usize) -> Result<()> {
        let token = member::member_token(&self.cli())?;
        self.members[at].join(&token)?;
        self.members[at].daemon.start()
    }

    /// Joins every host to the cluster and starts its agent.
    ///
    /// # Errors
    /// If an agent fails to join or start.
    pub fn start_agents(&mut self) -> Result<()> {
        for at in 0..self.hosts.len() {
            self.start_agent(at)?;
        }
        Ok(())
    }

    /// Joins `hosts[at]` to the cluster and starts its agent.
    ///
    /// # Errors
    /// If the agent fails to join or start.
    pub fn start_agent(&mut self, at: usize) -> Result<()> {
        let token = self.hosts[at].token(&self.cli())?;
        self.hosts[at].join(&token)?;
        self.hosts[at].agent.start()
    }

    /// Starts the network service of every QEMU host, and waits for the network `default`.
    ///
    /// # Errors
    /// If a service fails to start or to set up the network.
    pub fn start_network_services(&mut self) -> Result<()> {
        self.hosts.iter_mut().try_for_each(|host| host.network.start())?;
        self.fleet().wait_network("default", self.plan.hosts, START_LIMIT)
    }

    /// Returns a handle that runs the `novacron` CLI against this test fleet as the admin user.
    pub fn cli(&self) -> Cli {
        let context = self.dir.join("admin.toml");
        // List all members in the CLI's configuration, so that the CLI still works when the first
        // member is down.
        let made = self.members[0].admin_context();
        if !context.exists() && made.exists() {
            let _ = fleet::write_context(&made, &context, self.network.subnet, self.plan.members);
        }
        Cli::new(&self.network.net, &self.binaries.cli, &context)
    }

    /// Returns a client that queries and changes the cluster through the CLI.
    pub fn fleet(&self) -> Fleet {
        Fleet::in_subnet(self.cli(), self.network.subnet)
    }

    /// Restarts all agents as one site whose link has the bandwidth `caps`.
    ///
    /// # Errors
    /// If a host cannot be moved or reconfigured.
    pub fn form_site(&mut self, caps: &str) -> Result<()> {
        let cli = self.cli();
        cli.run_line("site create shop")?;
        for host in &mut self.hosts {
            cli.run_line(&format!("host move {} --site shop", host.name()))?;
            host.configure(&format!("link_caps = '{caps}'"))?;
        }
        self.fleet().wait_complete(self.plan.members, self.plan.hosts, START_LIMIT)
    }

    /// Creates a VM from a TOML spec.
    ///
    /// # Errors
    /// If the spec file cannot be written or `vm create` fails.
    pub fn create_vm(&self, spec: &str) -> Result<()> {
        let file = self.dir.join("vm.toml");
        fs::write(&file, spec)?;
        self.cli().run(&["vm", "create", "-f", &file.to_string_lossy()]).map(drop)
    }

    /// Runs `script` with `sh -e` in the Linux test guest `vm`, and returns its output.
    ///
    /// # Errors
    /// If the VM does not run, or the script fails.
    pub fn guest_shell(&self, vm: &str, script: &str) -> Result<String> {
        let vm = self.fleet().vm(vm)?;
        let host = vm.host.context("the VM has no host")?;
        self.host(host.name.as_str())?.guest_shell(&vm.meta.id.to_string(), script)
    }

    /// Starts a fleet whose hosts have disks of their own, and makes the default project encrypt its VMs.
    ///
    /// # Errors
    /// If a disk cannot be mounted, or the fleet does not start.
    pub fn start_encrypted(&mut self) -> Result<()> {
        self.hosts.iter_mut().try_for_each(|host| host.use_own_disk("32G").map(drop))?;
        self.start()?;
        self.cli().run_line("project edit default --encrypt").map(drop)
    }

    /// Looks up a host of the test fleet by name.
    ///
    /// # Errors
    /// If no host has the name.
    pub fn host(&self, name: &str) -> Result<&Host> {
        let found = self.hosts.iter().find(|host| host.name() == name);
        found.with_context(|| format!("no host is called {name}"))
    }

    /// Looks up a member of the test fleet by name.
    ///
    /// # Errors
    /// If no member has the name.
    pub fn member_mut(&mut self, name: &str) -> Result<&mut Member> {
        let found = self.members.iter_mut().find(|member| member.name() == name);
        found.with_context(|| format!("no member is called {name}"))
    }

    /// Creates the default backup repository, `default`, and returns its directory.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn add_repository(&self) -> Result<PathBuf> {
        let dir = self.dir().join("backups");
        self.cli().run(&[
            "repository",
            "create",
            "default",
            &dir.to_string_lossy(),
            "--default",
        ])?;
        Ok(dir)
    }

    /// Creates a pool in a directory that all hosts share, and returns the directory. With several
    /// hosts, waits until they have proven that locks work.
    ///
    /// # Errors
    /// If a host cannot use the pool.
    pub fn add_shared_pool(&self, name: &str) -> Result<PathBuf> {
        let (cli, dir) = (self.cli(), self.dir().join(format!("pool-{name}")));
        fs::create_dir_all(dir.join(".novacron"))?;
        cli.run(&["pool", "create", name, "--shared", &dir.to_string_lossy()])?;
        crate::wait::for_true("the pool to be ready", Duration::from_secs(60), || {
            let pool: StoragePoolView = cli.json(&["pool", "show", name])?;
            Ok(pool.state == PoolState::Ready && (pool.fences || pool.hosts == 1))
        })?;
        Ok(dir)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Leaves the test fleet running after this process exits.
    pub fn leave_running(mut self) {
        teardown::release(&self.plan.name);
        self.is_settled = true;
    }

    /// Removes the test fleet after a successful run. Unlike dropping the `Lab`, this does not save
    /// the logs.
    ///
    /// # Errors
    /// If a network namespace or the data directory cannot be removed.
    pub fn take_down(mut self) -> Result<()> {
        self.is_settled = true;
        teardown::release(&self.plan.name);
        teardown::down(&self.plan.name)
    }

    fn hypervisor(&self) -> Result<(Driver, Acceleration)> {
        let acceleration = match self.plan.driver {
            Driver::Qemu => Acceleration::probe(&self.guest, &self.binaries.guest_cache())?,
            Driver::LibvirtTest | Driver::Simulated => Acceleration::Tcg,
        };
        Ok((self.plan.driver, acceleration))
    }

    fn prepare(&mut self) -> Result<()> {
        let Network { net, subnet } = &self.network;
        for number in 1..=self.plan.members {
            let member = Member::prepare(number, &self.dir, net, *subnet, &self.binaries)?;
            self.members.push(member);
        }
        let hypervisor = self.hypervisor()?;
        for number in 1..=self.plan.hosts {
            let net = self.network.attach_host(&self.plan.name, number)?;
            let host = Host::prepare(number, &self.dir, net, hypervisor, &self.binaries)?;
            self.hosts.push(host);
        }
        Ok(())
    }

    /// Copies the logs of a failed run to the target directory.
    fn keep_logs(&self) -> Result<PathBuf> {
        let kept = self.binaries.target.join("lab/failed").join(&self.plan.name);
        let _ = fs::remove_dir_all(&kept);
        fs::create_dir_all(&kept)?;
        let names = self.members.iter().map(Member::name).chain(self.hosts.iter().map(Host::name));
        for name in names {
            for log in ["member.log", "agent.log", "network.log", "libvirtd.log"] {
                let _ =
                    fs::copy(self.dir.join(&name).join(log), kept.join(format!("{name}-{log}")));
            }
            // Also save each guest's QEMU log.
            for log in fs::read_dir(self.dir.join(&name).join("log/qemu")).into_iter().flatten() {
                let log = log?;
                let to = format!("{name}-qemu-{}", log.file_name().to_string_lossy());
                fs::copy(log.path(), kept.join(to))?;
            }
        }
        // Only its console shows why a guest did not boot.
        for host in &self.hosts {
            for vm in fs::read_dir(host.data().join("vms")).into_iter().flatten().flatten() {
                let to = format!("{}-console-{}.log", host.name(), vm.file_name().display());
                let _ = fs::copy(vm.path().join("console.log"), kept.join(to));
            }
        }
        Ok(kept)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        // After Ctrl-C, skip the cleanup here, because the signal handler thread removes the test
        // fleet.
        if self.is_settled || interrupt::is_interrupted() {
            return;
        }
        if let Ok(kept) = self.keep_logs() {
            eprintln!("the logs of lab {} are in {}", self.plan.name, kept.display());
        }
        teardown::release(&self.plan.name);
        if let Err(error) = teardown::down(&self.plan.name) {
            eprintln!("cannot remove lab {}: {error:#}", self.plan.name);
        }
    }
}

pub fn is_lab_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    (1..=LAB_NAME_LEN_MAX).contains(&name.len()) && name.chars().all(plain)
}

/// Takes the machine-wide lock `name`, which is held until the returned file is dropped.
fn lock(name: &str) -> Result<File> {
    fs::create_dir_all(LOCK_DIR)?;
    process::lock(&Path::new(LOCK_DIR).join(name))
}

/// Runs `action` on all items in parallel and returns the first error.
fn in_parallel<T: Send>(all: &mut [T], action: fn(&mut T) -> Result<()>) -> Result<()> {
    thread::scope(|scope| {
        let started: Vec<_> = all.iter_mut().map(|one| scope.spawn(move || action(one))).collect();
        started.into_iter().try_for_each(|thread| {
            thread.join().unwrap_or_else(|_| anyhow::bail!("a starter panicked"))
        })
    })
}

const LOCK_DIR: &str = "/run/lock/novacron-labs";
pub const MEMBERS_MAX: u8 = 5;
pub const HOSTS_MAX: u8 = 20;
/// Maximum length of a lab name, which keeps interface names, network namespace names and Unix
/// socket paths short.
const LAB_NAME_LEN_MAX: usize = 10;
/// Timeout for starting a test fleet. Startup takes about 5 s, but much longer while the machine is
/// compiling.
const START_LIMIT: Duration = Duration::from_secs(60);
