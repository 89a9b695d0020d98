//! A host of a test fleet that serves as an import source, over SSH.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::hypervisor::virsh;
use super::network::host_address;
use super::process::Daemon;
use super::{Lab, binaries, guest};
use crate::wait;

/// Timeout for a guest to boot or to write.
pub const LIMIT: Duration = Duration::from_secs(240);

/// An SSH server on a host that takes no VMs of the cluster.
#[derive(Debug)]
pub struct SourceHost {
    /// Index of the host.
    pub host: usize,
    /// Has the server's keys, and the disks and console logs of its domains.
    pub dir: PathBuf,
    /// `HOST:PORT` of the server.
    pub address: String,
    name: String,
    _server: Daemon,
}

impl SourceHost {
    /// Returns the directory of the server `name`, and creates it.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn dir_of(lab: &Lab, name: &str) -> Result<PathBuf> {
        let dir = lab.dir().join(format!("source-{name}"));
        fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// Starts a server on `port` of the host with index `host`, and stores its key as the secret `name`.
    ///
    /// # Errors
    /// If the server does not start, or a CLI command fails.
    pub fn start(lab: &Lab, name: &str, host: usize, port: u16) -> Result<Self> {
        let (dir, machine) = (Self::dir_of(lab, name)?, &lab.hosts[host]);
        let ip = host_address(machine.number);
        let script = binaries::workspace().join("tests/scripts/lab/sshd.sh");
        let mut argv = machine.space.entry()?;
        argv.extend([
            script.display().to_string(),
            dir.display().to_string(),
            ip.to_string(),
            port.to_string(),
        ]);
        let mut server = Daemon::new("sshd", argv, &dir.join("sshd.log"));
        server.start()?;
        wait::for_true("sshd", LIMIT, || Ok(server.count_in_log("Server listening")? > 0))?;
        lab.cli().run_line(&format!("host cordon {}", machine.name()))?;
        lab.cli().run_line(&format!("secret create {name} -f {}/key", dir.display()))?;
        Ok(Self {
            host,
            dir,
            address: format!("{ip}:{port}"),
            name: name.to_owned(),
            _server: server,
        })
    }

    /// Adds the server as an import source of `kind`, with the name of its secret.
    ///
    /// # Errors
    /// If no host can log in to it.
    pub fn register(&self, lab: &Lab, kind: &str) -> Result<String> {
        let Self { name, address, dir, .. } = self;
        let keys = format!("--secret {name} --known-hosts {}/known_hosts", dir.display());
        lab.cli().run_line(&format!("import source create {name} {kind} {address} {keys}"))
    }

    /// Runs `virsh` on the source.
    ///
    /// # Errors
    /// If it fails.
    pub fn virsh(&self, lab: &Lab, line: &str) -> Result<String> {
        let output = virsh(&lab.hosts[self.host].space, &Vec::from_iter(line.split(' ')))?;
        Ok(output.trim().to_owned())
    }

    /// Defines the domain `name` with an emulated CPU, a NIC on the bridge `lan` and further `options` of
    /// `virt-install`. `prepare` is a script that makes its disks in [`Self::dir`].
    ///
    /// # Errors
    /// If a command fails.
    pub fn define(&self, lab: &Lab, name: &str, prepare: &str, options: &str) -> Result<()> {
        let dir = self.dir.display();
        let script = format!(
            "cd {dir}; ip link show lan || ip link add lan type bridge
             {prepare}
             # Debian 13's virt-install takes the first python3, which may be that of the test tools.
             PATH=/usr/bin:$PATH
             XDG_CACHE_HOME=$PWD virt-install --connect qemu:///system --virt-type qemu --name {name} \
               --memory 128 --import --osinfo debian11 --graphics none --network bridge=lan \
               --serial pty,log.file=$PWD/{name}.log,log.append=on {options} --print-xml >{name}.xml
             virsh define {name}.xml"
        );
        lab.hosts[self.host].space.shell(&script).map(drop)
    }

    /// Starts the domain `name`, whose guest keeps writing to the second of its disks. That is a qcow2
    /// file with `data_mib` of random data after 1 GiB for the guest, followed by as much free space.
    ///
    /// # Errors
    /// If the guest does not write.
    pub fn start_writer(&self, lab: &Lab, name: &str, data_mib: u64) -> Result<()> {
        let script = binaries::workspace().join("tests/scripts/lab/journal-disk.sh");
        let (script, kernel, initrd) =
            (script.display(), lab.guest.kernel.display(), lab.guest.initrd.display());
        let prepare = format!(
            "{script} {kernel} {initrd} '{}' {name}.boot
             dd if=/dev/urandom of={name}.raw bs=1M seek=1024 count={data_mib}; truncate -s +1G {name}.raw
             qemu-img convert -f raw -O qcow2 {name}.raw {name}.data; rm {name}.raw",
            guest::CMDLINE
        );
        let disks = format!("--disk {name}.boot,format=raw --disk {name}.data,format=qcow2");
        self.define(lab, name, &prepare, &disks)?;
        self.virsh(lab, &format!("start {name}"))?;
        self.await_write(name)
    }

    /// Returns the last number that the guest of [`Self::start_writer`] has written on the source.
    ///
    /// # Errors
    /// If the guest has found its data damaged.
    pub fn acknowledged(&self, name: &str) -> Result<u64> {
        let console = fs::read(self.dir.join(format!("{name}.log"))).unwrap_or_default();
        Ok(last_number(&String::from_utf8_lossy(&console), "SYNCED")?.unwrap_or_default())
    }

    /// Waits until that guest has written again.
    ///
    /// # Errors
    /// If it does not within [`LIMIT`].
    pub fn await_write(&self, name: &str) -> Result<()> {
        let before = self.acknowledged(name)?;
        wait::for_true("a write", LIMIT, || Ok(self.acknowledged(name)? > before + 1))
    }
}

/// Returns the last number after `word` in the console output of `tests/guest/journal`.
///
/// # Errors
/// If the guest has found its data damaged.
pub fn last_number(console: &str, word: &str) -> Result<Option<u64>> {
    ensure!(!console.contains(guest::DAMAGED), "the guest did not read back what it wrote");
    let rests = Vec::from_iter(console.split(&format!("NOVACRON JOURNAL {word} ")).skip(1));
    Ok(rests.into_iter().rev().find_map(|rest| rest.split_once('.')?.0.parse().ok()))
}
