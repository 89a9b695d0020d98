//! `novacron vm`: manages virtual machines.

mod batch;
mod cloud_init;
mod console;
mod create;
mod dedicated;
mod disk;
mod edit;
mod export;
mod guest;
mod hardware;
pub(super) mod import;
pub(super) mod inventory;
pub(crate) mod local;
mod local_console;
mod nic;
mod port_forward;
mod recover;
mod rename;
mod replicate;
mod screenshot;
mod snapshot;
pub(crate) mod spec_file;
mod view;

use std::path::{Path, PathBuf};

use batch::VmSelector;
use clap::{Args, Subcommand};
use novacron_api::ProblemCode;
use novacron_api::host::AdoptDomain;
use novacron_api::image::ImageView;
use novacron_api::migration::{MigrateVm, MigrationPlan, MigrationView};
use novacron_api::operation::OperationView;
use novacron_api::vm::{
    CloneVm, PlacementExplanation, RebuildVm, StartChoice, VmAccepted, VmDryRun, VmView,
};
use novacron_client::{JsonResponse, encode};
use novacron_protocol::storage::disk_move::MoveDisks;
use novacron_protocol::vm::{GuestIdentity, VmStatus};
use novacron_protocol::wire::local::{LocalRequest, StopChoice, StopVm};
use novacron_protocol::{Millis, Name};
use serde_json::Value;
pub(super) use spec_file::{SpecFile, complete_spec};
pub(super) use view::change_table;

use super::metrics;
use super::resource::{self, parse_label};
use super::scheduling::cloud;
use crate::commands::federation::migrate::{self, MappingArgs};
use crate::commands::storage::disk_move::DestinationPool;
use crate::commands::storage::trash;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve;
use crate::wait::{self, Detach};

#[derive(Debug, Subcommand)]
pub(crate) enum VmCommand {
    /// Create a VM, schedule it on a host and start it
    ///
    /// If no host fits, the command prints why and waits up to 15 minutes for one. Ctrl-C leaves
    /// the VM pending. `--dry-run` shows at once whether a host fits.
    #[command(after_help = "Examples:
  novacron vm create web1 --image debian --ssh-key ~/.ssh/id_ed25519.pub
  novacron vm create db1 --image debian --cpus 4 --memory 8GiB --disk 40GiB --host-label disk=nvme
  novacron vm create web --image debian --count 3 --network bridge:br0 --label tier=web
  novacron vm create win1 --os windows --iso win11 --cpus 2 --memory 8GiB --disk 80GiB
  novacron vm create web1 --image debian --dry-run
  novacron vm create web1 --image debian --cluster auto --prefer cost
  novacron vm create -f vm.toml          # `novacron vm edit` shows the file format")]
    Create(Box<create::CreateVmArgs>),
    /// Edit a VM's spec in a text editor
    ///
    /// A running VM is not restarted. The output lists the changes that take effect at its next
    /// start.
    #[command(after_help = "Examples:
  novacron vm edit web1
  novacron vm edit web1 -f vm.toml --dry-run")]
    Edit(edit::EditArgs),
    /// Show the changes that `vm apply` would make
    Plan {
        /// Read the VM's name and spec from this file
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
    },
    /// Create or update a VM from a spec file
    #[command(after_help = "Examples:
  novacron vm plan -f vm.toml
  novacron vm apply -f vm.toml")]
    Apply {
        /// Read the VM's name and spec from this file
        #[arg(short, long, value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        detach: Detach,
    },
    /// Change a VM's CPU count, memory or root disk size
    #[command(after_help = "Examples:
  novacron vm resize web1 --cpus 4 --memory 8GiB")]
    Resize {
        /// Name or ID of the VM
        vm: String,
        #[command(flatten)]
        sizes: edit::ResizeArgs,
        #[command(flatten)]
        detach: Detach,
    },
    /// Replace a VM's root disk by a new one from an image
    ///
    /// The VM keeps its data disks, addresses and firmware state, and restarts once its host has the
    /// image. If it then fails the health check in its spec, it gets its previous root disk back.
    /// Otherwise that disk moves to the trash.
    #[command(after_help = "Examples:
  novacron vm rebuild till --image till-42")]
    Rebuild {
        /// Name or ID of the VM
        vm: String,
        /// Name or ID of the image
        #[arg(long)]
        image: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Clone a running or stopped VM on the same host
    ///
    /// The clone gets an independent point-in-time copy of the disks, and its own name, MAC
    /// addresses and cloud-init instance ID.
    #[command(after_help = "Examples:
  novacron vm clone web1 web2
  novacron vm clone db1 db1-test --stopped")]
    Clone {
        /// Name or ID of the source VM
        vm: String,
        /// Name of the new VM: lower-case letters, digits and inner hyphens
        name: Name,
        /// Give the new VM this cloud-init network-config instead of the source's
        #[arg(long, value_name = "FILE")]
        network_config: Option<PathBuf>,
        /// Use DHCP in the new VM instead of the source's network-config
        #[arg(long, conflicts_with = "network_config")]
        dhcp: bool,
        /// Do not start the new VM
        #[arg(long)]
        stopped: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Adopt an unmanaged libvirt domain as a VM
    ///
    /// The domain keeps running and its disks are not modified. List candidates with `novacron host
    /// domains`.
    #[command(after_help = "Examples:
  novacron vm adopt h1 mail
  novacron vm adopt h1 'Old Mail' --name mail")]
    Adopt {
        /// Name or ID of the host
        host: String,
        /// Name or UUID of the libvirt domain
        domain: String,
        /// Name the adopted VM, using lower-case letters, digits and inner hyphens [default: the
        /// libvirt domain's name]
        #[arg(long)]
        name: Option<Name>,
        /// Adopt the domain even if it loses settings or devices at its next start
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Import a VM from an OVA, OVF or VMX file
    ///
    /// Keeps its CPUs, memory, firmware, disks and MAC addresses. The VM stays stopped unless
    /// --start is given.
    #[command(after_help = "Examples:
  novacron vm import mail mail.ova --start
  novacron vm import db db/db.vmx --map-network LAN=bridge:br0 --map-network DMZ=bridge:br0:20
  novacron vm import wiki vzdump-qemu-100.vma.zst --map-network vmbr0=bridge:br0")]
    Import(import::ImportVmArgs),
    /// Save a running or stopped VM as an OVA, or one of its disks as qcow2
    #[command(after_help = "Examples:
  novacron vm export db1 db1.ova
  novacron vm export db1 logs.qcow2 --disk logs")]
    Export(export::ExportArgs),
    /// List VMs
    #[command(after_help = "Examples:
  novacron vm list --state failed
  novacron vm list --host rack1-a --label tier=web -o yaml")]
    List(VmFilter),
    /// Show a VM's spec and observed state
    Show {
        /// Name or ID of the VM
        vm: String,
    },
    /// Start a VM
    Start(VmActionArgs),
    /// Shut down a VM gracefully, forcing it off after a timeout
    #[command(visible_alias = "shutdown")]
    Stop(StopArgs),
    /// Stop a VM and start it again
    Restart(StopArgs),
    /// Migrate a VM to another host or cluster, live if it is running
    ///
    /// If the migration fails or is cancelled, the VM stays on the source host.
    #[command(after_help = "Examples:
  novacron vm migrate web1
  novacron vm migrate web1 --to rack2-b --dry-run
  novacron vm migrate busy1 --auto-converge
  novacron vm migrate web1 --to-cluster west --map-network lan=lan-west
  novacron vm migrate db1 --pool ceph")]
    Migrate {
        #[command(flatten)]
        vms: VmSelector,
        /// Migrate to this host [default: chosen by the scheduler]
        #[arg(long, value_name = "HOST")]
        to: Option<String>,
        /// Migrate to this peer cluster, which chooses the host
        #[arg(long, value_name = "PEER", conflicts_with_all = ["to", "pool", "dry_run"])]
        to_cluster: Option<Name>,
        #[command(flatten)]
        mappings: MappingArgs,
        /// Stay on the host and move the disks to this pool; `-` is the host's default location
        #[arg(long, value_name = "POOL", conflicts_with_all = ["to", "auto_converge", "dry_run"])]
        #[arg(conflicts_with_all = ["map_network", "map_pool"])]
        pool: Option<DestinationPool>,
        /// Move only this disk: a data disk's name, or `root`
        #[arg(long, value_name = "DISK", requires = "pool")]
        disk: Option<novacron_protocol::Name>,
        /// Throttle the guest's CPUs if it dirties memory faster than the link can transfer it
        #[arg(long)]
        auto_converge: bool,
        /// Estimate the migration time from a two-second measurement, without migrating the VM
        #[arg(long, conflicts_with_all = ["detach", "labels"])]
        dry_run: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// Decide which cluster owns a VM whose migration between clusters is in doubt
    ///
    /// Use this only if the other cluster, or a host in the migration, is lost. The other cluster
    /// is not asked, so a wrong decision can make the VM run twice.
    #[command(after_help = "Examples:
  novacron vm resolve-migration web1 --owner here
  novacron vm resolve-migration web1 --owner peer")]
    ResolveMigration(migrate::ResolveArgs),
    /// Pause a VM, keeping it in memory
    Pause(VmActionArgs),
    /// Resume a paused VM, even if it was paused outside NovaCron
    Resume(VmActionArgs),
    /// Hard-reset a VM; data not yet written to disk is lost
    Reset(VmActionArgs),
    /// Rename a VM without interrupting it
    Rename(rename::RenameArgs),
    /// Print a VM's user-data, and record the access in the audit log
    UserData {
        /// Name or ID of the VM
        vm: String,
    },
    /// Pin a VM to the machine version and CPU that the hosts share now, from its next start
    ///
    /// The VM also gets the newest hardware version, which selects its default devices and tuning.
    Repin {
        /// Name or ID of the VM
        vm: String,
    },
    /// Replace a VM's missing disks, or make a deleted VM again from its kept disks
    ///
    /// A host notices a missing disk when the VM starts. Without --from, this lists the choices and
    /// changes nothing. A replica or backup that you pass over is kept.
    #[command(after_help = "Examples:
  novacron vm recover db1
  novacron vm recover db1 --from backup
  novacron vm recover db1 --from trash    # also after `vm delete --keep-disks`")]
    Recover(recover::RecoverArgs),
    /// Manage VM snapshots
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Attach, detach and resize VM disks
    #[command(subcommand)]
    Disk(disk::DiskCommand),
    /// Attach and detach NICs
    #[command(subcommand)]
    Nic(nic::NicCommand),
    /// Insert and eject CD images
    #[command(subcommand)]
    Cdrom(hardware::CdromCommand),
    /// Set the devices that a VM boots from, beginning with its next start
    #[command(after_help = "Examples:
  novacron vm boot-order web1 cdrom disk")]
    BootOrder(hardware::BootOrderArgs),
    /// Keep a replica of a VM's disks on another host, or stop doing so
    ///
    /// `sync` needs all disks in LVM or ZFS pools. A running VM is not restarted.
    #[command(after_help = "Examples:
  novacron vm replicate db1 sync --ha
  novacron vm replicate web1 15m
  novacron vm replicate web1 off")]
    Replicate(replicate::ReplicateArgs),
    /// Protect a VM against deletion
    Protect {
        /// Name or ID of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Allow a protected VM to be deleted
    Unprotect {
        /// Name or ID of the VM
        vm: String,
        #[command(flatten)]
        detach: Detach,
    },
    /// Delete a VM, and move it to the trash
    #[command(after_help = "Examples:
  novacron vm delete web1
  novacron vm delete db1 --keep-disks    # `novacron volume list` shows them")]
    Delete {
        #[command(flatten)]
        vms: VmSelector,
        /// Keep the VM's disks as volumes on its host
        #[arg(long, conflicts_with = "purge")]
        keep_disks: bool,
        #[command(flatten)]
        purge: trash::Purge,
        #[command(flatten)]
        detach: Detach,
    },
    /// Explain a VM's placement, with each host's score or reasons for rejection
    Explain {
        /// Name or ID of the VM
        vm: String,
    },
    /// Compare the price of a VM on your own hosts and on cloud hosts
    #[command(after_help = "Examples:
  novacron vm estimate --cpus 4 --memory 16GiB --disk 100GiB
  novacron vm estimate web1")]
    Estimate(cloud::EstimateArgs),
    /// Chart a VM's resource usage over time
    Metrics {
        /// Name or ID of the VM
        vm: String,
        #[command(flatten)]
        range: metrics::chart::ChartArgs,
    },
    /// Connect to a VM's serial console; press Ctrl-] to disconnect
    ///
    /// Connecting disconnects any other user of the console. With --tail, or without a terminal,
    /// prints the recent console output instead. On a terminal, control characters in that output
    /// are escaped, because the guest is untrusted.
    #[command(after_help = "Examples:
  novacron vm console web1
  novacron vm console web1 --tail 4KiB
  novacron vm console web1 --tail 256KiB --raw > web1.log")]
    Console(console::ConsoleArgs),
    /// Connect to a VM with ssh, through the API and its host
    #[command(after_help = "Examples:
  novacron vm ssh debian@web1
  novacron vm ssh debian@web1 --direct -- -J rack1-a uptime")]
    Ssh(port_forward::SshArgs),
    /// Forward local TCP ports to a VM, through the API and its host
    #[command(after_help = "Examples:
  novacron vm port-forward web1 8080:80
  novacron vm port-forward db1 5432 :9187")]
    PortForward(port_forward::PortForwardArgs),
    /// Run a program in a VM through its guest agent
    ///
    /// Prints the program's output when it ends, and exits with its status.
    #[command(after_help = "Examples:
  novacron vm exec web1 -- systemctl restart nginx
  novacron vm exec web1 --stdin -- sh < setup.sh")]
    Exec(guest::ExecArgs),
    /// Copy a file to or from a VM through its guest agent
    #[command(
        visible_alias = "cp",
        after_help = "Examples:
  novacron vm copy nginx.conf web1:/etc/nginx/
  novacron vm copy web1:/var/log/syslog ."
    )]
    Copy(guest::CopyArgs),
    /// Forward a local port to a VM's VNC display
    Vnc {
        /// Name or ID of the VM
        vm: String,
        /// Listen on this local port [default: any free port]
        #[arg(long, default_value = "0", hide_default_value = true)]
        port: u16,
    },
    /// Save a screenshot of a VM's display
    #[command(after_help = "Examples:
  novacron vm screenshot web1
  novacron vm screenshot web1 - | display")]
    Screenshot {
        /// Name or ID of the VM
        vm: String,
        /// Output PNG file, or `-` for standard output [default: VM.png]
        file: Option<PathBuf>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct VmFilter {
    #[command(flatten)]
    scope: resource::ProjectScope,
    #[command(flatten)]
    clusters: super::federation::view::ClusterScope,
    /// List only VMs on this host
    #[arg(long, value_name = "HOST", conflicts_with = "all_clusters")]
    host: Option<String>,
    /// List only VMs in this state
    #[arg(long, value_parser = ["pending", "placed", "preparing", "stopped", "running", "paused",
                                "stopping", "failed", "deleting", "unknown"])]
    state: Option<String>,
    /// List only VMs with this label (repeatable)
    #[arg(short = 'l', long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct StopArgs {
    #[command(flatten)]
    vms: VmSelector,
    /// Force the VM off immediately
    #[arg(long, conflicts_with = "within")]
    force: bool,
    /// Wait this long for a graceful shutdown, up to 10m [default: the VM's stop_timeout]
    #[arg(long, value_name = "DURATION")]
    within: Option<Millis>,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
pub(crate) struct VmActionArgs {
    #[command(flatten)]
    vms: VmSelector,
    #[command(flatten)]
    detach: Detach,
}

pub(crate) fn run(invocation: &Invocation, command: VmCommand) -> CliResult {
    let client = invocation.client()?;
    let action = |args: VmActionArgs, verb: &str| {
        let send = |target: &str| client.post_empty(&format!("{target}/{verb}"));
        args.vms.change(invocation, args.detach, send)
    };
    let stop = |args: StopArgs, verb: &str| {
        let send = |target: &str| client.post(&format!("{target}/{verb}"), &args.request());
        args.vms.change(invocation, args.detach, send)
    };
    match command {
        VmCommand::Create(args) => create::run(invocation, &args),
        VmCommand::Edit(edit) => edit::edit(invocation, &edit),
        VmCommand::Replicate(args) => replicate::run(invocation, &args),
        VmCommand::Protect { vm, detach } => edit::protect(invocation, &vm, true, detach),
        VmCommand::Unprotect { vm, detach } => edit::protect(invocation, &vm, false, detach),
        VmCommand::Plan { file } => edit::apply(invocation, &file, true, Detach::default()),
        VmCommand::Apply { file, detach } => edit::apply(invocation, &file, false, detach),
        VmCommand::Resize { vm, sizes, detach } => edit::resize(invocation, &vm, &sizes, detach),
        VmCommand::Clone { vm, name, network_config, dhcp, stopped, detach } => {
            let network_config = network_config.as_deref().map(read_text).transpose()?;
            let network_config = network_config.or(dhcp.then(String::new));
            let vm = resolve::find::<VmView>(client, &vm)?;
            let request =
                CloneVm { name: name.clone(), network_config, start: start_choice(stopped) };
            let accepted = client.post(&format!("/vms/{}/clone", vm.view.meta.id), &request)?;
            await_operation(invocation, &name, accepted, detach)
        }
        VmCommand::Adopt { host, domain, name, force, detach } => {
            let host = encode(&resolve::host_reference(client, &host)?);
            let target = format!("/hosts/{host}/domains/{}/adopt", encode(&domain));
            let accepted: JsonResponse<VmAccepted> =
                client.post(&target, &AdoptDomain { name, force })?;
            let name = accepted.view.vm.as_ref().map(|vm| vm.meta.name.clone());
            let name =
                name.ok_or_else(|| CliError::new("the adopted VM was deleted concurrently"))?;
            await_operation(invocation, &name, accepted, detach)
        }
        VmCommand::Import(args) => {
            await_operation(invocation, &args.name, import::import(invocation, &args)?, args.detach)
        }
        VmCommand::Export(args) => export::run(invocation, &args),
        VmCommand::List(filter) if filter.clusters.all_clusters => {
            super::federation::view::vms(invocation, filter.scope, &filter.query())
        }
        VmCommand::List(filter) => {
            resource::list_in(invocation, filter.scope, &filter.query(), view::list)
        }
        VmCommand::Show { vm } => {
            let mut vm = resolve::find::<VmView>(client, &vm)?;
            let runs = vm.view.state == VmStatus::Running;
            // Guest information is optional, because many guests run no guest agent.
            let guest = runs.then(|| client.get(&format!("/vms/{}/guest", vm.view.meta.id)).ok());
            let guest: Option<JsonResponse<GuestIdentity>> = guest.flatten();
            if let Some(guest) = &guest {
                vm.value["guest"] = guest.value.clone();
            }
            let guest = guest.map(|guest| guest.view).unwrap_or_default();
            if vm.view.migration.is_some()
                && let Ok(migration) = client.get(&format!("/vms/{}/migration", vm.view.meta.id))
            {
                let migration: JsonResponse<MigrationView> = migration;
                vm.value["migration"] = migration.value;
                vm.view.migration = Some(migration.view);
            }
            invocation.output.show(&vm.value, || Ok(view::show(invocation, &vm.view, &guest)))
        }
        VmCommand::Start(args) => action(args, "start"),
        VmCommand::Stop(args) => stop(args, "stop"),
        VmCommand::Restart(args) => stop(args, "restart"),
        VmCommand::Migrate { vms, pool: Some(DestinationPool(pool)), disk, detach, .. } => {
            let request = MoveDisks { pool, disk };
            vms.change(invocation, detach, |vm| client.post(&format!("{vm}/move-disks"), &request))
        }
        VmCommand::Migrate { vms, to, mappings, auto_converge, dry_run: true, .. } => {
            let mappings = mappings.mappings();
            let vm = resolve::find::<VmView>(client, &vms.vm.unwrap_or_default())?.view;
            let target = format!("/vms/{}/migrate?dry_run=true", vm.meta.id);
            let plan: JsonResponse<MigrationPlan> = client
                .post(&target, &MigrateVm { to, auto_converge, to_cluster: None, mappings })?;
            let render = || Ok(view::migration_plan(&vm.meta.name, &plan.view));
            invocation.output.show(&plan.value, render)
        }
        VmCommand::Migrate { vms, to, to_cluster, mappings, auto_converge, detach, .. } => {
            let request =
                MigrateVm { to, auto_converge, to_cluster, mappings: mappings.mappings() };
            let change = |target: &str| client.post(&format!("{target}/migrate"), &request);
            vms.change(invocation, detach, change)
        }
        VmCommand::ResolveMigration(args) => migrate::resolve(invocation, &args),
        VmCommand::Pause(args) => action(args, "pause"),
        VmCommand::Resume(args) => action(args, "resume"),
        VmCommand::Reset(args) => action(args, "reset"),
        VmCommand::Repin { vm } => hardware::repin(invocation, &vm),
        VmCommand::UserData { vm } => cloud_init::reveal(invocation, &vm),
        VmCommand::Rebuild { vm, image, detach } => {
            let request =
                RebuildVm { image: resolve::find::<ImageView>(client, &image)?.view.meta.id };
            change(invocation, &vm, detach, |vm| client.post(&format!("{vm}/rebuild"), &request))
        }
        VmCommand::Recover(args) => recover::run(invocation, &args),
        VmCommand::Rename(args) => rename::run(invocation, args),
        VmCommand::Snapshot(command) => snapshot::run(invocation, command),
        VmCommand::Cdrom(command) => hardware::cdrom(invocation, command),
        VmCommand::BootOrder(args) => hardware::boot_order(invocation, &args),
        VmCommand::Nic(command) => nic::run(invocation, command),
        VmCommand::Disk(command) => disk::run(invocation, command),
        VmCommand::Delete { vms, keep_disks, purge, detach } => {
            let query = if keep_disks { "?keep_disks=true" } else { purge.query() };
            let change = |target: &str| client.delete(&format!("{target}{query}"))?.json();
            vms.change(invocation, detach, change)
        }
        VmCommand::Estimate(args) => cloud::estimate(invocation, &args),
        VmCommand::Explain { vm } => {
            let vm = resolve::find::<VmView>(client, &vm)?;
            let target = format!("/vms/{}/explain", vm.view.meta.id);
            let explanation: JsonResponse<PlacementExplanation> = client.get(&target)?;
            let render = || Ok(view::explain(invocation, &vm.view.meta.name, &explanation.view));
            invocation.output.show(&explanation.value, render)
        }
        VmCommand::Metrics { vm, range } => metrics::chart::vm(invocation, &vm, &range),
        VmCommand::Console(console) => console::console(invocation, &console),
        VmCommand::Ssh(args) => port_forward::ssh(invocation, &args),
        VmCommand::PortForward(args) => port_forward::forward(invocation, &args),
        VmCommand::Exec(args) => guest::exec(invocation, &args),
        VmCommand::Copy(args) => guest::copy(invocation, &args),
        VmCommand::Vnc { vm, port } => console::vnc(invocation, &vm, port),
        VmCommand::Screenshot { vm, file } => screenshot::take(invocation, &vm, file),
    }
}

impl VmCommand {
    /// Runs the command through the agent's admin `socket` if it opens an interactive console.
    pub(crate) fn run_local_console(
        &self,
        invocation: &Invocation,
        socket: &std::path::Path,
    ) -> Option<CliResult> {
        match self {
            Self::Console(args) => Some(local_console::serial(socket, args.interactive_vm()?)),
            Self::Vnc { vm, port } => Some(local_console::vnc(invocation, socket, vm, *port)),
            _ => None,
        }
    }

    /// Whether the command is a stop that returns only when the VM is off.
    pub(crate) fn awaits_stop(&self) -> bool {
        matches!(self, Self::Stop(args) if !args.detach.is_set())
    }

    /// Translates the command into local agent requests, or `None` if `--local` does not support
    /// it.
    pub(crate) fn local_requests(&self) -> Option<Vec<LocalRequest>> {
        Some(match self {
            Self::List(filter) if filter.query().is_empty() && !filter.clusters.all_clusters => {
                vec![LocalRequest::List]
            }
            Self::Start(args) => vec![LocalRequest::Start { vm: args.vms.vm.clone()? }],
            Self::Stop(args) => {
                vec![LocalRequest::Stop { vm: args.vms.vm.clone()?, how: args.request() }]
            }
            Self::Restart(args) => {
                let (vm, how) = (args.vms.vm.clone()?, args.request());
                vec![
                    LocalRequest::StopForRestart { vm: vm.clone(), how },
                    LocalRequest::Start { vm },
                ]
            }
            Self::Pause(args) => vec![LocalRequest::Pause { vm: args.vms.vm.clone()? }],
            Self::Resume(args) => vec![LocalRequest::Resume { vm: args.vms.vm.clone()? }],
            Self::Reset(args) => vec![LocalRequest::Reset { vm: args.vms.vm.clone()? }],
            Self::Console(console) => vec![console.local_request()],
            _ => return None,
        })
    }
}

impl VmFilter {
    fn query(&self) -> String {
        let labels = self.labels.iter().map(|label| ("label", label.as_str()));
        let host = self.host.as_deref().map(|host| ("host", host));
        let state = self.state.as_deref().map(|state| ("state", state));
        resource::query(labels.chain(host).chain(state))
    }
}

impl StopArgs {
    fn request(&self) -> StopVm {
        let mode = if self.force { StopChoice::Force } else { StopChoice::Graceful };
        StopVm { mode, within_ms: self.within }
    }
}

/// Sends the request to create a VM and prints the result.
fn post(
    invocation: &Invocation,
    name: &Name,
    request: &Value,
    dry_run: bool,
    detach: Detach,
) -> CliResult {
    let client = invocation.client()?;
    if dry_run {
        let run: JsonResponse<VmDryRun> = client.post("/vms?dry_run=true", request)?;
        crate::output::warn(&run.view.warnings);
        let render = || Ok(view::dry_run(invocation, name, &run.view));
        return invocation.output.show(&run.value, render);
    }
    let accepted: JsonResponse<VmAccepted> = client.post("/vms", request)?;
    await_operation(invocation, name, accepted, detach)
}

const fn start_choice(stopped: bool) -> StartChoice {
    if stopped { StartChoice::LeaveStopped } else { StartChoice::Start }
}

fn read_text(path: &Path) -> CliResult<String> {
    std::fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))
}

/// Looks up a VM by name or ID and calls `send` with the VM's API path. Waits for the resulting
/// operation unless `--detach` was given.
fn change(
    invocation: &Invocation,
    vm: &str,
    detach: Detach,
    send: impl FnOnce(&str) -> novacron_client::JsonResult<VmAccepted>,
) -> CliResult {
    let vm = resolve::find::<VmView>(invocation.client()?, vm)?;
    let accepted = send(&format!("/vms/{}", vm.view.meta.id))?;
    await_operation(invocation, &vm.view.meta.name, accepted, detach)
}

fn await_operation(
    invocation: &Invocation,
    name: &Name,
    accepted: JsonResponse<VmAccepted>,
    detach: Detach,
) -> CliResult {
    crate::output::warn(&accepted.view.warnings);
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, detach, |ended| summary(invocation, name, ended))
}

/// Describes the state of a VM after its `operation` succeeded.
fn summary(invocation: &Invocation, name: &Name, operation: &OperationView) -> CliResult<String> {
    let took = invocation.took();
    match invocation.client()?.get::<VmView>(&format!("/vms/{}", encode(&operation.subject.id))) {
        Ok(vm) => Ok(format!("{} ({took})\n", view::state_summary(&vm.view))),
        Err(error) if error.is(ProblemCode::NotFound) && operation.kind == "migrate-vm" => {
            Ok(format!("{name} has migrated to another cluster ({took})\n"))
        }
        Err(error) if error.is(ProblemCode::NotFound) => {
            trash::mention(invocation.client()?, operation.meta.id);
            Ok(format!("{name} is deleted ({took})\n"))
        }
        Err(error) => Err(error.into()),
    }
}
