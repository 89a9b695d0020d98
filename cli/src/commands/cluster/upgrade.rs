//! `novacron upgrade`: rolling upgrades of members and hosts, and rolling reboots and system updates of hosts.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use novacron_api::cluster::UpgradeView;
use novacron_api::operation::OperationView;
use novacron_archive::ImageInclusion;
use novacron_client::JsonResponse;
use novacron_protocol::cluster::upgrade::{
    PACKAGE_IMAGE_PREFIX, Upgrade, UpgradeNode, UpgradeNodeState, UpgradePackage, UpgradePhase,
    UpgradeRequest,
};
use novacron_protocol::wire::upgrade::{PackageInfo, RELEASE_KEYS_DIR};
use novacron_protocol::{ImageId, Labels, Millis, Name};

use super::backup::{self, BackupArgs};
use crate::commands::image::{self, SourceFile, SourceRole, StoredImage};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::wait;

#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Verify packages, and list the nodes and waves that an upgrade would have
    Plan(PackageArgs),
    /// Back up the control plane, then upgrade the members one by one and the hosts in waves
    ///
    /// A wave that fails its health gate rolls back all nodes. VMs keep running. Run
    /// `novacron upgrade finalize` afterwards.
    #[command(after_help = "Examples:
  novacron upgrade start --backup before.backup novacron-{agent,controlplane}_0.3.0-1_amd64.deb
  novacron upgrade start --no-backup --selector site=oslo novacron-agent_0.3.0-1_amd64.deb")]
    Start {
        #[command(flatten)]
        packages: PackageArgs,
        /// Save a control-plane backup without images to this file first
        #[arg(long, value_name = "FILE", required_unless_present = "no_backup")]
        backup: Option<PathBuf>,
        /// Encrypt the backup with this key instead of a passphrase
        #[arg(long, value_name = "FILE", requires = "backup")]
        backup_key_file: Option<PathBuf>,
        /// Upgrade without taking a backup
        #[arg(long, conflicts_with = "backup")]
        no_backup: bool,
        /// Return without waiting for the waves
        #[arg(long)]
        detach: bool,
    },
    /// Show the progress of the current or latest upgrade
    Status {
        /// Wait until all waves are done, or the upgrade is paused or has ended
        #[arg(long)]
        wait: bool,
    },
    /// Hold the upgrade before its next wave
    Pause,
    /// Continue a paused upgrade
    Resume,
    /// Restore the previous version on all upgraded nodes, or stop a reboot or a system update
    Rollback {
        /// Return without waiting for the nodes
        #[arg(long)]
        detach: bool,
    },
    /// Enable the new version's features and formats; there is no rollback afterwards
    Finalize,
    /// Drain, reboot and verify the hosts, one at a time
    Reboot(RebootArgs),
    /// Install the operating system's updates on the hosts and reboot them, in waves of sites
    ///
    /// One host of each site goes at a time, inside the site's maintenance windows. A host from the
    /// host image that does not come back healthy returns to its previous system.
    #[command(after_help = "Examples:
  novacron host updates
  novacron upgrade system --dry-run
  novacron upgrade system --stop-vms --failures-max 5 --detach")]
    System {
        #[command(flatten)]
        reboot: RebootArgs,
        /// Set the cumulative percentage of the sites in each wave
        #[arg(long, value_name = "PERCENT", value_delimiter = ',', default_value = "5,25,50,100")]
        waves: Vec<u8>,
        /// List the hosts and their waves, without changing anything
        #[arg(long, conflicts_with = "detach")]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RebootArgs {
    #[command(flatten)]
    hosts: HostArgs,
    /// Fail a host that is not healthy this long after its reboot began
    #[arg(long, value_name = "DURATION", default_value = "15m")]
    timeout: Millis,
    /// Shut down the VMs that cannot migrate, as in a site of one host, and start them again
    #[arg(long)]
    stop_vms: bool,
    /// Return without waiting for the hosts
    #[arg(long)]
    detach: bool,
}

#[derive(Debug, Args)]
pub(crate) struct HostArgs {
    /// Include only the hosts, or the sites, with these labels
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',')]
    selector: Vec<String>,
    /// Require each wave to be healthy for this long
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    observe: Millis,
    /// Continue past this many failed hosts, once one host has succeeded
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    failures_max: u32,
}

#[derive(Debug, Args)]
pub(crate) struct PackageArgs {
    /// Debian packages of novacron-agent and novacron-controlplane, each beside its .minisig file
    #[arg(required = true, value_name = "PACKAGE")]
    files: Vec<PathBuf>,
    /// Verify the packages with this public key (repeatable) [default: /etc/novacron/release-keys/*.pub]
    #[arg(long = "key", value_name = "FILE")]
    keys: Vec<PathBuf>,
    #[command(flatten)]
    hosts: HostArgs,
    /// Set the cumulative percentage of the hosts in each wave
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', default_value = "5,25,50,100")]
    waves: Vec<u8>,
    /// Fail a node that is unreachable or unhealthy for this long after its restart
    #[arg(long, value_name = "DURATION", default_value = "60s")]
    timeout: Millis,
    /// Wait for you to replace the members with new machines (blue-green) before the hosts' waves
    #[arg(long)]
    replace_members: bool,
}

pub(crate) fn run(invocation: &Invocation, command: UpgradeCommand) -> CliResult {
    let post = |action: &str| -> CliResult<JsonResponse<UpgradeView>> {
        Ok(invocation.client()?.post_empty(&format!("/upgrade/{action}"))?)
    };
    let start = |request: &UpgradeRequest, detach: bool| {
        let started = invocation.client()?.post("/upgrade/start", request)?;
        if detach { show(invocation, &started) } else { follow(invocation, false) }
    };
    match command {
        UpgradeCommand::Plan(args) => show_plan(invocation, &args.request()?),
        UpgradeCommand::Start { packages, backup, backup_key_file, no_backup, detach } => {
            let mut request = UpgradeRequest { skip_backup: no_backup, ..packages.request()? };
            refuse_if_open(invocation)?;
            plan(invocation, &request)?;
            if let Some(file) = backup {
                let args = BackupArgs { file, key_file: backup_key_file };
                backup::save_new(invocation, &args, ImageInclusion::LeftOut)?;
            }
            for (package, file) in request.packages.iter_mut().zip(packages.files) {
                package.image = Some(upload(invocation, file)?);
            }
            start(&request, detach)
        }
        UpgradeCommand::Reboot(args) => {
            start(&UpgradeRequest { reboot: true, ..args.request()? }, args.detach)
        }
        UpgradeCommand::System { reboot, waves, dry_run } => {
            let request = UpgradeRequest { system: true, waves, ..reboot.request()? };
            if dry_run { show_plan(invocation, &request) } else { start(&request, reboot.detach) }
        }
        UpgradeCommand::Status { wait: true } => follow(invocation, false),
        UpgradeCommand::Status { .. } => show(invocation, &invocation.client()?.get("/upgrade")?),
        UpgradeCommand::Pause => show(invocation, &post("pause")?),
        UpgradeCommand::Resume => show(invocation, &post("resume")?),
        UpgradeCommand::Rollback { detach: true } => show(invocation, &post("rollback")?),
        UpgradeCommand::Rollback { .. } => post("rollback").and_then(|_| follow(invocation, true)),
        UpgradeCommand::Finalize => {
            let text = "finalized; the cluster uses the newest formats that all members support\n";
            invocation.output.print(&post("finalize")?.value, text.to_owned())
        }
    }
}

impl HostArgs {
    fn request(&self, timeout: Millis) -> CliResult<UpgradeRequest> {
        let seconds = |duration: Millis| u32::try_from(duration.0 / 1000).unwrap_or(u32::MAX);
        let selector = Labels::from_pairs(self.selector.iter().map(String::as_str));
        Ok(UpgradeRequest {
            selector: selector.map_err(|error| CliError::new(format!("--selector: {error}")))?,
            observe_s: seconds(self.observe),
            timeout_s: seconds(timeout),
            failures_max: self.failures_max,
            ..UpgradeRequest::default()
        })
    }
}

impl RebootArgs {
    fn request(&self) -> CliResult<UpgradeRequest> {
        Ok(UpgradeRequest { stop_vms: self.stop_vms, ..self.hosts.request(self.timeout)? })
    }
}

impl PackageArgs {
    /// Verifies the packages, and returns a request without images.
    fn request(&self) -> CliResult<UpgradeRequest> {
        let keys = self.read_keys()?;
        let packages = self.files.iter().map(|file| verify(file, &keys));
        Ok(UpgradeRequest {
            packages: packages.collect::<CliResult<_>>()?,
            waves: self.waves.clone(),
            replace_members: self.replace_members,
            ..self.hosts.request(self.timeout)?
        })
    }

    fn read_keys(&self) -> CliResult<Vec<String>> {
        let mut paths = self.keys.clone();
        if paths.is_empty() {
            let entries = fs::read_dir(RELEASE_KEYS_DIR).into_iter().flatten().flatten();
            paths.extend(entries.map(|entry| entry.path()));
            paths.retain(|path| path.extension().is_some_and(|extension| extension == "pub"));
        }
        if paths.is_empty() {
            return Err(CliError::new(format!("there is no release key in {RELEASE_KEYS_DIR}"))
                .hint("name the release's public key with --key"));
        }
        let read = |path: &PathBuf| {
            fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))
        };
        paths.iter().map(read).collect()
    }
}

fn verify(file: &Path, keys: &[String]) -> CliResult<UpgradePackage> {
    let content = fs::read(file).map_err(|error| CliError::unreadable(file, &error))?;
    let refuse = |cause: String| CliError::new(format!("cannot use {}: {cause}", file.display()));
    let mut path = file.as_os_str().to_owned();
    path.push(".minisig");
    let signature = fs::read_to_string(&path).map_err(|error| {
        refuse(format!("it is unsigned: cannot read {}: {error}", path.display()))
    })?;
    PackageInfo::verify(&content, &signature, keys).map_err(|error| refuse(error.to_string()))?;
    Ok(UpgradePackage { image: None, signature })
}

fn plan(invocation: &Invocation, request: &UpgradeRequest) -> CliResult<JsonResponse<UpgradeView>> {
    Ok(invocation.client()?.post("/upgrade/plan", request)?)
}

fn show_plan(invocation: &Invocation, request: &UpgradeRequest) -> CliResult {
    let plan = plan(invocation, request)?;
    let nodes = plan.view.upgrade.as_ref().map(node_table);
    let text = nodes.map(|table| table.render(invocation.output.colour));
    invocation.output.print(&plan.value, text.unwrap_or_default())
}

/// Fails before the backup and the upload if the cluster would refuse another upgrade.
fn refuse_if_open(invocation: &Invocation) -> CliResult {
    let current = invocation.client()?.get::<UpgradeView>("/upgrade")?.view.upgrade;
    match current.filter(|upgrade| !upgrade.phase.has_ended()) {
        Some(Upgrade { phase, .. }) => {
            Err(CliError::new(format!("cannot start: the previous upgrade is {phase}"))
                .hint("end it with `novacron upgrade finalize` or `novacron upgrade rollback`"))
        }
        None => Ok(()),
    }
}

/// Uploads a package as an image, and waits until a majority of the members have it.
fn upload(invocation: &Invocation, path: PathBuf) -> CliResult<ImageId> {
    let (client, progress) = (invocation.client()?, Progress::start());
    let source = SourceFile { path, role: SourceRole::RawDisk };
    let prepared = image::hash(invocation, vec![source], String::new(), &progress)?;
    let name = format!("{PACKAGE_IMAGE_PREFIX}{}", &prepared.id.to_string()[..12]);
    let name: Name = name.parse().expect("the prefix and hexadecimal digits form a valid name");
    let stored = image::store(client, &name, &prepared, &progress)?;
    drop(progress);
    if let StoredImage::New(operation) = stored {
        wait::ensure_done(&wait::until_end(client, *operation)?.view)?;
    }
    Ok(prepared.id)
}

/// Waits until the upgrade needs an operator or has ended. Fails if the upgrade did; with
/// `wants_rollback`, only if a node could not be rolled back.
fn follow(invocation: &Invocation, wants_rollback: bool) -> CliResult {
    let (client, mut followed) = (invocation.client()?, None);
    let mut response = client.get::<UpgradeView>("/upgrade")?;
    // A rollback that someone requests meanwhile is another operation.
    while response.view.operation != followed {
        followed.clone_from(&response.view.operation);
        let is_paused = |view: &OperationView| view.phase.as_deref() == Some("paused");
        wait::until(client, wait::fetch(client, followed.as_ref())?, is_paused)?;
        response = client.get("/upgrade")?;
    }
    show(invocation, &response)?;
    let Some(upgrade) = &response.view.upgrade else { return Ok(()) };
    let lost = upgrade.nodes.iter().find(|it| it.state == UpgradeNodeState::RollbackFailed);
    let is_current =
        |it: &&UpgradeNode| matches!(it.state, UpgradeNodeState::Done | UpgradeNodeState::UpToDate);
    let (all, current) = (upgrade.nodes.len(), upgrade.nodes.iter().filter(is_current).count());
    match (lost, &upgrade.failure) {
        (_, None) if upgrade.request.system && upgrade.phase.has_ended() && current < all => {
            Err(CliError::new(format!("{} of {all} hosts were not updated", all - current)))
        }
        (Some(node), _) => Err(CliError::new(format!("cannot roll back {node}"))),
        (None, Some(failure)) if !wants_rollback => {
            Err(CliError::new(format!("the upgrade failed: {failure}")))
        }
        _ => Ok(()),
    }
}

fn phase_text(upgrade: &Upgrade) -> String {
    use UpgradePhase::{Confirming, Draining, Installing, Preparing, RollingBack};
    let phase = match upgrade.phase {
        Installing if upgrade.request.reboot => "rebooting".to_owned(),
        phase => phase.to_string(),
    };
    let pause = if upgrade.paused && !upgrade.phase.has_ended() { ", paused" } else { "" };
    match upgrade.phase {
        Preparing | Draining | Installing | Confirming | RollingBack => {
            format!("{phase}, wave {} of {}{pause}", upgrade.wave + 1, upgrade.wave_count())
        }
        _ => format!("{phase}{pause}"),
    }
}

fn show(invocation: &Invocation, response: &JsonResponse<UpgradeView>) -> CliResult {
    invocation.output.show(&response.value, || {
        let Some(upgrade) = &response.view.upgrade else {
            return Ok("there has been no upgrade\n".to_owned());
        };
        let goal = upgrade.version.as_ref().map(|version| format!("version {version}"));
        let goal =
            goal.or_else(|| upgrade.request.system.then(|| "update the hosts' systems".to_owned()));
        let mut fields = Fields::default();
        fields
            .push("goal", Cell::new(goal.as_deref().unwrap_or("reboot the hosts")))
            .push("started", Cell::new(age::since(upgrade.started_at, invocation.now) + " ago"))
            .push("phase", Cell::new(phase_text(upgrade)));
        if let Some(failure) = &upgrade.failure {
            fields.push("cause", Cell::toned(failure, Tone::Bad));
        }
        if let Some(text) = &upgrade.waiting_for {
            fields.push("waiting for", Cell::new(text));
        }
        if upgrade.phase == UpgradePhase::AwaitingFinalize {
            fields.push("next", Cell::new("`novacron upgrade finalize`, or `rollback`"));
        }
        let nodes = node_table(upgrade).render(invocation.output.colour);
        Ok(format!("{}\n{nodes}", invocation.output.fields(&fields)))
    })
}

fn node_table(upgrade: &Upgrade) -> Table {
    use UpgradeNodeState::{Done, Failed, RollbackFailed, Skipped, UpToDate};
    let mut table = Table::new(&["WAVE", "NODE", "SITE", "FROM", "STATE", "REASON"]);
    for node in &upgrade.nodes {
        table.row(vec![
            Cell::new(node.wave + 1),
            Cell::new(node),
            Cell::or_dash(node.site.as_ref()),
            Cell::new(&node.from),
            match node.state {
                Done | UpToDate => Cell::toned(node.state, Tone::Good),
                Skipped => Cell::toned(node.state, Tone::Warn),
                Failed | RollbackFailed => Cell::toned(node.state, Tone::Bad),
                _ => Cell::new(node.state),
            },
            Cell::or_dash(node.reason.as_ref()),
        ]);
    }
    table
}
