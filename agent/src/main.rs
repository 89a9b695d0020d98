//! `novacron-agent`: runs on every hypervisor host.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Args, Parser, Subcommand};
use novacron_agent::allocator;
use novacron_agent::blocking::in_runtime;
use novacron_agent::config::Config;
use novacron_agent::control::claim;
use novacron_agent::control::join::{self, JoinMode};
use novacron_agent::control::members::MembersFile;
use novacron_agent::fencing::daemon;
use novacron_agent::network::service;
use novacron_agent::runtime;
use novacron_agent::runtime::check::{self, CheckStatus};
use novacron_daemon::{log, systemd};
use novacron_protocol::DialAddress;
use novacron_protocol::wire::claim::ClusterContact;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::join_token::JoinToken;

/// Run the VMs that the NovaCron control plane assigns to this host
#[derive(Parser)]
#[command(name = "novacron-agent", version = novacron_daemon::version())]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Test whether this machine can run VMs, by briefly starting small guests, and reach its cluster
    Check {
        /// Also test the directory of a storage pool
        #[arg(long = "pool", value_name = "DIR")]
        pools: Vec<PathBuf>,
        /// Test the way to the members in this join token, without using it up
        #[arg(long)]
        token: Option<String>,
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Join this machine to a cluster as a host, then exit
    Join {
        #[command(flatten)]
        config: ConfigFile,
        /// Rejoin under this machine's existing host identity, using a token from `novacron token
        /// create --role host --host NAME`
        #[arg(long)]
        again: bool,
        /// Authenticate with this join token from `novacron token create --role host`
        token: String,
    },
    /// Show a claim code, wait until an admin claims this machine, then print its name and exit
    AwaitClaim {
        #[command(flatten)]
        config: ConfigFile,
        /// Rejoin under this machine's existing host identity, by a claim with `--replace`
        #[arg(long)]
        again: bool,
        /// Also keep the claim code and the current state in this file
        #[arg(long, value_name = "FILE")]
        status_file: Option<PathBuf>,
        /// Ask this cluster, as printed by `novacron host image --print`
        contact: ClusterContact,
    },
    /// Follow the cluster's only member to a new address; takes effect when the agent restarts
    SetMemberAddress {
        #[command(flatten)]
        config: ConfigFile,
        /// Connect to this IP address or DNS name, with port
        address: DialAddress,
    },
    /// Run the agent until SIGTERM; VMs keep running unless the host is shutting down
    Run {
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Run the fencer, which kills VMs that need a lease if the host's lease runs out and the agent
    /// fails to stop them
    Fencer {
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Run the network service, which sets up this host's managed networks and firewall rules
    Network {
        #[command(flatten)]
        config: ConfigFile,
    },
    /// Inspect the agent's configuration
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Read a guest's file system in a VM (internal to single-file restore)
    #[command(hide = true)]
    ReadGuestFiles,
    /// Check this host's drives (internal to `novacron host disks`)
    #[command(hide = true)]
    CheckDrives,
    /// Run LVM and ZFS for the agent (internal to storage pools)
    #[command(hide = true)]
    ManagePools,
    /// Copy the list of guests' drives into the initramfs (internal to host devices)
    #[command(hide = true)]
    UpdateInitramfs,
}

#[derive(Subcommand)]
enum ConfigCommand {
    /// Validate the configuration file
    Check {
        #[command(flatten)]
        config: ConfigFile,
    },
}

#[derive(Args)]
struct ConfigFile {
    /// Read the configuration from this file; `NOVACRON_*` environment variables and files in the
    /// adjacent `agent.d` directory override it
    #[arg(long = "config", value_name = "FILE", default_value = "/etc/novacron/agent.toml")]
    path: PathBuf,
}

fn main() -> ExitCode {
    novacron_daemon::init_version(option_env!("NOVACRON_VERSION"));
    allocator::limit_arenas();
    log::start();
    match run(novacron_manual::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("novacron-agent: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: Arguments) -> anyhow::Result<()> {
    match arguments.command {
        Command::Check { config, pools, token } => {
            let (config, token) = (config.load()?, token.map(|it| it.parse()).transpose()?);
            let mut findings = check::run(&config, &pools);
            findings.extend(in_runtime(check::uplink(&config, token))?);
            for finding in &findings {
                println!("{finding}");
            }
            let is_ready = findings.iter().all(|finding| finding.status != CheckStatus::Failed);
            anyhow::ensure!(is_ready, "cannot use this machine as a host: fix the failed checks");
            Ok(())
        }
        Command::Join { config, again, token } => {
            let config = config.load()?;
            let token: JoinToken = token.parse()?;
            let entry = if again { JoinMode::Rejoin } else { JoinMode::First };
            let joined = in_runtime(join::join(&config, &token, entry))?.context("cannot join")?;
            println!("joined cluster {} as host {} ({})", joined.cluster, joined.name, joined.host);
            Ok(())
        }
        Command::AwaitClaim { config, again, status_file, contact } => {
            let mode = if again { JoinMode::Rejoin } else { JoinMode::First };
            let show = |text: &str| {
                eprint!("{text}");
                if let Some(Err(error)) =
                    status_file.as_ref().map(|file| std::fs::write(file, text))
                {
                    eprintln!("cannot write the status file: {error}");
                }
            };
            let name =
                in_runtime(Box::pin(claim::await_claim(&config.load()?, &contact, mode, show)))?;
            println!("{}", name.context("cannot join")?);
            Ok(())
        }
        Command::SetMemberAddress { config, address } => {
            let mut file = MembersFile::open(&config.load()?.data_dir)?;
            let &[MemberAddress { id, .. }] = file.list() else {
                anyhow::bail!(
                    "this host knows several members; use `join --again` if it reaches none"
                );
            };
            file.replace(&[MemberAddress { id, cluster: address }])?;
            Ok(())
        }
        Command::Run { config } => {
            let path = std::path::absolute(&config.path)?;
            let mut config = config.load()?;
            if !systemd::is_service() {
                config.fencer_program = Some((std::env::current_exe()?, path));
            }
            in_runtime(async { Box::pin(runtime::run(config, systemd::stop_requested())).await })??;
            Ok(())
        }
        Command::Fencer { config } => {
            let Config { data_dir, watchdog, .. } = config.load()?;
            Ok(in_runtime(daemon::run(&data_dir, watchdog.as_deref(), systemd::stop_requested()))??)
        }
        Command::Network { config } => {
            let data_dir = config.load()?.data_dir;
            Ok(in_runtime(service::run(&data_dir, systemd::stop_requested()))??)
        }
        Command::ReadGuestFiles => Ok(novacron_guest_files::run_worker()?),
        Command::CheckDrives => Ok(novacron_agent::drives::serve()?),
        Command::ManagePools => Ok(novacron_agent::backend::serve_requests()?),
        Command::UpdateInitramfs => Ok(novacron_agent::backend::guest_drives::update_initramfs()?),
        Command::Config(ConfigCommand::Check { config }) => {
            config.load()?;
            println!("{} is valid", config.path.display());
            Ok(())
        }
    }
}

impl ConfigFile {
    fn load(&self) -> anyhow::Result<Config> {
        let config = Config::load(&self.path, std::env::vars())?;
        anyhow::ensure!(
            !MembersFile::is_pre_release(&config.data_dir),
            "cannot use data directory {}: it is in a pre-release format that this version cannot \
             read. No file was changed. Run the build that wrote it, or set `data_dir` to an empty \
             directory and join again",
            config.data_dir.display()
        );
        if let Some(proxy) = config.proxy().map_err(anyhow::Error::msg)? {
            proxy.install();
        }
        Ok(config)
    }
}
