//! `novacron repository`: manages backup repositories and starts their maintenance.

mod control_plane;
mod settings;
mod view;

use novacron_api::repository::{
    MaintenanceAccepted, PrunePreview, RepositoryKeyView, RepositoryView, RotateBackupKeys,
};
use novacron_client::ApiRequest;
use novacron_protocol::Name;
use novacron_protocol::backup::repository::MaintenanceTask;

use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::resolve::{self, ResourceView};
use crate::wait::{self, Detach};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum RepositoryCommand {
    /// Create a repository in a directory or S3 bucket, or add an existing one
    #[command(after_help = "Examples:
  novacron repository create nas /mnt/nas/novacron --default --keep-daily 7 --keep-weekly 4
  novacron repository create offsite https://s3.example.com/backups --lock-days 30
  novacron repository create old /mnt/old --key-file old.key")]
    Create(Box<settings::CreateArgs>),
    /// Change a repository's settings
    Edit(Box<settings::EditArgs>),
    /// List repositories
    List,
    /// Show a repository's settings and the results of its maintenance
    Show(RepositoryArg),
    /// Print a repository's encryption key, which restores need if the cluster is lost
    Key(RepositoryArg),
    /// Give hosts new keys for their next backups, which then send all data again
    RotateKeys {
        /// Rotate only the keys of this site
        #[arg(long)]
        site: Option<Name>,
    },
    /// Remove a repository and its backups from the cluster, without deleting any data
    Delete(RepositoryArg),
    /// Test that a repository is writable, and that all machines see the same directory
    Check(TaskArgs),
    /// Rebuild the list of backups from a repository's contents
    Scan(TaskArgs),
    /// Delete the backups that retention does not keep, and free unused data
    Prune {
        #[command(flatten)]
        args: TaskArgs,
        /// Skip the trash, and free unused data now instead of after 24 hours;
        /// running backups may have to start again
        #[arg(long)]
        immediate: bool,
        /// List the backups of VMs that would be deleted, and change nothing
        #[arg(long, conflicts_with_all = ["immediate", "detach"])]
        dry_run: bool,
    },
    /// Read and authenticate the data of all backups
    Verify(TaskArgs),
    /// Copy backups to another repository
    Sync {
        #[command(flatten)]
        args: TaskArgs,
        /// Copy to this repository
        #[arg(long, value_name = "REPOSITORY")]
        to: Name,
    },
    /// Back up the control plane to a repository
    BackUpControlPlane {
        #[command(flatten)]
        args: TaskArgs,
        /// Include the contents of images
        #[arg(long)]
        images: bool,
    },
    /// Copy a control-plane backup from a repository to a file; needs no cluster
    FetchControlPlane(control_plane::FetchArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepositoryArg {
    /// Name or ID of the repository
    repository: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct TaskArgs {
    /// Name or ID of the repository
    repository: String,
    #[command(flatten)]
    detach: Detach,
}

impl ResourceView for RepositoryView {
    const KIND: &'static str = "repository";
    const PLURAL: &'static str = "repositories";
}

pub(crate) fn run(invocation: &Invocation, command: RepositoryCommand) -> CliResult {
    use {MaintenanceTask as Task, RepositoryCommand as C};
    match command {
        C::Create(args) => settings::create(invocation, *args),
        C::Edit(args) => settings::edit(invocation, *args),
        C::List => resource::list(invocation, "", view::list),
        C::Show(RepositoryArg { repository }) => {
            let found = resolve::find(invocation.client()?, &repository)?;
            invocation.output.print(&found.value, view::show(invocation, &found.view))
        }
        C::Key(RepositoryArg { repository }) => {
            let path = format!("{}/key", path_of(invocation, &repository)?);
            let response = invocation.client()?.execute(&ApiRequest::post_empty(&path))?;
            let exported = response.json::<RepositoryKeyView>()?;
            invocation.output.print(&exported.value, exported.view.key + "\n")
        }
        C::RotateKeys { site } => {
            let subject =
                site.as_ref().map_or("all sites".to_owned(), |site| format!("site {site}"));
            let request = RotateBackupKeys { site };
            invocation
                .client()?
                .execute(&ApiRequest::post_json("/backup-keys/rotate", &request))?;
            invocation.output.print(
                &serde_json::json!(request),
                format!("the backup keys of {subject} are rotated\n"),
            )
        }
        C::Delete(it) => resource::delete::<RepositoryView>(invocation, &it.repository),
        C::Check(args) => maintain(invocation, &args, &Task::Check),
        C::Scan(args) => maintain(invocation, &args, &Task::Scan),
        C::Prune { args, dry_run: true, .. } => preview_prune(invocation, &args.repository),
        C::Prune { args, immediate, .. } => maintain(invocation, &args, &Task::Prune { immediate }),
        C::Verify(args) => maintain(invocation, &args, &Task::Verify),
        C::Sync { args, to } => maintain(invocation, &args, &Task::Sync { to }),
        C::BackUpControlPlane { args, images } => {
            maintain(invocation, &args, &Task::BackUpControlPlane { images })
        }
        C::FetchControlPlane(args) => control_plane::fetch(invocation, &args),
    }
}

fn path_of(invocation: &Invocation, reference: &str) -> CliResult<String> {
    let found = resolve::find::<RepositoryView>(invocation.client()?, reference)?;
    Ok(format!("/repositories/{}", found.view.meta.id))
}

fn maintain(invocation: &Invocation, args: &TaskArgs, task: &MaintenanceTask) -> CliResult {
    let (client, path) = (invocation.client()?, path_of(invocation, &args.repository)?);
    let accepted = client.post::<MaintenanceAccepted>(&format!("{path}/maintenance"), task)?;
    let operation = wait::operation_of(&accepted.value, accepted.view.operation);
    wait::wait_or_detach(invocation, operation, args.detach, |ended| {
        let results = client.get::<RepositoryView>(&path)?.view.maintenance;
        let result = results.into_iter().find(|it| it.task == task.to_string());
        // A summary that is a warning has been printed already.
        Ok(result
            .filter(|_| ended.reason.is_none())
            .map(|it| it.message + "\n")
            .unwrap_or_default())
    })
}

fn preview_prune(invocation: &Invocation, repository: &str) -> CliResult {
    let client = invocation.client()?;
    let id = resolve::find::<RepositoryView>(client, repository)?.view.meta.id;
    let preview = client.get::<PrunePreview>(&format!("/repositories/{id}/prune-preview"))?;
    let PrunePreview { expired, kept, backups } = &preview.view;
    let table =
        if backups.is_empty() { String::new() } else { super::catalog::list(invocation, backups) };
    let text = format!("{table}a prune would delete {expired} backup(s) of VMs and keep {kept}\n");
    invocation.output.print(&preview.value, text)
}
