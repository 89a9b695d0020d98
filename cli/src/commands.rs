//! Command-line definition and dispatch.

mod apply;
mod backup;
mod blueprint;
pub(crate) mod capacity;
pub(crate) mod cluster;
pub(crate) mod federation;
#[cfg(test)]
pub(crate) mod fixture;
mod get;
pub(crate) mod group;
mod help;
pub(crate) mod host;
pub(crate) mod identity;
pub(crate) mod image;
mod import;
pub(crate) mod member;
pub(crate) mod metrics;
mod network;
pub(crate) mod operation;
mod resource;
mod scheduling;
mod site;
mod storage;
pub(crate) mod vm;

use clap::{CommandFactory as _, Parser, Subcommand};
use clap_complete::Shell;
use novacron_protocol::wire::local::LocalRequest;

use crate::commands::identity::{token, user};
use crate::commands::vm::local;
use crate::error::{CliError, CliResult};
use crate::invocation::{GlobalOptions, Invocation};

/// Manage fleets of virtual machines
///
/// Refer to a resource by its name, its ID or a unique ID prefix.
#[derive(Debug, Parser)]
#[command(name = "novacron", version, max_term_width = 100, disable_help_subcommand = true)]
#[command(after_help = "Examples:
  novacron cluster status
  novacron image import debian --disk debian-12.qcow2
  novacron vm create web1 --image debian --cpus 2 --memory 2GiB
  novacron vm list -o json
  novacron doctor")]
pub(crate) struct CommandLine {
    #[command(flatten)]
    options: GlobalOptions,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Manage virtual machines
    #[command(subcommand)]
    Vm(vm::VmCommand),
    /// Manage instance groups: identical VMs with health checks, updates and autoscaling
    #[command(subcommand)]
    Group(group::GroupCommand),
    /// Back up and restore VMs
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Manage backup repositories
    #[command(subcommand)]
    Repository(backup::repository::RepositoryCommand),
    /// Run backups, snapshots and other actions at the times of a cron expression
    #[command(subcommand)]
    Schedule(backup::schedule::ScheduleCommand),
    /// Manage storage pools: directories, LVM, ZFS, SAN and Ceph
    #[command(subcommand)]
    Pool(storage::pool::PoolCommand),
    /// Manage detached volumes
    #[command(subcommand)]
    Volume(storage::volume::VolumeCommand),
    /// Bring back deleted VMs, volumes and backups, and replaced disks
    #[command(subcommand)]
    Trash(storage::trash::TrashCommand),
    /// Manage networks, their addresses and port forwards
    #[command(subcommand)]
    Network(network::managed::NetworkCommand),
    /// Manage VM boot images
    #[command(subcommand)]
    Image(image::ImageCommand),
    /// Manage hypervisor hosts
    #[command(subcommand)]
    Host(host::HostCommand),
    /// Manage sites: groups of hosts that keep running and fail over without the uplink
    #[command(subcommand)]
    Site(site::SiteCommand),
    /// Move VMs in from vSphere, libvirt and Proxmox VE while they run
    #[command(subcommand)]
    Import(import::ImportCommand),
    /// Apply the same manifests to many sites, and roll changes out in waves
    #[command(subcommand)]
    Blueprint(blueprint::BlueprintCommand),
    /// Have the cluster follow the manifests in a Git branch
    #[command(subcommand)]
    Git(blueprint::git::GitCommand),
    /// Control automatic VM failover (high availability)
    #[command(subcommand)]
    Ha(cluster::ha::HaCommand),
    /// Run failure drills: inject a fault, and check that the cluster tolerates it
    #[command(subcommand)]
    Chaos(cluster::chaos::ChaosCommand),
    /// Simulate the failure of a host, rack or site, or the creation of VMs
    WhatIf(capacity::WhatIfArgs),
    /// Report the resources that projects reserved, and their cost
    Usage(capacity::UsageArgs),
    /// Manage control-plane members
    #[command(subcommand)]
    Member(member::MemberCommand),
    /// Inspect and back up the cluster
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Peer with other clusters, and show their state
    #[command(subcommand)]
    Peer(federation::PeerCommand),
    /// Replicate VMs to a peer cluster, and fail them over and back
    #[command(subcommand)]
    Recovery(federation::recovery::RecoveryCommand),
    /// Upgrade members and hosts with automatic rollback, or reboot hosts
    #[command(subcommand)]
    Upgrade(cluster::upgrade::UpgradeCommand),
    /// Inspect the network connections between control-plane members and hosts
    #[command(subcommand)]
    Dwcp(cluster::dwcp::DwcpCommand),
    /// Manage join tokens for new hosts and members
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Log in, and save the credentials in the context
    Login(identity::login::LoginArgs),
    /// End the context's login
    Logout,
    /// Print a one-time URL that logs a browser in to the web dashboard
    ///
    /// The browser gets the permissions of the context's login or API token, for at most 12 hours.
    Dashboard(identity::dashboard::DashboardArgs),
    /// Manage named contexts, to switch between clusters, users and projects
    #[command(subcommand)]
    Context(identity::context::ContextCommand),
    /// Show your identity and permissions, and manage logins, passwords and TOTP
    #[command(subcommand)]
    Auth(identity::auth::AuthCommand),
    /// Manage API tokens for scripts and service accounts
    #[command(subcommand)]
    ApiToken(identity::api_token::ApiTokenCommand),
    /// Manage API users
    #[command(subcommand)]
    User(user::UserCommand),
    /// Manage roles, which are named sets of permissions
    #[command(subcommand)]
    Role(identity::access::RoleCommand),
    /// Give roles to users and groups
    #[command(subcommand)]
    Binding(identity::access::BindingCommand),
    /// Manage projects and their quotas
    #[command(subcommand)]
    Project(identity::project::ProjectCommand),
    /// Manage encrypted secrets
    #[command(subcommand)]
    Secret(identity::secret::SecretCommand),
    /// Manage the firewall rules of VMs
    #[command(subcommand)]
    SecurityGroup(network::security_group::SecurityGroupCommand),
    /// List and rotate the keys that encrypt secrets, user-data and credentials
    #[command(subcommand)]
    Key(identity::key::KeyCommand),
    /// Track and cancel long-running operations
    #[command(subcommand)]
    Operation(operation::OperationCommand),
    /// Search, export and verify the audit log
    #[command(subcommand)]
    Audit(identity::audit::AuditCommand),
    /// Show the VMs or hosts that use the most resources
    Top(metrics::top::TopArgs),
    /// Forecast the demand of VMs and hosts, and the cluster's capacity
    #[command(subcommand)]
    Forecast(scheduling::forecast::ForecastCommand),
    /// Migrate VMs to relieve, balance or empty hosts
    #[command(subcommand)]
    Rebalance(scheduling::rebalance::RebalanceCommand),
    /// List metrics and query their history
    #[command(subcommand)]
    Metrics(metrics::query::MetricsCommand),
    /// List and silence alerts, and test their receivers
    #[command(subcommand)]
    Alert(metrics::alert::AlertCommand),
    /// Show cluster events
    #[command(subcommand)]
    Event(cluster::event::EventCommand),
    /// Create or update resources of any kind from TOML or YAML manifests
    #[command(after_help = apply::AFTER_HELP)]
    Apply(apply::ApplyArgs),
    /// Show the changes that `apply` would make
    Diff {
        #[command(flatten)]
        args: apply::ApplyArgs,
        /// Exit with status 1 if any resource differs from its manifest
        #[arg(long)]
        exit_code: bool,
    },
    /// List or show resources of any kind
    Get(get::GetArgs),
    /// Delete a resource of any kind
    Delete(resource::DeleteArgs),
    /// Print VMs as a dynamic inventory for Ansible
    #[command(after_help = vm::inventory::AFTER_HELP)]
    Inventory(vm::inventory::InventoryArgs),
    /// Diagnose configuration, connectivity and cluster health
    #[command(after_help = cluster::doctor::AFTER_HELP)]
    Doctor,
    /// Collect health, configuration and logs into an archive, without secrets
    #[command(after_help = cluster::support_bundle::AFTER_HELP)]
    SupportBundle(cluster::support_bundle::SupportBundleArgs),
    /// Print a completion script for a shell
    #[command(after_help = "Examples:
  novacron completions bash > ~/.local/share/bash-completion/completions/novacron
  novacron completions fish > ~/.config/fish/completions/novacron.fish")]
    Completions {
        /// Generate completions for this shell
        shell: Shell,
    },
}

/// Returns the definition of the command line, with its long lists of commands under headings.
pub(crate) fn definition() -> clap::Command {
    help::add_headings(CommandLine::command())
}

impl CommandLine {
    pub(crate) fn run(self) -> CliResult {
        let invocation = Invocation::new(self.options);
        let is_create = matches!(self.command, Command::Vm(vm::VmCommand::Create { .. }));
        if invocation.chooses_cluster() && !is_create {
            return Err(CliError::new("only `vm create` accepts `--cluster auto`")
                .hint("name a cluster from `novacron peer list`"));
        }
        if invocation.cluster().is_some()
            && matches!(self.command, Command::Doctor | Command::SupportBundle(_))
        {
            return Err(CliError::new("this command cannot act in a peer cluster")
                .hint("log in to that cluster, and run it without `--cluster`"));
        }
        if let (Some(socket), Command::Vm(command)) = (invocation.local(), &self.command)
            && let Some(result) = command.run_local_console(&invocation, socket)
        {
            return result;
        }
        if let (Some(socket), Command::Backup(command)) = (invocation.local(), &self.command) {
            return backup::local::run(&invocation, socket, command);
        }
        match invocation.local() {
            Some(socket) => {
                let awaits_stop = matches!(&self.command, Command::Vm(it) if it.awaits_stop());
                local::run(&invocation, socket, &self.command.local_requests()?, awaits_stop)
            }
            None => self.command.run(&invocation),
        }
    }
}

impl Command {
    /// Translates the command into requests for the local agent's admin socket.
    fn local_requests(&self) -> CliResult<Vec<LocalRequest>> {
        let requests = match self {
            Self::Vm(command) => command.local_requests(),
            Self::Host(host::HostCommand::List(_)) => Some(vec![LocalRequest::Site]),
            Self::Host(host::HostCommand::ConfirmDown { host, all: false }) => {
                Some(vec![LocalRequest::TakeOver { host: host.clone() }])
            }
            _ => None,
        };
        requests.ok_or_else(|| {
            CliError::new("this command is not available with --local").hint(
                "--local supports `vm list`, `start`, `stop`, `restart`, `pause`, `resume`, \
                 `reset`, `console` and `vnc`, `host list` and `confirm-down`, and `backup list` \
                 and `restore`",
            )
        })
    }

    fn run(self, invocation: &Invocation) -> CliResult {
        match self {
            Self::Vm(command) => vm::run(invocation, command),
            Self::Group(command) => group::run(invocation, command),
            Self::Import(command) => import::run(invocation, command),
            Self::Blueprint(command) => blueprint::run(invocation, command),
            Self::Git(command) => blueprint::git::run(invocation, command),
            Self::Backup(command) => backup::run(invocation, command),
            Self::Repository(command) => backup::repository::run(invocation, command),
            Self::Schedule(command) => backup::schedule::run(invocation, command),
            Self::Pool(command) => storage::pool::run(invocation, command),
            Self::Volume(command) => storage::volume::run(invocation, command),
            Self::Trash(command) => storage::trash::run(invocation, command),
            Self::Network(command) => network::managed::run(invocation, command),
            Self::Image(command) => image::run(invocation, command),
            Self::Host(command) => host::run(invocation, command),
            Self::Site(command) => site::run(invocation, command),
            Self::Rebalance(command) => scheduling::rebalance::run(invocation, command),
            Self::Ha(command) => cluster::ha::run(invocation, command),
            Self::Chaos(command) => cluster::chaos::run(invocation, command),
            Self::WhatIf(args) => capacity::what_if(invocation, &args),
            Self::Usage(args) => capacity::usage(invocation, &args),
            Self::Member(command) => member::run(invocation, command),
            Self::Cluster(command) => cluster::run(invocation, command),
            Self::Recovery(command) => federation::recovery::run(invocation, command),
            Self::Peer(command) => federation::run(invocation, command),
            Self::Upgrade(command) => cluster::upgrade::run(invocation, command),
            Self::Dwcp(command) => cluster::dwcp::run(invocation, command),
            Self::Token(command) => token::run(invocation, command),
            Self::Login(args) => identity::login::login(invocation, args),
            Self::Dashboard(args) => identity::dashboard::run(invocation, args),
            Self::Logout => identity::login::logout(invocation),
            Self::Context(command) => identity::context::run(invocation, command),
            Self::Auth(command) => identity::auth::run(invocation, command),
            Self::ApiToken(command) => identity::api_token::run(invocation, command),
            Self::User(command) => user::run(invocation, command),
            Self::Role(command) => identity::access::run_role(invocation, command),
            Self::Binding(command) => identity::access::run_binding(invocation, command),
            Self::Project(command) => identity::project::run(invocation, command),
            Self::SecurityGroup(command) => network::security_group::run(invocation, command),
            Self::Secret(command) => identity::secret::run(invocation, command),
            Self::Key(command) => identity::key::run(invocation, command),
            Self::Operation(command) => operation::run(invocation, command),
            Self::Audit(command) => identity::audit::run(invocation, command),
            Self::Top(args) => metrics::top::run(invocation, &args),
            Self::Forecast(command) => scheduling::forecast::run(invocation, command),
            Self::Metrics(command) => metrics::query::run(invocation, command),
            Self::Alert(command) => metrics::alert::run(invocation, command),
            Self::Event(command) => cluster::event::run(invocation, command),
            Self::Apply(args) => apply::run(invocation, &args, false).map(drop),
            Self::Diff { args, exit_code } => {
                let differs = apply::run(invocation, &args, true)?;
                if differs && exit_code { Err(CliError::silent()) } else { Ok(()) }
            }
            Self::Get(args) => get::run(invocation, &args),
            Self::Delete(args) => resource::run_delete(invocation, &args),
            Self::Inventory(args) => vm::inventory::run(invocation, &args),
            Self::Doctor => cluster::doctor::run(invocation),
            Self::SupportBundle(args) => cluster::support_bundle::run(invocation, args),
            Self::Completions { shell } => completions(invocation, shell),
        }
    }
}

fn completions(invocation: &Invocation, shell: Shell) -> CliResult {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut CommandLine::command(), "novacron", &mut script);
    invocation.output.bytes(&script)
}

#[cfg(test)]
mod tests;
