//! `novacron import`: moves VMs in from vSphere, libvirt and Proxmox VE, in batches.

mod source;

use std::thread;
use std::time::Duration;

use clap::{Args, Subcommand};
use novacron_api::image::ImageView;
use novacron_api::import::{BatchVmView, ImportBatchView, SteerImport};
use novacron_api::resource::ResourceManifest;
use novacron_client::JsonResponse;
use novacron_protocol::backup::restore::BootTest;
use novacron_protocol::import::batch::{BatchVm, ImportAction, ImportBatchSpec, ImportState};
use novacron_protocol::{Labels, Millis, Name};

use super::resource::{self, ProjectScope};
use super::vm::import::{NetworkMapping, parse_mapping};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Table, Tone};
use crate::wait::Detach;
use crate::{resolve, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(crate) enum ImportCommand {
    /// Manage the servers from which VMs are imported
    #[command(subcommand)]
    Source(source::SourceCommand),
    /// List the VMs of a source, with what an import would change or refuse
    Vms {
        /// Name or ID of the source
        source: String,
        /// Show the disks, NICs and notes of the VM with this name or ID
        vm: Option<String>,
    },
    /// Create a batch, and copy its VMs while they run
    #[command(after_help = "Examples:
  novacron import create wave-1 --from vcenter db web --map-network 'VM Network=bridge:br0' --dry-run
  novacron import create wave-1 --from vcenter db 'Mail Server=mail' --map-network 'VM Network=office' --test")]
    Create(Box<CreateArgs>),
    /// List the batches
    List(ProjectScope),
    /// Show the VMs of a batch, and what changes for each
    Show(BatchRef),
    /// Copy what has changed on the source, or repeat a copy that failed
    Copy(SteerArgs),
    /// Boot the copies without a network, and discard what the guests write
    Test(SteerArgs),
    /// Shut the VMs down on the source, one after another, and start them here
    Cutover(SteerArgs),
    /// Delete the copies, and leave the VMs on the source as they were
    Cancel(SteerArgs),
    /// Delete a batch that has ended; its imported VMs stay
    Delete(BatchRef),
}

#[derive(Debug, Args)]
pub(crate) struct BatchRef {
    /// Name or ID of the batch
    batch: String,
}

#[derive(Debug, Args)]
pub(crate) struct SteerArgs {
    #[command(flatten)]
    target: BatchRef,
    /// Act only on these VMs, by their new names [default: all that are unfinished]
    vms: Vec<Name>,
    #[command(flatten)]
    detach: Detach,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the new batch
    name: Name,
    /// The VMs in the order of their cutovers, by their names or IDs on the source
    #[arg(required = true, value_name = "VM[=NEW-NAME]")]
    vms: Vec<String>,
    /// Import from this source
    #[arg(long, value_name = "SOURCE")]
    from: Name,
    /// Connect the NICs of a source network to default, NETWORK, bridge:NAME[:VLAN] or none (repeatable)
    #[arg(long, value_name = "SOURCE=TARGET", value_parser = parse_mapping)]
    map_network: Vec<NetworkMapping>,
    /// Put the disks of a datastore, storage or directory in a pool (repeatable)
    #[arg(long, value_name = "STORAGE=POOL", value_parser = parse_pool)]
    map_pool: Vec<(String, Name)>,
    /// Put all other disks in this pool
    #[arg(long)]
    pool: Option<Name>,
    /// Use only hosts with this label (repeatable)
    #[arg(long = "host-label", value_name = "KEY=VALUE")]
    host_labels: Vec<String>,
    /// Copy this many VMs at once [default: 2]
    #[arg(long, value_name = "COUNT")]
    parallel: Option<u32>,
    /// Install virtio drivers and the guest agent with virt-v2v
    #[arg(long)]
    convert: bool,
    /// Take the drivers for Windows from this image of the virtio-win CD
    #[arg(long, value_name = "IMAGE", requires = "convert")]
    drivers: Option<String>,
    /// Boot each copy without a network
    #[arg(long)]
    test: bool,
    /// Pass a test only if the guest prints this on its serial console
    #[arg(long, value_name = "TEXT")]
    expect: Option<String>,
    /// Give a guest this long to pass its test [default: 5m]
    #[arg(long, value_name = "DURATION")]
    test_timeout: Option<Millis>,
    /// Cut over as soon as all VMs are ready
    #[arg(long)]
    cutover: bool,
    /// Give a guest this long to shut down [default: 5m]
    #[arg(long, value_name = "DURATION")]
    shutdown_timeout: Option<Millis>,
    /// Power off a guest that does not shut down, instead of failing its cutover
    #[arg(long)]
    force_off: bool,
    /// Show what would be imported, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    detach: Detach,
}

fn parse_pool(text: &str) -> Result<(String, Name), String> {
    let (storage, pool) = text.rsplit_once('=').ok_or("expected STORAGE=POOL")?;
    Ok((storage.to_owned(), pool.parse::<Name>().map_err(|error| error.to_string())?))
}

pub(crate) fn run(invocation: &Invocation, command: ImportCommand) -> CliResult {
    match command {
        ImportCommand::Source(command) => source::run(invocation, command),
        ImportCommand::Vms { source, vm } => source::list_vms(invocation, &source, vm.as_deref()),
        ImportCommand::Create(args) => create(invocation, *args),
        ImportCommand::List(scope) => resource::list_in(invocation, scope, "", list),
        ImportCommand::Show(target) => resource::show(invocation, &target.batch, show),
        ImportCommand::Copy(args) => steer(invocation, args, ImportAction::Copy),
        ImportCommand::Test(args) => steer(invocation, args, ImportAction::Test),
        ImportCommand::Cutover(args) => steer(invocation, args, ImportAction::Cutover),
        ImportCommand::Cancel(args) => steer(invocation, args, ImportAction::Cancel),
        ImportCommand::Delete(target) => {
            resource::delete::<ImportBatchView>(invocation, &target.batch)
        }
    }
}

fn create(invocation: &Invocation, args: CreateArgs) -> CliResult {
    let client = invocation.client()?;
    let vm = |text: &String| match text.rsplit_once('=') {
        Some((from, name)) => match name.parse() {
            Ok(name) => Ok(BatchVm { from: from.to_owned(), name: Some(name) }),
            Err(error) => Err(CliError::new(format!("cannot call a VM {name:?}: {error}"))),
        },
        None => Ok(BatchVm { from: text.clone(), name: None }),
    };
    let defaults =
        ImportBatchSpec::new(args.from, args.vms.iter().map(vm).collect::<CliResult<_>>()?);
    let drivers =
        args.drivers.map(|image| resolve::find::<ImageView>(client, &image)).transpose()?;
    let host_labels = Labels::from_pairs(args.host_labels.iter().map(String::as_str));
    let seconds = |time: Millis| u32::try_from(time.0.div_ceil(1_000)).unwrap_or(u32::MAX);
    let timeout = args.test_timeout.unwrap_or(defaults.boot_test.timeout);
    let spec = ImportBatchSpec {
        networks: args.map_network.into_iter().collect(),
        pools: args.map_pool.into_iter().collect(),
        pool: args.pool,
        host_labels: host_labels
            .map_err(|error| CliError::new(format!("invalid host label: {error}")))?,
        parallel: args.parallel.unwrap_or(defaults.parallel),
        convert: args.convert,
        drivers: drivers.map(|image| image.view.meta.id),
        test: args.test,
        boot_test: BootTest { expect: args.expect, timeout },
        cutover: args.cutover,
        shutdown_timeout_s: args.shutdown_timeout.map_or(defaults.shutdown_timeout_s, seconds),
        force_off: args.force_off,
        ..defaults
    };
    let target = format!("/import-batches?dry_run={}", args.dry_run);
    let batch: JsonResponse<ImportBatchView> =
        client.post(&target, &ResourceManifest::new(args.name, spec))?;
    if args.dry_run {
        let text =
            format!("{}{} VM(s) can be imported\n", notes(&batch.view), batch.view.vms.len());
        return invocation.output.print(&batch.value, text);
    }
    let goal = if args.cutover { ImportState::Done } else { ImportState::Ready };
    follow(invocation, batch, (&[], goal), args.detach)
}

fn steer(invocation: &Invocation, args: SteerArgs, action: ImportAction) -> CliResult {
    let client = invocation.client()?;
    let before = resolve::find::<ImportBatchView>(client, &args.target.batch)?.view;
    let open = before.vms.iter().filter(|vm| !vm.state.has_ended()).map(|vm| vm.name.clone());
    let watched = if args.vms.is_empty() { open.collect() } else { args.vms.clone() };
    let target = format!("/import-batches/{}/steer", before.meta.id);
    let batch = client.post(&target, &SteerImport { action, vms: args.vms })?;
    let goal = match action {
        ImportAction::Copy | ImportAction::Test => ImportState::Ready,
        ImportAction::Cutover => ImportState::Done,
        ImportAction::Cancel => ImportState::Cancelled,
    };
    follow(invocation, batch, (&watched, goal), args.detach)
}

/// Waits until the batch is idle. Fails unless the `watched` VMs, or else all, have reached `goal`.
fn follow(
    invocation: &Invocation,
    mut batch: JsonResponse<ImportBatchView>,
    (watched, goal): (&[Name], ImportState),
    detach: Detach,
) -> CliResult {
    let (client, progress) = (invocation.client()?, Progress::start());
    let is_watched = |vm: &&BatchVmView| watched.is_empty() || watched.contains(&vm.name);
    let has_arrived =
        |view: &ImportBatchView| view.vms.iter().filter(is_watched).all(|vm| vm.state.has_ended());
    while batch.view.is_busy && !detach.is_set() && !has_arrived(&batch.view) {
        let mut working = batch.view.vms.iter().filter(|vm| {
            !vm.state.has_ended()
                && !matches!(
                    vm.state,
                    ImportState::Queued | ImportState::Ready | ImportState::Failed
                )
        });
        if let Some(vm) = working.next() {
            let percent = vm.percent.map(|percent| format!("{percent}% ")).unwrap_or_default();
            let detail = sanitize::one_line(vm.detail.as_deref().unwrap_or_default());
            progress.set(format!("{} {}", vm.state, vm.name), format!("{percent}{detail}"));
        }
        thread::sleep(POLL_INTERVAL);
        batch = client.get(&format!("/import-batches/{}", batch.view.meta.id))?;
    }
    drop(progress);
    invocation.output.print(&batch.value, table(invocation, &batch.view))?;
    let is_met = |vm: &&BatchVmView| {
        vm.state == goal || (goal, vm.state) == (ImportState::Ready, ImportState::Done)
    };
    let mut missed = batch.view.vms.iter().filter(is_watched).filter(|vm| !is_met(vm));
    let first = missed.clone().find(|vm| vm.error.is_some()).or(missed.next());
    let Some(vm) = first.filter(|_| !detach.is_set()) else { return Ok(()) };
    let cause = vm.error.clone().unwrap_or_else(|| format!("its import is {}", vm.state));
    let error = CliError::new(format!("VM {}: {cause}", vm.name));
    Err(match vm.state {
        ImportState::Failed => {
            let name = &batch.view.meta.name;
            error.hint(format!(
                "correct the cause and repeat the step, or run `novacron import cancel {name} {}`",
                vm.name
            ))
        }
        _ => error,
    })
}

fn list(invocation: &Invocation, batches: &[ImportBatchView]) -> String {
    let mut table = Table::new(&["NAME", "SOURCE", ">VMS", ">READY", ">DONE", ">FAILED", "STATE"]);
    for batch in batches {
        let count = |state| Cell::new(batch.vms.iter().filter(|vm| vm.state == state).count());
        let has_ended = batch.vms.iter().all(|vm| vm.state.has_ended());
        table.row(vec![
            Cell::new(&batch.meta.name),
            Cell::new(&batch.spec.source),
            Cell::new(batch.vms.len()),
            count(ImportState::Ready),
            count(ImportState::Done),
            count(ImportState::Failed),
            Cell::new(if has_ended {
                "ended"
            } else if batch.is_busy {
                "working"
            } else {
                "waiting for you"
            }),
        ]);
    }
    invocation
        .output
        .table_or(&table, "no import batches; create one with `novacron import create`")
}

fn show(invocation: &Invocation, batch: &ImportBatchView) -> String {
    format!("{}\n{}", table(invocation, batch), notes(batch))
}

fn table(invocation: &Invocation, batch: &ImportBatchView) -> String {
    let mut table = Table::new(&["VM", "FROM", "STATE", "TESTED", ">DOWNTIME", "DETAIL"]);
    for vm in &batch.vms {
        let state =
            vm.percent.map_or(vm.state.to_string(), |percent| format!("{} {percent}%", vm.state));
        table.row(vec![
            Cell::new(&vm.name),
            Cell::new(&vm.from),
            match vm.state {
                ImportState::Done | ImportState::Ready => Cell::toned(state, Tone::Good),
                ImportState::Failed => Cell::toned(state, Tone::Bad),
                _ => Cell::new(state),
            },
            Cell::new(if vm.is_tested { "yes" } else { "no" }),
            Cell::or_dash(vm.downtime_ms),
            Cell::or_dash(vm.error.as_ref().or(vm.detail.as_ref()).or(vm.warning.as_ref())),
        ]);
    }
    invocation.output.table_or(&table, "")
}

fn notes(batch: &ImportBatchView) -> String {
    let all = batch.vms.iter().flat_map(|vm| vm.notes.iter().map(move |note| (&vm.name, note)));
    all.map(|(name, note)| format!("{name}: {}\n", sanitize::one_line(&note.to_string()))).collect()
}
