//! Restores backups and tests whether they boot.

use novacron_api::backup::{BackupView, RestoreBackup, RestoreDestination};
use novacron_api::vm::VmAccepted;
use novacron_client::JsonResponse;
use novacron_protocol::backup::restore::{BootTest, RestoreStart};
use novacron_protocol::{Millis, Name};

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::wait::{self, Detach};
use crate::{output, resolve};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RestoreCommand {
    /// Restore a backup as a new VM, or replace the disks of its stopped VM
    #[command(after_help = "Examples:
  novacron backup restore db1-20260301-020000 --as db1-copy --live
  novacron backup restore db1-20260301-020000 --in-place --disk data")]
    Restore(RestoreArgs),
    /// Boot a backup in a temporary VM without a network
    Test {
        /// Name or ID of the backup
        backup: String,
        /// Wait for this text on the serial console, instead of a login prompt or the guest agent
        #[arg(long, value_name = "TEXT")]
        expect: Option<String>,
        /// Fail if the guest has not booted after this time
        #[arg(long, value_name = "DURATION", default_value_t = BootTest::default().timeout)]
        within: Millis,
        #[command(flatten)]
        detach: Detach,
    },
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("destination").required(true))]
pub(crate) struct RestoreArgs {
    /// Name or ID of the backup
    backup: String,
    /// Create a VM with this name, or a volume from a volume's backup
    #[arg(long = "as", value_name = "NAME", group = "destination")]
    name: Option<Name>,
    /// Replace the disks of the VM that was backed up, and move the current ones to the trash
    #[arg(long, group = "destination")]
    in_place: bool,
    /// Replace only this disk: `root` or a data disk; can be repeated
    #[arg(long = "disk", value_name = "DISK", conflicts_with = "name")]
    disks: Vec<Name>,
    /// Take the backup from this project, and create the VM in the current one
    #[arg(long, value_name = "PROJECT", conflicts_with_all = ["in_place", "keep_identity"])]
    from_project: Option<Name>,
    /// Create the VM on this host
    #[arg(long, conflicts_with = "in_place")]
    host: Option<Name>,
    /// Give the new VM the ID, MAC addresses and user-data of the lost original
    #[arg(long, conflicts_with = "in_place")]
    keep_identity: bool,
    /// Give a copy the original's labels, so that the same schedules and security groups act on it
    #[arg(long, conflicts_with = "in_place")]
    keep_labels: bool,
    /// Connect the new VM to this managed network instead of the original's; repeat for each NIC
    #[arg(long, conflicts_with = "in_place")]
    network: Vec<Name>,
    /// Give the new VM no NICs
    #[arg(long, conflicts_with_all = ["in_place", "network"])]
    no_network: bool,
    /// Start the VM when its disks are complete
    #[arg(long)]
    start: bool,
    /// Start the VM at once, while its data arrives
    #[arg(long)]
    live: bool,
    #[command(flatten)]
    detach: Detach,
}

impl RestoreArgs {
    /// Returns the backup, whether to start the VM and whether to wait, if `--local` supports the
    /// options.
    pub(super) fn for_local(&self) -> Option<(&str, bool, Detach)> {
        let is_supported = self.in_place
            && self.disks.is_empty()
            && !self.live
            && !(self.start && self.detach.is_set());
        is_supported.then_some((self.backup.as_str(), self.start, self.detach))
    }
}

pub(super) fn run(invocation: &Invocation, command: RestoreCommand) -> CliResult {
    match command {
        RestoreCommand::Restore(args) => restore(invocation, args),
        RestoreCommand::Test { backup, expect, within, detach } => {
            let client = invocation.client()?;
            let meta = resolve::find::<BackupView>(client, &backup)?.view.meta;
            let test = BootTest { expect, timeout: within };
            let accepted = client.post(&format!("/backups/{}/test", meta.id), &test)?;
            follow(invocation, accepted, detach, &format!("backup {} boots", meta.name))
        }
    }
}

fn restore(invocation: &Invocation, args: RestoreArgs) -> CliResult {
    let RestoreArgs { backup, name, in_place, disks, host, start, live, detach, .. } = args;
    let client = invocation.client()?;
    let (backup, vm, is_volume) = match name.clone().filter(|_| args.from_project.is_some()) {
        Some(name) => (novacron_client::encode(&backup), name, false),
        None => {
            let found = resolve::find::<BackupView>(client, &backup)?.view;
            (found.meta.id.to_string(), name.clone().unwrap_or(found.vm_name), found.is_volume)
        }
    };
    let (start, result) = match (live, start) {
        (true, _) => (RestoreStart::Live, "is running while its data arrives"),
        (false, true) => (RestoreStart::Start, "is restored and running"),
        (false, false) if is_volume => (RestoreStart::LeaveStopped, "is restored as a volume"),
        (false, false) => (RestoreStart::LeaveStopped, "is restored and stopped"),
    };
    let summary = format!("{vm} {result}");
    let to = match name.filter(|_| !in_place) {
        Some(name) => RestoreDestination::NewVm {
            name,
            host,
            from_project: args.from_project,
            keep_identity: args.keep_identity,
            keep_labels: args.keep_labels,
            networks: (args.no_network || !args.network.is_empty()).then_some(args.network),
        },
        None => RestoreDestination::InPlace { disks },
    };
    let target = format!("/backups/{backup}/restore");
    follow(invocation, client.post(&target, &RestoreBackup { to, start })?, detach, &summary)
}

fn follow(
    invocation: &Invocation,
    accepted: JsonResponse<VmAccepted>,
    detach: Detach,
    summary: &str,
) -> CliResult {
    output::warn(&accepted.view.warnings);
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, detach, |_| {
        Ok(format!("{summary} ({})\n", invocation.took()))
    })
}
