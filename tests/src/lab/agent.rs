//! A hypervisor host of the lab: its network and mount namespaces, its libvirtd and its agent.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use super::binaries::Binaries;
use super::cli::Cli;
use super::guest;
use super::hypervisor::{self, Acceleration, Domain, Driver, Libvirtd};
use super::namespace::{HostNamespace, NetNamespace};
use super::process::{self, Daemon};
use crate::wait;

/// The name of a VM's boot disk in [`Host::vm_dir`].
pub const BOOT_DISK: &str = "disk.qcow2";

/// A hypervisor host of a test fleet, with its Linux namespaces, libvirtd and agent.
#[derive(Debug)]
pub struct Host {
    /// Host number, starting at 1.
    pub number: u8,
    pub space: HostNamespace,
    /// The host's libvirtd; `None` unless the lab uses QEMU.
    pub libvirtd: Option<Libvirtd>,
    pub agent: Daemon,
    /// The network service, which only tests of managed networks start.
    pub network: Daemon,
    binary: PathBuf,
    cli: PathBuf,
    config: PathBuf,
    data: PathBuf,
    /// Set if the agent's and libvirt's files are on a disk of their own.
    disk: Option<PathBuf>,
}

impl Host {
    /// Creates the host's mounts and agent configuration, without starting any daemon.
    ///
    /// # Errors
    /// If the directories, mounts or configuration file cannot be created.
    pub fn prepare(
        number: u8,
        lab_dir: &Path,
        net: NetNamespace,
        hypervisor: (Driver, Acceleration),
        binaries: &Binaries,
    ) -> Result<Self> {
        let dir = lab_dir.join(host_name(number));
        let data = dir.join("agent");
        fs::create_dir_all(&data)?;
        let cache = binaries.target.join("lab/libvirt-cache");
        let space = HostNamespace::create(net, &dir, &cache)?;
        let config = dir.join("agent.toml");
        fs::write(&config, agent_config(number, &data, hypervisor))?;
        if Path::new("/dev/tpmrm0").exists() {
            // Tests read the hosts' keys, and must leave this machine's TPM alone.
            fs::write(&config, format!("tpm = \"none\"\n{}", fs::read_to_string(&config)?))?;
        }
        let daemon = |command: &str, log: &str| {
            let mut argv = space.entry()?;
            let run = [&binaries.agent, Path::new(command), Path::new("--config"), &config];
            argv.extend(run.map(|part| part.to_string_lossy().into_owned()));
            anyhow::Ok(Daemon::new(&host_name(number), argv, &dir.join(log)))
        };
        let (mut agent, network) = (daemon("run", "agent.log")?, daemon("network", "network.log")?);
        if hypervisor.0 == Driver::Qemu {
            let script = super::binaries::workspace().join("tests/scripts/lab/appliance.sh");
            let appliance = process::output(&mut std::process::Command::new(script))?;
            agent.set_env("LIBGUESTFS_PATH", appliance.trim());
        }
        let (binary, cli) = (binaries.agent.clone(), binaries.cli.clone());
        Ok(Self {
            number,
            space,
            libvirtd: None,
            agent,
            network,
            binary,
            cli,
            config,
            data,
            disk: None,
        })
    }

    /// Starts the host's libvirtd, configuring it on first use.
    ///
    /// # Errors
    /// If libvirtd does not start or respond.
    pub fn start_libvirtd(&mut self) -> Result<()> {
        match self.libvirtd.as_mut() {
            Some(libvirtd) => libvirtd.start(&self.space),
            None => {
                self.libvirtd = Some(Libvirtd::start_on(&self.space)?);
                Ok(())
            }
        }
    }

    /// Joins this host to the cluster with a join token.
    ///
    /// # Errors
    /// If the agent's `join` command fails.
    pub fn join(&self, token: &str) -> Result<()> {
        self.setup("join", &[token])
    }

    /// Joins this host to the cluster again, although it has a certificate from an earlier join.
    ///
    /// # Errors
    /// If the agent's `join --again` command fails.
    pub fn join_again(&self, token: &str) -> Result<()> {
        self.setup("join", &["--again", token])
    }

    /// Runs the agent's subcommand `verb`.
    ///
    /// # Errors
    /// If it fails.
    pub fn setup(&self, verb: &str, args: &[&str]) -> Result<()> {
        let binary = self.binary.to_string_lossy();
        let config = self.config.to_string_lossy();
        let args = [&[verb, "--config", &config], args].concat();
        let mut command = self.space.command(&binary, &args)?;
        process::output(process::without_our_variables(&mut command))
            .with_context(|| format!("{verb} on {}", self.name()))?;
        Ok(())
    }

    /// Prepares the agent's subcommand `verb` to run in the background.
    ///
    /// # Errors
    /// If the host's namespaces are gone.
    pub fn daemon(&self, verb: &str, args: &[&str]) -> Result<Daemon> {
        let (binary, config) = (self.binary.to_string_lossy(), self.config.to_string_lossy());
        let mut argv = self.space.entry()?;
        argv.extend(
            [&[&binary, verb, "--config", &config], args].concat().into_iter().map(str::to_owned),
        );
        Ok(Daemon::new(&self.name(), argv, &self.space.dir().join(format!("{verb}.log"))))
    }

    /// Starts a TPM at `swtpm:port=2321`, which keeps its state until the directory `tpm` is removed.
    ///
    /// # Errors
    /// If swtpm fails.
    pub fn start_tpm(&self) -> Result<()> {
        let dir = self.space.dir().join("tpm");
        fs::create_dir_all(&dir)?;
        let script = format!(
            "swtpm socket --tpm2 --daemon --tpmstate dir={} --server type=tcp,port=2321 --ctrl type=tcp,port=2322 \
             --flags not-need-init,startup-clear >/dev/null 2>&1",
            dir.display()
        );
        self.space.shell(&script).map(drop)
    }

    /// Returns the findings of `novacron-agent check`, also if it fails.
    ///
    /// # Errors
    /// If the agent cannot be run.
    pub fn check(&self, args: &[&str]) -> Result<String> {
        let config = self.config.to_string_lossy();
        let args = [&["check", "--config", &config], args].concat();
        let mut command = self.space.command(&self.binary.to_string_lossy(), &args)?;
        Ok(String::from_utf8(process::without_our_variables(&mut command).output()?.stdout)?)
    }

    /// Runs `novacron --local` on this host, and returns its output.
    ///
    /// # Errors
    /// If the command fails.
    pub fn locally(&self, args: &[&str]) -> Result<String> {
        let socket = format!("--local={}", self.data.join("local.sock").display());
        let (all, cli) = ([&[socket.as_str()], args].concat(), self.cli.to_string_lossy());
        process::output(process::without_our_variables(&mut self.space.command(&cli, &all)?))
    }

    /// Creates a join token that assigns the labels in this host's configuration, and their site if it
    /// is missing.
    ///
    /// # Errors
    /// If the configuration cannot be read, or a CLI command fails.
    pub fn token(&self, cli: &Cli) -> Result<String> {
        // Release 0.2.0, the baseline of the benchmarks, takes the labels from the agent.
        if !cli.run_line("token create --help")?.contains("--label") {
            return host_token(cli);
        }
        let config: toml::Table = fs::read_to_string(&self.config)?.parse()?;
        let labels: BTreeMap<String, String> = config["labels"].clone().try_into()?;
        let mut line = "token create --role host".to_owned();
        for (key, value) in labels {
            if key != "site" {
                line += &format!(" --label {key}={value}");
                continue;
            }
            if cli.run_line(&format!("site show {value}")).is_err() {
                cli.run_line(&format!("site create {value}"))?;
            }
            line += &format!(" --site {value}");
        }
        Ok(cli.run_line(&line)?.trim().to_owned())
    }

    /// Sets the host's `site` label. Call it once, before the host joins.
    ///
    /// # Errors
    /// If the configuration file cannot be updated.
    pub fn set_site(&self, site: &str) -> Result<()> {
        let labels = format!("labels = {{ site = \"{site}\",");
        let config = fs::read_to_string(&self.config)?.replace("labels = {", &labels);
        Ok(fs::write(&self.config, config)?)
    }

    /// Makes this a witness host without a libvirtd, from the agent's next start.
    ///
    /// # Errors
    /// If the configuration file cannot be updated, or libvirtd cannot be killed.
    pub fn set_witness(&mut self) -> Result<()> {
        fs::write(&self.config, format!("witness = true\n{}", fs::read_to_string(&self.config)?))?;
        self.libvirtd.as_mut().map_or(Ok(()), Libvirtd::kill)
    }

    /// Changes the agent's sampling interval and restarts the agent.
    ///
    /// # Errors
    /// If the file cannot be updated or the agent cannot be restarted.
    pub fn set_metrics_interval(&mut self, interval: Duration) -> Result<()> {
        let old = fs::read_to_string(&self.config)?;
        let kept = old.split_inclusive('\n').filter(|it| !it.starts_with("metrics_interval_ms"));
        let (kept, ms) = (kept.collect::<String>(), interval.as_millis());
        fs::write(&self.config, format!("metrics_interval_ms = {ms}\n{kept}"))?;
        self.agent.kill()?;
        self.agent.start()
    }

    /// Sets the agent's proxy, from its next start.
    ///
    /// # Errors
    /// If the configuration file cannot be updated.
    pub fn set_proxy(&self, url: &str) -> Result<()> {
        let config = fs::read_to_string(&self.config)?;
        let others = Vec::from_iter(config.lines().filter(|line| !line.starts_with("proxy =")));
        Ok(fs::write(&self.config, format!("proxy = '{url}'\n{}\n", others.join("\n")))?)
    }

    /// Appends a line to the agent's configuration and restarts the agent.
    ///
    /// # Errors
    /// If the file cannot be updated or the agent cannot be restarted.
    pub fn configure(&mut self, line: &str) -> Result<()> {
        fs::write(&self.config, format!("{}{line}\n", fs::read_to_string(&self.config)?))?;
        self.agent.kill()?;
        self.agent.start()
    }

    /// Simulates power loss by killing the host's processes and removing its managed networks.
    ///
    /// # Errors
    /// If a process cannot be killed.
    pub fn power_off(&mut self) -> Result<()> {
        self.space.kill_all()?;
        self.agent.kill()?;
        if self.has_networks() {
            self.network.kill()?;
            self.space.shell("nft flush ruleset; ip link delete group 20035 || true")?;
        }
        // Delete the host's lease file to mimic a reboot. A real reboot changes the kernel's boot
        // ID, which invalidates the file.
        let _ = fs::remove_file(self.data.join("lease.bin"));
        self.libvirtd.as_mut().map_or(Ok(()), Libvirtd::kill)
    }

    /// Restarts the daemons after [`Self::power_off`].
    ///
    /// # Errors
    /// If a daemon fails to start.
    pub fn power_on(&mut self) -> Result<()> {
        if self.disk.is_some() {
            // Like a reboot, this makes the kernel and the agent forget their keys.
            wait::for_true("the disk to be unused", Duration::from_secs(20), || {
                self.unmount_disk().map(|()| true)
            })?;
            self.space.shell("rm -f /run/novacron/unlock.key")?;
            self.mount_disk()?;
        }
        if self.has_networks() {
            self.network.start()?;
        }
        self.start_libvirtd()?;
        self.agent.start()
    }

    /// Puts the files of the agent and libvirt on a new disk that can encrypt, and returns its image file.
    /// Call this before the host starts.
    ///
    /// # Errors
    /// If the disk cannot be created or mounted.
    pub fn use_own_disk(&mut self, size: &str) -> Result<PathBuf> {
        let disk = self.space.dir().join("disk.raw");
        process::run("mkfs.ext4", &["-q", "-O", "encrypt", &disk.to_string_lossy(), size])?;
        self.disk = Some(disk.clone());
        self.mount_disk()?;
        self.data = self.space.outside_path(&self.data)?;
        Ok(disk)
    }

    fn mount_disk(&self) -> Result<()> {
        let dir = self.space.dir().display();
        let script = format!(
            "cd '{dir}'; mount -o loop disk.raw agent; mkdir -p agent/libvirt; mount --bind agent/libvirt /var/lib/libvirt"
        );
        self.space.shell(&script).map(drop)
    }

    fn unmount_disk(&self) -> Result<()> {
        let dir = self.space.dir().display();
        let script = format!(
            "cd '{dir}'; [ ! /var/lib/libvirt -ef agent/libvirt ] || umount /var/lib/libvirt; umount agent"
        );
        self.space.shell(&script).map(drop)
    }

    /// Sets `tpm` in the configuration, for the agent's next start.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn set_tpm(&self, device: &str) -> Result<()> {
        let old = fs::read_to_string(&self.config)?;
        let kept =
            String::from_iter(old.split_inclusive('\n').filter(|it| !it.starts_with("tpm ")));
        Ok(fs::write(&self.config, format!("tpm = \"{device}\"\n{kept}"))?)
    }

    fn has_networks(&self) -> bool {
        self.data.join("network").exists()
    }

    pub fn name(&self) -> String {
        host_name(self.number)
    }

    /// Lists the host's domains directly from libvirt.
    ///
    /// # Errors
    /// If `virsh` fails.
    pub fn domains(&self) -> Result<Vec<Domain>> {
        hypervisor::domains(&self.space)
    }

    /// Runs `script` with `sh -e` in the Linux test guest `uuid`, and returns its output.
    ///
    /// # Errors
    /// If the guest's agent does not respond, or the script fails.
    pub fn guest_shell(&self, uuid: &str, script: &str) -> Result<String> {
        let ask = |request: &str| {
            hypervisor::virsh(&self.space, &["qemu-agent-command", uuid, "--timeout=60", request])
        };
        wait::for_true("the guest agent", Duration::from_secs(60), || {
            ask(r#"{"execute":"guest-get-osinfo"}"#).map(|_| true)
        })?;
        let hex = script.bytes().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        let response = ask(&format!(r#"{{"execute":"test-shell","script":"{hex}"}}"#))?;
        let mut response: serde_json::Value = serde_json::from_str(&response)?;
        let (status, hex): (u8, String) = serde_json::from_value(response["return"].take())?;
        let digits: Vec<u32> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
        let output: String = digits
            .as_chunks()
            .0
            .iter()
            .filter_map(|[high, low]| char::from_u32(high * 16 + low))
            .collect();
        ensure!(status == 0, "`{script}` exited with status {status} in the guest: {output}");
        Ok(output)
    }

    /// Returns the agent's data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the agent's directory for VM `uuid`, which may not exist.
    pub fn vm_dir(&self, uuid: &str) -> PathBuf {
        self.data.join("vms").join(uuid)
    }

    /// The file of the disk that VM `uuid` boots from.
    pub fn boot_disk(&self, uuid: &str) -> PathBuf {
        self.vm_dir(uuid).join(BOOT_DISK)
    }

    /// Finds the serial console log of VM `uuid`. Searches the agent's data directory for a file
    /// that contains the line that the guest prints at boot.
    ///
    /// # Errors
    /// If the directory is unreadable or has no such file.
    pub fn console_file(&self, uuid: &str) -> Result<PathBuf> {
        let marker = format!("{} {uuid} ", guest::READY);
        let mut dirs = vec![self.data.clone()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir)? {
                let path = entry?.path();
                if path.is_dir() {
                    dirs.push(path);
                } else if path.metadata().is_ok_and(|file| file.len() < CONSOLE_BYTES_MAX)
                    && fs::read(&path).is_ok_and(|b| String::from_utf8_lossy(&b).contains(&marker))
                {
                    return Ok(path);
                }
            }
        }
        bail!("no file on {} holds the console of {uuid}", self.name())
    }

    /// Finds files and directories whose name contains `needle`, to detect leftovers of a VM.
    ///
    /// # Errors
    /// If a directory entry cannot be read.
    pub fn files_about(&self, needle: &str) -> Result<Vec<PathBuf>> {
        let mut found = Vec::new();
        let mut dirs = vec![self.space.dir().to_owned()];
        while let Some(dir) = dirs.pop() {
            let Ok(entries) = fs::read_dir(&dir) else { continue };
            for entry in entries {
                let entry = entry?;
                // Skip the log directory, because libvirt keeps per-domain logs even after a VM is
                // deleted.
                if entry.path() == self.space.dir().join("log") {
                    continue;
                }
                if entry.file_name().to_string_lossy().contains(needle) {
                    found.push(entry.path());
                }
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    dirs.push(entry.path());
                }
            }
        }
        found.sort();
        found.dedup();
        Ok(found)
    }
}

/// Creates a join token for one host.
///
/// # Errors
/// If the CLI command fails.
pub fn host_token(cli: &Cli) -> Result<String> {
    Ok(cli.run(&["token", "create", "--role", "host"])?.trim().to_owned())
}

/// Creates a token with which `host` can rejoin.
///
/// # Errors
/// If the CLI command fails.
pub fn rejoin_token(cli: &Cli, host: &str) -> Result<String> {
    let args = ["token", "create", "--role", "host", "--host", host];
    Ok(cli.run(&args)?.trim().to_owned())
}

pub fn host_name(number: u8) -> String {
    format!("h{number}")
}

fn agent_config(number: u8, data: &Path, hypervisor: (Driver, Acceleration)) -> String {
    let (driver, acceleration) = hypervisor;
    // Sample metrics every 2 s, so that the demo can show them early. Overcommit CPUs, because test
    // guests are mostly idle.
    format!(
        "name = \"{}\"\n\
         data_dir = \"{}\"\n\
         hypervisor = \"{}\"\n\
         acceleration = \"{}\"\n\
         metrics_interval_ms = 2000\n\
         cpu_overcommit = 16\n\
         labels = {{ rack = \"r{number}\" }}\n",
        host_name(number),
        data.display(),
        driver.uri(),
        acceleration.as_str(),
    )
}

/// The search for a VM's console log skips files of this size or larger. Such files are assumed to
/// be images or disks.
const CONSOLE_BYTES_MAX: u64 = 1 << 20;
