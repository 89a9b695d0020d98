//! Creates, lists, protects and deletes VM backups.

use novacron_api::backup::{BackupView, CoverageView, CreateBackup};
use novacron_api::operation::OperationView;
use novacron_api::vm::VmView;
use novacron_client::{ApiRequest, JsonResponse, RawResponse};
use novacron_protocol::backup::catalog::{BackupState, CoverageStatus};
use novacron_protocol::{Name, UtcTime};

use crate::clock;
use crate::commands::resource::{self, ProjectScope};
use crate::commands::storage::trash;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{self, age};
use crate::resolve::{self, ResourceView};
use crate::wait::{self, Detach};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CatalogCommand {
    /// Back up a running or stopped VM, or a detached volume
    #[command(after_help = "Examples:
  novacron backup create db1
  novacron backup create db1 --repository offsite --protect
  novacron backup create --volume archive")]
    Create {
        /// Name or ID of the VM
        #[arg(required_unless_present = "volume")]
        vm: Option<String>,
        /// Back up this volume instead of a VM
        #[arg(long, conflicts_with = "vm")]
        volume: Option<String>,
        /// Store the backup in this repository instead of the default one
        #[arg(long)]
        repository: Option<Name>,
        /// Read the whole disks instead of only the changed blocks
        #[arg(long)]
        full: bool,
        /// Exempt the backup from retention and deletion
        #[arg(long)]
        protect: bool,
        #[command(flatten)]
        detach: Detach,
    },
    /// List backups, newest first
    List {
        /// List only the backups of this VM or volume, which may be deleted
        #[arg(long)]
        vm: Option<String>,
        /// List only the backups in this repository
        #[arg(long)]
        repository: Option<String>,
        #[command(flatten)]
        scope: ProjectScope,
    },
    /// Show a backup
    Show(BackupReference),
    /// Stop a running backup
    Cancel(BackupReference),
    /// Exempt a backup from retention and deletion
    Protect(BackupReference),
    /// Allow the deletion of a protected backup
    Unprotect(BackupReference),
    /// Delete a backup, and move it to the trash; after that, a prune frees the space
    Delete {
        #[command(flatten)]
        purge: trash::Purge,
        #[command(flatten)]
        backup: BackupReference,
        #[command(flatten)]
        detach: Detach,
    },
    /// Show how well backups protect each VM
    Coverage {
        /// List only the VMs that need attention
        #[arg(long)]
        unprotected: bool,
        #[command(flatten)]
        scope: ProjectScope,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct BackupReference {
    /// Name or ID of the backup
    backup: String,
}

impl ResourceView for CoverageView {
    const KIND: &'static str = "vm";
    const PLURAL: &'static str = "backup-coverage";
}

pub(super) fn run(invocation: &Invocation, command: CatalogCommand) -> CliResult {
    let (client, output) = (invocation.client()?, &invocation.output);
    let find = |it: BackupReference| resolve::find::<BackupView>(client, &it.backup);
    let post = |backup: BackupReference, action: &str| {
        let meta = find(backup)?.view.meta;
        let backup = client.post_empty::<BackupView>(&format!("/backups/{}/{action}", meta.id))?;
        output.print(&backup.value, format!("backup {} is {action}ed\n", meta.name))
    };
    match command {
        CatalogCommand::Create { vm, volume, repository, full, protect, detach } => {
            let target = match vm {
                Some(vm) => {
                    format!("/vms/{}/backups", resolve::find::<VmView>(client, &vm)?.view.meta.id)
                }
                None => format!(
                    "/volumes/{}/backups",
                    novacron_client::encode(&volume.unwrap_or_default())
                ),
            };
            create(
                invocation,
                &target,
                &CreateBackup { repository, full, protected: protect },
                detach,
            )
        }
        CatalogCommand::List { vm, repository, scope } => {
            let vm = vm.as_deref().map(|vm| ("vm", vm));
            let repository = repository.as_deref().map(|name| ("repository", name));
            let query = resource::query(vm.into_iter().chain(repository));
            resource::list_in(invocation, scope, &query, list)
        }
        CatalogCommand::Show(backup) => {
            let backup = find(backup)?;
            output.print(&backup.value, output.fields(&fields(&backup.view)))
        }
        CatalogCommand::Cancel(backup) => {
            let BackupView { meta, operation, .. } = find(backup)?.view;
            let idle = || format!("cannot cancel backup {}: it is not running", meta.name);
            let id = operation.ok_or_else(|| CliError::new(idle()))?;
            let ended = client.post_empty::<OperationView>(&format!("/operations/{id}/cancel"))?;
            output.print(&ended.value, format!("backup {} is cancelled\n", meta.name))
        }
        CatalogCommand::Protect(backup) => post(backup, "protect"),
        CatalogCommand::Unprotect(backup) => post(backup, "unprotect"),
        CatalogCommand::Delete { backup, purge, detach } => {
            let meta = find(backup)?.view.meta;
            let operation =
                operation_of(&client.delete(&format!("/backups/{}{}", meta.id, purge.query()))?)?;
            trash::mention(client, meta.id);
            let done = |_: &OperationView| Ok(format!("backup {} is deleted\n", meta.name));
            wait::wait_or_detach(invocation, operation, detach, done)
        }
        CatalogCommand::Coverage { unprotected, scope } => {
            let query = resource::query(unprotected.then_some(("unprotected", "true")));
            resource::list_in(invocation, scope, &query, coverage)
        }
    }
}

fn operation_of(response: &RawResponse) -> CliResult<JsonResponse<OperationView>> {
    wait::started_by(response)?.ok_or_else(|| CliError::new("the server started no operation"))
}

fn create(invocation: &Invocation, target: &str, body: &CreateBackup, detach: Detach) -> CliResult {
    let client = invocation.client()?;
    let operation = operation_of(&client.execute(&ApiRequest::post_json(target, body))?)?;
    if detach.is_set() {
        return invocation.output.print(&operation.value, format!("{}\n", operation.view.meta.id));
    }
    let ended = wait::until_end(client, operation)?.view;
    wait::ensure_done(&ended)?;
    let backup = client.get::<BackupView>(&format!("/backups/{}", ended.subject.id))?;
    invocation.output.show(&backup.value, || {
        let cost = backup.view.statistics.clone().unwrap_or_default();
        if let Some(reason) = &cost.full_read {
            output::note(&format!("all data was read: {reason}"));
        }
        let (name, took) = (&backup.view.meta.name, invocation.took());
        Ok(format!(
            "backup {name} is complete after {took}: read {}, stored {}\n",
            cost.read, cost.stored
        ))
    })
}

fn state(backup: &BackupView) -> Cell {
    let tone = match backup.state {
        BackupState::Complete => Tone::Good,
        BackupState::Running | BackupState::Deleting => Tone::Warn,
        BackupState::Failed | BackupState::Damaged => Tone::Bad,
    };
    let suffix = if backup.protected { ", protected" } else { "" };
    match backup.distrust {
        Some(_) => Cell::toned(format!("{}{suffix}, untrusted", backup.state), Tone::Bad),
        None => Cell::toned(format!("{}{suffix}", backup.state), tone),
    }
}

fn age_of(at: UtcTime) -> String {
    age::since(at, clock::wall())
}

pub(super) fn list(invocation: &Invocation, backups: &[BackupView]) -> String {
    let mut table = Table::new(&["NAME", "VM", "STATE", "REPOSITORY", ">SIZE", ">STORED", ">AGE"]);
    for backup in backups {
        table.row(vec![
            Cell::new(&backup.meta.name),
            Cell::new(&backup.vm_name),
            state(backup),
            Cell::or_dash(backup.repository.as_ref()),
            Cell::or_dash(backup.consistency.map(|_| backup.size)),
            Cell::or_dash(backup.statistics.as_ref().map(|it| it.stored)),
            Cell::new(age_of(backup.taken_at)),
        ]);
    }
    invocation.output.table_or(&table, "no backups")
}

fn fields(backup: &BackupView) -> Fields {
    let mut fields = Fields::default();
    let deleted = if backup.vm_exists { "" } else { " (deleted)" };
    let disks: Vec<_> = backup.disks.iter().map(|it| format!("{} {}", it.name, it.size)).collect();
    fields
        .push("name", Cell::new(&backup.meta.name))
        .push("id", Cell::dim(backup.meta.id))
        .push("state", state(backup))
        .push(
            if backup.is_volume { "volume" } else { "vm" },
            Cell::new(format!("{}{deleted}", backup.vm_name)),
        )
        .push("taken", Cell::new(backup.taken_at))
        .push("repository", Cell::or_dash(backup.repository.as_ref()))
        .push("manifest", Cell::dim(backup.manifest))
        .push("schedule", Cell::or_dash(backup.schedule.as_ref()))
        .push("consistency", Cell::or_dash(backup.consistency))
        .push("disks", Cell::or_dash(Some(disks.join(", "))))
        .push("verified", Cell::or_dash(backup.verified_at));
    if let Some(why) = &backup.distrust {
        fields.push("untrusted", Cell::new(why));
    }
    if let Some(test) = &backup.boot_test {
        let result =
            test.error.as_ref().map_or("passed".to_owned(), |why| format!("failed: {why}"));
        fields.push("boot test", Cell::new(format!("{} {result}", test.at)));
    }
    if let Some(cost) = &backup.statistics {
        let extent = cost.full_read.as_deref().unwrap_or("changed blocks only");
        fields
            .push("read", Cell::new(format!("{} ({extent})", cost.read)))
            .push("stored", Cell::new(cost.stored))
            .push("duration", Cell::new(format!("{:.1} s", cost.duration_ms.0 as f64 / 1e3)));
    }
    if let Some(operation) = backup.operation {
        fields.push("operation", Cell::new(operation));
    }
    if let Some(error) = &backup.error {
        fields.push("error", Cell::toned(error, Tone::Bad));
    }
    fields
}

fn coverage(invocation: &Invocation, vms: &[CoverageView]) -> String {
    let mut table = Table::new(&["VM", "STATUS", ">LATEST", ">RPO", "SCHEDULED", "ERROR"]);
    for vm in vms {
        let tone = match vm.status {
            CoverageStatus::Protected => Tone::Good,
            CoverageStatus::NoBackup | CoverageStatus::Unscheduled => Tone::Warn,
            CoverageStatus::Overdue | CoverageStatus::Failing => Tone::Bad,
        };
        table.row(vec![
            Cell::new(&vm.name),
            Cell::toned(vm.status, tone),
            Cell::or_dash(vm.latest_at.map(age_of)),
            Cell::or_dash(vm.rpo),
            Cell::or_dash(vm.scheduled.then_some("yes")),
            Cell::or_dash(vm.error.as_ref()),
        ]);
    }
    invocation.output.table_or(&table, "no matching VMs")
}
