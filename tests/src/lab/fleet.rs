//! Typed access to the cluster's state for tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::cluster::ClusterView;
use novacron_api::host::HostView;
use novacron_api::image::ImageView;
use novacron_api::member::{MemberRole, MemberView};
use novacron_api::network::NetworkView;
use novacron_api::operation::OperationView;
use novacron_api::vm::VmView;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmStatus;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cli::Cli;
use super::guest::{self, Guest};
use super::network::Subnet;
use crate::wait;

/// Queries and changes the cluster through the CLI.
#[derive(Debug, Clone)]
pub struct Fleet {
    pub cli: Cli,
    subnet: Subnet,
}

impl Fleet {
    pub fn new(cli: Cli) -> Self {
        Self::in_subnet(cli, Subnet::default())
    }

    pub fn in_subnet(cli: Cli, subnet: Subnet) -> Self {
        Self { cli, subnet }
    }

    /// Returns the cluster status.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn status(&self) -> Result<ClusterView> {
        self.cli.json(&["cluster", "status"])
    }

    /// Ends recovery mode once all hosts have reported.
    ///
    /// # Errors
    /// If that takes longer than `limit`.
    pub fn accept_restore(&self, limit: Duration) -> Result<()> {
        wait::for_true("all hosts to report", limit, || {
            self.cli.run_line("cluster accept").map(|_| true)
        })
    }

    /// Returns the name of the current leader.
    ///
    /// # Errors
    /// If the status query fails or there is no leader.
    pub fn leader(&self) -> Result<String> {
        let leader = self.status()?.leader.context("no member leads")?;
        Ok(leader.name.to_string())
    }

    /// Returns a client that sends all requests to member `number`.
    #[must_use]
    pub fn via(&self, number: u8) -> Self {
        Self::in_subnet(self.cli.via(&endpoint(self.subnet, number)), self.subnet)
    }

    /// Asks each of `members` for the current Raft leader, and groups the leaders' names by term.
    /// Tests use this to check that no term has two leaders.
    pub fn leaders(&self, members: &[u8]) -> BTreeMap<u64, BTreeSet<String>> {
        let mut leaders: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
        for status in members.iter().filter_map(|&number| self.via(number).status().ok()) {
            if let Some(leader) = status.leader {
                leaders.entry(status.term.0).or_default().insert(leader.name.to_string());
            }
        }
        leaders
    }

    /// Lists the control-plane members.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn members(&self) -> Result<Vec<MemberView>> {
        self.list(&["member", "list"])
    }

    /// Lists the hosts.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn hosts(&self) -> Result<Vec<HostView>> {
        self.list(&["host", "list"])
    }

    /// Looks up a host by name.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn host(&self, name: &str) -> Result<HostView> {
        self.cli.json(&["host", "show", name])
    }

    /// Lists the images.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn images(&self) -> Result<Vec<ImageView>> {
        self.list(&["image", "list"])
    }

    /// Lists the VMs.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn vms(&self) -> Result<Vec<VmView>> {
        self.list(&["vm", "list"])
    }

    /// Looks up a VM by name.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn vm(&self, name: &str) -> Result<VmView> {
        self.cli.json(&["vm", "show", name])
    }

    /// Lists the running and finished operations.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn operations(&self) -> Result<Vec<OperationView>> {
        self.list(&["operation", "list"])
    }

    /// Returns the tail of a VM's serial console log.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn console(&self, vm: &str) -> Result<String> {
        self.cli.run(&["vm", "console", vm, "--tail", CONSOLE_TAIL])
    }

    /// Imports the Linux test guest's kernel and initrd as an image.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn import_linux(&self, image: &str, guest: &Guest) -> Result<()> {
        let (kernel, initrd) = (guest.kernel.to_string_lossy(), guest.initrd.to_string_lossy());
        let files = ["--kernel", &kernel, "--initrd", &initrd, "--cmdline", guest::CMDLINE];
        self.cli.run(&[&["image", "import", image], files.as_slice()].concat()).map(drop)
    }

    /// Imports the minimal test disk as an image. The disk contains only a boot sector.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn import_disk(&self, image: &str, guest: &Guest) -> Result<()> {
        let disk = guest.disk.to_string_lossy();
        self.cli.run(&["image", "import", image, "--disk", &disk]).map(drop)
    }

    /// Imports a Linux guest that continuously writes and verifies its disk and part of its memory.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn import_worker(&self, image: &str, guest: &Guest) -> Result<()> {
        self.import_with_disk(image, guest, guest::AT_WORK)
    }

    /// Imports the Linux test guest and a blank disk as the VM image named `image`. `more` holds
    /// extra arguments for the kernel command line.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn import_with_disk(&self, image: &str, guest: &Guest, more: &str) -> Result<()> {
        let (kernel, initrd) = (guest.kernel.to_string_lossy(), guest.initrd.to_string_lossy());
        let disk = guest.blank.to_string_lossy();
        let cmdline = format!("{} {more}", guest::CMDLINE);
        let files =
            ["--kernel", &kernel, "--initrd", &initrd, "--cmdline", &cmdline, "--disk", &disk];
        self.cli.run(&[&["image", "import", image], files.as_slice()].concat()).map(drop)
    }

    /// Creates a VM with enough memory for the Linux test guest and waits until it runs.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn create(&self, vm: &str, image: &str) -> Result<()> {
        self.cli
            .run(&[&["vm", "create", vm, "--image", image], SMALL.as_slice()].concat())
            .map(drop)
    }

    /// Like [`Self::create`], but returns once the request is accepted.
    ///
    /// # Errors
    /// If the CLI command fails.
    pub fn create_detached(&self, vm: &str, image: &str) -> Result<()> {
        let flags = [SMALL.as_slice(), &["--detach"]].concat();
        self.cli
            .run(&[&["vm", "create", vm, "--image", image], flags.as_slice()].concat())
            .map(drop)
    }

    /// Waits until all members are voters and agree on the leader, and all hosts are connected and
    /// have reported their capacity.
    ///
    /// # Errors
    /// If the fleet is not ready within `limit`.
    pub fn wait_complete(&self, members: u8, hosts: u8, limit: Duration) -> Result<()> {
        let all: Vec<u8> = (1..=members).collect();
        wait::for_true("the fleet to be complete", limit, || {
            for &number in &all {
                self.via(number).status()?;
            }
            let leaders = self.leaders(&all);
            ensure!(leaders.values().all(|names| names.len() == 1), "two leaders: {leaders:?}");
            let voters = self.members()?.iter().filter(|m| m.role == MemberRole::Voter).count();
            let is_up = |host: &&HostView| {
                host.connectivity == Connectivity::Connected && host.capacity.is_some()
            };
            let connected = self.hosts()?.iter().filter(is_up).count();
            Ok(voters == usize::from(members)
                && connected == usize::from(hosts)
                && leaders.len() == 1)
        })
    }

    /// Waits until `vm` is in `state`, and returns the VM.
    ///
    /// # Errors
    /// If the VM does not reach the state within `limit`.
    pub fn wait_state(&self, vm: &str, state: VmStatus, limit: Duration) -> Result<VmView> {
        wait::until(&format!("{vm} to be {state}"), limit, || {
            Ok(Some(self.vm(vm)?).filter(|vm| vm.state == state))
        })
    }

    /// Waits until the HA VM `vm` would fail over by itself. After a peer's return, its host needs
    /// a moment to make that peer a voter again.
    ///
    /// # Errors
    /// If the VM is still unprotected after `limit`.
    pub fn wait_protected(&self, vm: &str, limit: Duration) -> Result<()> {
        wait::for_true(&format!("{vm} to be protected"), limit, || {
            let cause = self.vm(vm)?.unprotected;
            ensure!(cause.is_none(), "{}", cause.unwrap_or_default());
            Ok(true)
        })
    }

    /// Waits until the guest reports on its serial console that it has booted. Returns the console
    /// output so far.
    ///
    /// # Errors
    /// If the VM cannot be queried or does not boot within `limit`.
    pub fn wait_booted(&self, vm: &str, limit: Duration) -> Result<String> {
        let uuid = self.vm(vm)?.meta.id.to_string();
        wait::until(&format!("the boot marker of {vm}"), limit, || {
            Ok(Some(self.console(vm)?).filter(|console| guest::boots(console, &uuid) > 0))
        })
    }

    /// Waits until `hosts` hosts have set up the managed network `name`.
    ///
    /// # Errors
    /// If they have not within `limit`.
    pub fn wait_network(&self, name: &str, hosts: u8, limit: Duration) -> Result<()> {
        wait::for_true(&format!("network {name}"), limit, || {
            let NetworkView { status, .. } = self.cli.json(&["network", "show", name])?;
            ensure!(status.hosts_ready == u32::from(hosts), "{status:?}");
            Ok(true)
        })
    }

    /// Waits until a guest booted with [`guest::WITH_DHCP`] has a lease, and returns its address.
    ///
    /// # Errors
    /// If the guest gets no lease within `limit`.
    pub fn wait_address(&self, vm: &str, limit: Duration) -> Result<Ipv4Addr> {
        let address =
            |line: &str| line.strip_suffix('\n')?.strip_prefix(guest::ADDRESS)?.trim().parse().ok();
        wait::until(&format!("the DHCP lease of {vm}"), limit, || {
            Ok(self.console(vm)?.split_inclusive('\n').rev().find_map(address))
        })
    }

    fn list<T: DeserializeOwned>(&self, args: &[&str]) -> Result<Vec<T>> {
        let mut response: Value = self.cli.json(args)?;
        // The CLI's output is either a JSON array or a paginated object with an `items` array.
        if let Some(items) = response.get_mut("items") {
            response = items.take();
        }
        serde_json::from_value(response)
            .with_context(|| format!("read novacron {}", args.join(" ")))
    }
}

fn endpoint(subnet: Subnet, member: u8) -> String {
    format!("https://{}:7411", subnet.member_address(member))
}

/// Copies the CLI configuration file `made` to `context`. The copy lists the API endpoints of all
/// members.
///
/// # Errors
/// If the original cannot be read or parsed, or the copy cannot be written.
pub fn write_context(made: &Path, context: &Path, subnet: Subnet, members: u8) -> Result<()> {
    let mut table: toml::Table = fs::read_to_string(made)?.parse().context("read admin.toml")?;
    let endpoints =
        (1..=members).map(|member| toml::Value::from(endpoint(subnet, member))).collect();
    table.insert("endpoints".to_owned(), toml::Value::Array(endpoints));
    fs::write(context, table.to_string())?;
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(context, private)?;
    Ok(())
}

/// The largest console tail that the API returns, in bytes.
const CONSOLE_TAIL: &str = "262144";
/// Memory option for the test guest, which needs 96 MiB to boot.
pub const SMALL: [&str; 2] = ["--memory", "128MiB"];
