//! The `novacron-controlplane` binary: initialises, joins, recovers and runs a member.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use novacron_archive::BackupKey;
use novacron_archive::key::KeyPurpose;
use novacron_controlplane::config::Config;
use novacron_controlplane::node::recover::{self, QuorumRecovery};
use novacron_controlplane::node::run::MemberError;
use novacron_controlplane::node::{bootstrap, recover_admin, restore, run};
use novacron_controlplane::secrets::identity_files;
use novacron_daemon::{Clock, log};
use novacron_protocol::Name;
use novacron_protocol::wire::join_token::JoinToken;

/// jemalloc suits the replicated state, whose many small allocations are freed on other threads.
/// Its options are in `.cargo/config.toml`.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

const PROGRAM: &str = "novacron-controlplane";

/// Exit status of a member that was removed from the cluster. The systemd unit does not restart the
/// process after this status.
const REMOVED: u8 = 77;

/// Run a control-plane member of a NovaCron cluster.
#[derive(Debug, Parser)]
#[command(name = "novacron-controlplane", version = novacron_daemon::version(), propagate_version = true)]
struct Arguments {
    /// Read this configuration file; `controlplane.d/*.toml` beside it and NOVACRON_* variables
    /// override it
    #[arg(long, global = true, default_value = "/etc/novacron/controlplane.toml")]
    config: PathBuf,
    #[command(subcommand)]
    command: MemberCommand,
}

#[derive(Debug, Subcommand)]
enum MemberCommand {
    /// Create a cluster with this machine as its first member, and print the admin token
    Init {
        /// Set the name of the cluster
        #[arg(long, default_value = "novacron")]
        cluster_name: Name,
    },
    /// Join an existing cluster as an additional member
    Join {
        /// Use this join token, from `novacron token create --role member`
        #[arg(env = "NOVACRON_TOKEN", hide_env_values = true)]
        token: String,
    },
    /// Force a single-member cluster after quorum is PERMANENTLY lost; may lose data
    ///
    /// Stop the member first. Without --accept-data-loss-in, only the recovery plan is printed.
    Recover {
        /// Confirm the recovery by giving the cluster's name
        #[arg(long, value_name = "CLUSTER")]
        accept_data_loss_in: Option<Name>,
    },
    /// Move the cluster's only member to the addresses in its configuration
    ///
    /// Stop the member first. Nothing is lost, and VMs are not affected.
    SetAddress,
    /// Regain access after all administrator credentials are lost
    ///
    /// The member must be running and have quorum. Writes a new token to admin.toml in its data
    /// directory.
    RecoverAdmin {
        /// Create this administrator; an existing user of this name is replaced and loses all
        /// credentials
        #[arg(long, default_value = "admin")]
        user: Name,
    },
    /// Print the admin's context file, which `init`, `restore` or `recover-admin` wrote here
    AdminContext,
    /// Restore a lost control plane from a backup, as its first member
    ///
    /// Stop all remaining members of the old control plane first. Hosts reconnect automatically if
    /// this member has the address of a former member. VMs are not affected.
    Restore {
        /// Restore from this file, written by `novacron cluster backup`; `-` reads standard input
        backup: PathBuf,
        /// Decrypt with this key file instead of prompting for a passphrase
        #[arg(long, value_name = "FILE")]
        key_file: Option<PathBuf>,
        #[command(flatten)]
        options: restore::RestoreOptions,
    },
    /// Run this control-plane member in the foreground
    Run,
    /// Inspect the configuration
    Config {
        #[command(subcommand)]
        command: ConfigCommand,
    },
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration
    Check,
}

fn main() -> ExitCode {
    novacron_daemon::init_version(option_env!("NOVACRON_VERSION"));
    let arguments: Arguments = novacron_manual::parse();
    match execute(&arguments.config, arguments.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            let is_removed = |error| matches!(error, &MemberError::Removed(_));
            match error.downcast_ref().is_some_and(is_removed) {
                true => ExitCode::from(REMOVED),
                false => ExitCode::FAILURE,
            }
        }
    }
}

fn execute(config_path: &Path, command: MemberCommand) -> anyhow::Result<()> {
    match command {
        MemberCommand::Init { cluster_name } => init(config_path, cluster_name),
        MemberCommand::Join { token } => join(config_path, &token),
        MemberCommand::Recover { accept_data_loss_in } => {
            recover(config_path, accept_data_loss_in.as_ref())
        }
        MemberCommand::SetAddress => set_address(config_path),
        MemberCommand::RecoverAdmin { user } => recover_admin(config_path, &user),
        MemberCommand::Restore { backup, key_file, options } => {
            restore(config_path, &backup, key_file.as_deref(), options)
        }
        MemberCommand::AdminContext => admin_context(config_path),
        MemberCommand::Run => run(config_path),
        MemberCommand::Config { command: ConfigCommand::Check } => {
            let config = Config::load(config_path)?;
            println!("{} is valid: {:?}", config_path.display(), config.addresses()?);
            Ok(())
        }
    }
}

fn init(config_path: &Path, name: Name) -> anyhow::Result<()> {
    let config = load(config_path)?;
    let created =
        bootstrap::init(&config, name, &Clock::start()).context("cannot create the cluster")?;
    println!("cluster  {}", created.cluster);
    println!("admin    {}", created.admin);
    println!("context  {}", created.context.display());
    println!();
    println!("The token is shown only now; the context file holds it for `novacron --config`.");
    print_next_steps(config_path);
    Ok(())
}

fn join(config_path: &Path, token: &str) -> anyhow::Result<()> {
    let config = load(config_path)?;
    let token: JoinToken = token.parse()?;
    let member = runtime()?.block_on(bootstrap::join(&config, &token)).context("cannot join")?;
    println!("member   {member}");
    print_next_steps(config_path);
    Ok(())
}

fn recover(config_path: &Path, confirmed: Option<&Name>) -> anyhow::Result<()> {
    let config = load(config_path)?;
    let recovery = runtime()?.block_on(QuorumRecovery::examine(&config, &Clock::start()));
    let recovery = recovery.context("cannot recover the cluster")?;
    let plan = recovery.plan().clone();
    println!("{plan}");
    let Some(confirmed) = confirmed else {
        println!("No changes were made. To proceed, run:");
        println!(
            "  {PROGRAM} recover --config {} --accept-data-loss-in {}",
            config_path.display(),
            plan.cluster
        );
        return Ok(());
    };
    recovery.execute(&config, confirmed).context("cannot recover the cluster")?;
    println!("{} is the only voter of {} now. Next:", plan.member, plan.cluster);
    println!("  systemctl start novacron-controlplane");
    println!("  novacron member add        # for each new member, until there are three");
    Ok(())
}

fn set_address(config_path: &Path) -> anyhow::Result<()> {
    let config = load(config_path)?;
    recover::set_address(&config, &Clock::start()).context("cannot change the address")?;
    let addresses = config.addresses()?;
    println!(
        "The API is at https://{} now. Start the member, and run on each host:",
        addresses.api
    );
    println!("  novacron-agent set-member-address {}", addresses.cluster);
    println!("  systemctl restart novacron-agent");
    Ok(())
}

fn recover_admin(config_path: &Path, user: &Name) -> anyhow::Result<()> {
    // Root may run this command too, because it is the member that writes the file.
    let config = Config::load(config_path)?;
    let context = runtime()?.block_on(recover_admin::request(&config.data_dir, user));
    let context = context.with_context(|| format!("cannot recover administrator {user}"))?;
    println!("user     {user}");
    println!("context  {}", context.display());
    println!();
    println!("Next: novacron --config {} user list", context.display());
    Ok(())
}

fn admin_context(config_path: &Path) -> anyhow::Result<()> {
    let path = bootstrap::admin_context_path(&Config::load(config_path)?.data_dir);
    let text = std::fs::read_to_string(&path).with_context(|| {
        format!("cannot read {} (`{PROGRAM} recover-admin` writes a new one)", path.display())
    })?;
    print!("{text}");
    Ok(())
}

fn restore(
    config_path: &Path,
    backup: &Path,
    key_file: Option<&Path>,
    options: restore::RestoreOptions,
) -> anyhow::Result<()> {
    let config = load(config_path)?;
    let input: Box<dyn Read> = match backup.as_os_str() == "-" {
        true => Box::new(std::io::stdin()),
        false => Box::new(
            File::open(backup).with_context(|| format!("cannot read {}", backup.display()))?,
        ),
    };
    let key = BackupKey::obtain(key_file, KeyPurpose::Decrypt)?;
    let created = restore::restore(&config, input, &key, options, &Clock::start(), &runtime()?)
        .context("cannot restore")?;
    println!("cluster  {} ({})", created.about.cluster, created.about.name);
    println!("entry    {} of a backup taken at {}", created.index, created.about.taken_at);
    println!("member   {}", created.member);
    println!("context  {}", created.context.display());
    println!();
    if !created.missing_images.is_empty() {
        println!(
            "Import these images again before new VMs can use them: {}",
            created.missing_images.join(", ")
        );
    }
    println!(
        "NO MEMBER OF THE LOST CLUSTER MAY RUN. Stop any that remain; their logs are obsolete."
    );
    println!("Users, hosts and tokens that were removed after the backup have been restored too.");
    println!(
        "No VM can be changed until you review `novacron cluster differences` and accept them."
    );
    print_next_steps(config_path);
    Ok(())
}

fn run(config_path: &Path) -> anyhow::Result<()> {
    log::start();
    let config = load(config_path)?;
    let result = runtime()?.block_on(run::run(config));
    if let Err(error) = &result {
        tracing::error!(%error, "member failed");
    }
    result.context("cannot run the member")
}

fn print_next_steps(config_path: &Path) {
    println!("Next: systemctl start novacron-controlplane");
    println!("      or, without systemd: {PROGRAM} run --config {}", config_path.display());
}

fn load(config_path: &Path) -> anyhow::Result<Config> {
    let config = Config::load(config_path)?;
    check_user(&config.data_dir)?;
    runtime()?.block_on(identity_files::unlock(&config))?;
    Ok(config)
}

/// Refuses to run as root in another user's data directory: the member could not read the files
/// that root creates.
fn check_user(data_dir: &Path) -> anyhow::Result<()> {
    let owner = std::fs::metadata(data_dir).map_or(0, |found| found.uid());
    if owner != 0 && rustix::process::geteuid().is_root() {
        let dir = data_dir.display();
        anyhow::bail!(
            "{dir} is owned by another user (id {owner}); run this command as that user: \
             runuser -u novacron -- {PROGRAM} ..."
        );
    }
    Ok(())
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot start the runtime")
}
