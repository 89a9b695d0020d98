//! A control-plane member of a test fleet.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::binaries::Binaries;
use super::cli::Cli;
use super::namespace::NetNamespace;
use super::network::Subnet;
use super::process::{self, Daemon};

/// One member: its configuration, its data and its process.
#[derive(Debug)]
pub struct Member {
    /// Member number. Member 1 initializes the cluster.
    pub number: u8,
    config: PathBuf,
    data: PathBuf,
    binary: PathBuf,
    net: NetNamespace,
    pub daemon: Daemon,
}

impl Member {
    /// Writes the member's configuration without starting it.
    ///
    /// # Errors
    /// If the data directory or configuration file cannot be created.
    pub fn prepare(
        number: u8,
        lab_dir: &Path,
        net: &NetNamespace,
        subnet: Subnet,
        binaries: &Binaries,
    ) -> Result<Self> {
        let dir = lab_dir.join(member_name(number));
        let data = dir.join("data");
        fs::create_dir_all(&data)?;
        let config = dir.join("controlplane.toml");
        fs::write(&config, member_config(number, subnet, &data))?;
        let mut argv = net.entry();
        argv.extend([&binaries.member, Path::new("run"), Path::new("--config"), &config].map(text));
        let daemon = Daemon::new(&member_name(number), argv, &dir.join("member.log"));
        let binary = binaries.member.clone();
        Ok(Self { number, config, data, binary, net: net.clone(), daemon })
    }

    /// Initializes a new cluster with this member as its first.
    ///
    /// # Errors
    /// If the `init` command fails.
    pub fn init(&self, cluster_name: &str) -> Result<()> {
        self.setup(&["init", "--cluster-name", cluster_name]).map(drop)
    }

    /// Joins this member to a running cluster with a join token.
    ///
    /// # Errors
    /// If the `join` command fails.
    pub fn join(&self, token: &str) -> Result<()> {
        self.setup(&["join", token]).map(drop)
    }

    /// Replaces the IP address `old` in the configuration, and runs `set-address`.
    ///
    /// # Errors
    /// If the command fails.
    pub fn set_address(&self, old: &str, new: &str) -> Result<String> {
        fs::write(&self.config, fs::read_to_string(&self.config)?.replace(old, new))?;
        self.setup(&["set-address"])
    }

    /// Deletes the member's data directory.
    ///
    /// # Errors
    /// If the directory is missing or cannot be removed.
    pub fn wipe(&self) -> Result<()> {
        fs::remove_dir_all(&self.data).context("remove a member's data")
    }

    /// Restores this member from a backup and returns the command's output.
    ///
    /// # Errors
    /// If the `restore` command fails.
    pub fn restore(&self, backup: &Path, args: &[&str]) -> Result<String> {
        self.setup(&[&["restore", &text(backup)], args].concat())
    }

    /// Returns the path of the CLI configuration file that holds the admin token. The member's
    /// `init` command writes this file.
    pub fn admin_context(&self) -> PathBuf {
        self.data.join("admin.toml")
    }

    /// Appends `text` to the configuration file, which the member reads when it starts.
    ///
    /// # Errors
    /// If the file cannot be updated.
    pub fn append_config(&self, text: &str) -> Result<()> {
        Ok(fs::write(&self.config, fs::read_to_string(&self.config)? + text)?)
    }

    /// Makes the member accept tunnels on port 443 of `subnet`, from its next start.
    ///
    /// # Errors
    /// If the file cannot be updated.
    pub fn open_web_port(&self, subnet: Subnet) -> Result<()> {
        let line = format!("tunnel_listen = '{}:443'\n", subnet.member_address(self.number));
        Ok(fs::write(&self.config, line + &fs::read_to_string(&self.config)?)?)
    }

    pub fn name(&self) -> String {
        member_name(self.number)
    }

    fn setup(&self, args: &[&str]) -> Result<String> {
        let mut argv = self.net.entry();
        argv.push(text(&self.binary));
        argv.push(args[0].to_owned());
        argv.extend(["--config".to_owned(), text(&self.config)]);
        argv.extend(args[1..].iter().map(|&arg| arg.to_owned()));
        let mut command = std::process::Command::new(&argv[0]);
        process::output(process::without_our_variables(command.args(&argv[1..])))
            .with_context(|| format!("{} member {}", args[0], self.number))
    }
}

/// Creates a join token for one member.
///
/// # Errors
/// If the CLI command fails.
pub fn member_token(cli: &Cli) -> Result<String> {
    Ok(cli.run(&["token", "create", "--role", "member"])?.trim().to_owned())
}

pub fn member_name(number: u8) -> String {
    format!("m{number}")
}

fn member_config(number: u8, subnet: Subnet, data: &Path) -> String {
    let address = subnet.member_address(number);
    format!(
        "name = \"{}\"\n\
         data_dir = \"{}\"\n\
         listen = \"{address}:7410\"\n\
         api_listen = \"{address}:7411\"\n",
        member_name(number),
        data.display(),
    )
}

fn text(path: impl AsRef<Path>) -> String {
    path.as_ref().to_string_lossy().into_owned()
}
