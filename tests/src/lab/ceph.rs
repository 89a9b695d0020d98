//! A small Ceph cluster inside a network namespace, started by `tests/scripts/lab/ceph.sh`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use novacron_protocol::storage::pool::{DesiredPool, PoolBackend, PoolSecret};

use super::Lab;
use super::namespace::NetNamespace;
use super::process::{self, Daemon};
use crate::wait;

const SCRIPT: &str = include_str!("../../scripts/lab/ceph.sh");
/// The monitor's address. It is in the subnet of a lab's hosts.
pub const ADDRESS: &str = "10.77.0.2";
const POOL: &str = "vms";
const USER: &str = "novacron";
const START_LIMIT: Duration = Duration::from_secs(180);

/// A running cluster with 2 GiB of space in memory. Dropping it stops the daemons.
#[derive(Debug)]
pub struct Ceph {
    daemon: Daemon,
    /// The command prefix that enters the network namespace.
    entry: Vec<String>,
    dir: PathBuf,
}

impl Ceph {
    /// Starts a cluster in `net`, with its files in `parent/ceph`.
    ///
    /// # Errors
    /// If Ceph is not installed or does not become ready.
    pub fn start(net: &NetNamespace, parent: &Path) -> Result<Self> {
        net.ip(&["addr", "add", ADDRESS, "dev", "lo"])?;
        let (dir, mut argv) = (parent.join("ceph"), net.entry());
        let args =
            ["bash", "-c", SCRIPT, "ceph.sh", &dir.to_string_lossy(), ADDRESS].map(String::from);
        argv.extend(args);
        let daemon = Daemon::new("ceph", argv, &parent.join("ceph.log"));
        let mut ceph = Self { daemon, entry: net.entry(), dir };
        ceph.daemon.start()?;
        wait::for_true("Ceph to start", START_LIMIT, || {
            ceph.daemon.expect_running().map(|()| ceph.key_file().exists())
        })?;
        Ok(ceph)
    }

    /// Creates a storage pool on this cluster. `name` may be followed by options of `pool create`.
    ///
    /// # Errors
    /// If the lab's hosts cannot use it.
    pub fn add_pool(&self, lab: &Lab, name: &str) -> Result<()> {
        let line = format!(
            "pool create {name} --rbd {POOL} --monitor {ADDRESS} --user {USER} --key-file {}",
            self.key_file().display()
        );
        lab.cli().run(&Vec::from_iter(line.split(' '))).map(drop)
    }

    /// Returns the pool as an agent receives it. Only the network namespace can reach it.
    ///
    /// # Errors
    /// If the cluster's files cannot be read.
    pub fn desired_pool(&self) -> Result<DesiredPool> {
        let monitors = vec![ADDRESS.to_owned()];
        let backend = PoolBackend::Rbd { monitors, pool: POOL.parse()?, user: USER.parse()? };
        let id = fs::read_to_string(self.dir.join("osd/fsid"))?.trim().parse()?;
        let key = PoolSecret(fs::read_to_string(self.key_file())?.trim().to_owned());
        Ok(DesiredPool { key: Some(key), ..DesiredPool::new(id, "ceph".parse()?, backend) })
    }

    /// Runs a shell script in the cluster's directory as its administrator, and returns the output.
    ///
    /// # Errors
    /// If the script fails.
    pub fn shell(&self, script: &str) -> Result<String> {
        let script = format!("cd {}; export CEPH_CONF=ceph.conf; {script}", self.dir.display());
        let entry = self.entry.iter().map(String::as_str);
        process::run("env", &Vec::from_iter(entry.chain(["sh", "-ec", &script])))
    }

    pub fn key_file(&self) -> PathBuf {
        self.dir.join("key")
    }
}

impl Drop for Ceph {
    fn drop(&mut self) {
        let _ = self.daemon.stop(Duration::from_secs(10));
    }
}
