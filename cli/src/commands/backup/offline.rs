//! `novacron backup offline`: reads a repository with only its key, without a cluster.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use novacron_atomic_file::{Fsync, rename_durably, replace};
use novacron_protocol::backup::catalog::BackupMetadata;
use novacron_protocol::{ByteCount, Name, Timestamp, UtcTime};
use novacron_repository::{Manifest, Repository, RepositoryError, VerifyReport};
use serde_json::json;

use super::files::require_new;
use super::location::LocationArgs;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Table};

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum OfflineCommand {
    /// List the backups in a repository, oldest first
    List(RepositoryArgs),
    /// Read and authenticate all data of backups
    Verify {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// IDs from `backup offline list` [default: all backups]
        backups: Vec<String>,
    },
    /// Write a backup's disks as qcow2 files; needs qemu-img
    Export {
        #[command(flatten)]
        repository: RepositoryArgs,
        /// ID from `backup offline list`
        backup: String,
        /// NAME.qcow2 for one disk, or a new directory for all disks, the spec and firmware state
        target: PathBuf,
        /// Export only this disk
        #[arg(long, value_name = "NAME")]
        disk: Option<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct RepositoryArgs {
    #[command(flatten)]
    location: LocationArgs,
    /// Read the recovery key, or the repository's own key, from this file
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
}

impl RepositoryArgs {
    /// Opens each scope that has backups, and lists their ids.
    fn open(&self) -> CliResult<Vec<OpenScope>> {
        let (key, store) = (self.location.key(&self.key_file)?, self.location.store()?);
        let open =
            |(scope, ids)| Ok((Repository::open_scope(Arc::clone(&store), &key, scope)?, ids));
        let listed =
            Repository::open(Arc::clone(&store), &key).and_then(|_| Repository::list_all(&*store));
        let opened = listed.and_then(|all| all.into_iter().map(open).collect());
        opened.map_err(|error| failure(error).context("cannot open the repository"))
    }
}

/// A scope of a repository, and the ids of its backups.
type OpenScope = (Repository, BTreeSet<String>);

fn find<'a>(scopes: &'a [OpenScope], id: &str) -> CliResult<&'a Repository> {
    let found = scopes.iter().find(|(_, ids)| ids.contains(id));
    found.map(|it| &it.0).ok_or_else(|| failure(RepositoryError::BackupNotFound(id.to_owned())))
}

pub(super) fn run(invocation: &Invocation, command: OfflineCommand) -> CliResult {
    match command {
        OfflineCommand::List(repository) => list(invocation, &repository.open()?),
        OfflineCommand::Verify { repository, backups } => {
            verify(invocation, &repository.open()?, backups)
        }
        OfflineCommand::Export { repository, backup, target, disk } => {
            find(&repository.open()?, &backup)
                .and_then(|it| export(it, &backup, disk.as_deref(), &target))
                .map_err(|error| error.context("cannot export"))?;
            let target = target.display().to_string();
            let text = format!("exported {backup} to {target} ({})\n", invocation.took());
            invocation.output.print(&json!({ "file": target }), text)
        }
    }
}

fn list(invocation: &Invocation, scopes: &[OpenScope]) -> CliResult {
    let mut backups = Vec::new();
    for (repository, id) in
        scopes.iter().flat_map(|(it, ids)| ids.iter().map(move |id| (it, id.clone())))
    {
        match repository.manifest(&id) {
            Ok(manifest) => {
                let origin =
                    BackupMetadata::from_bytes(&manifest.metadata).ok().map(|it| it.origin);
                let disks: Vec<_> = manifest.disks.iter().map(|disk| disk.name.clone()).collect();
                let size = ByteCount(manifest.disks.iter().map(|disk| disk.size_bytes).sum());
                backups.push((manifest.created_ms, id, origin, disks, size));
            }
            Err(error) if error.is_transient() => return Err(failure(error)),
            // One damaged backup must not hide the others.
            Err(error) => output::warn([format!("cannot read backup {id}: {error}")]),
        }
    }
    backups.sort_by_key(|backup| backup.0);
    let mut table = Table::new(&["ID", "PROJECT", "VM", "TAKEN", "DISKS", "SIZE"]);
    let mut values = Vec::new();
    for (created_ms, id, origin, disks, size) in backups {
        let (project, vm) = origin.map(|it| (it.project, it.vm_name)).unzip();
        let at = UtcTime(Timestamp(created_ms));
        values.push(json!({
            "id": id, "project": project, "vm_name": vm, "taken_at": at, "disks": disks, "size": size
        }));
        table.row(vec![
            Cell::new(id),
            Cell::or_dash(project),
            Cell::or_dash(vm),
            Cell::new(at),
            Cell::new(disks.join(",")),
            Cell::new(size),
        ]);
    }
    let output = &invocation.output;
    output.print(&json!(values), output.table_or(&table, "the repository has no backups"))
}

fn verify(invocation: &Invocation, scopes: &[OpenScope], chosen: Vec<String>) -> CliResult {
    let mut report = VerifyReport::default();
    for id in chosen.iter().filter(|id| find(scopes, id).is_err()) {
        report.damaged.push((id.clone(), RepositoryError::BackupNotFound(id.clone())));
    }
    with_progress("verifying", |progress| {
        for (repository, ids) in scopes {
            let ids = ids.iter().filter(|id| chosen.is_empty() || chosen.contains(id));
            let VerifyReport { intact, damaged, .. } =
                repository.verify(&Vec::from_iter(ids.cloned()), progress).map_err(failure)?;
            report.intact.extend(intact);
            report.damaged.extend(damaged);
        }
        CliResult::Ok(())
    })?;
    let (intact, all) = (report.intact.len(), report.intact.len() + report.damaged.len());
    let mut text = format!("{intact} of {all} backups are intact\n");
    let mut damaged = Vec::new();
    for (id, error) in &report.damaged {
        text += &format!("{id}: {error}\n");
        damaged.push(json!({ "id": id, "error": error.to_string() }));
    }
    invocation.output.print(&json!({ "intact": report.intact, "damaged": damaged }), text)?;
    if damaged.is_empty() { Ok(()) } else { Err(CliError::silent()) }
}

fn export(repository: &Repository, id: &str, only: Option<&str>, target: &Path) -> CliResult {
    require_new(target)?;
    let manifest = repository.manifest(id).map_err(failure)?;
    let all: Vec<&str> = manifest.disks.iter().map(|disk| disk.name.as_str()).collect();
    let disks = only.map_or_else(|| all.clone(), |disk| vec![disk]);
    let is_file = target.extension().is_some_and(|extension| extension == "qcow2");
    if disks.iter().any(|disk| !all.contains(disk)) || (is_file && disks.len() != 1) {
        return Err(CliError::new(format!("the backup's disks are [{}]", all.join(", ")))
            .hint("select one with --disk, or export all to a directory"));
    }
    qemu_img(Command::new("qemu-img").arg("--version"))?;

    // Work beside the target, so that only a complete result gets its name.
    let dir = target.with_extension(format!("{}.partial", std::process::id()));
    let unwritable = |error| CliError::new(format!("{}: {error}", target.display()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(unwritable)?;
    let partial = dir.clone();
    let cleanup = Box::new(|| drop(fs::remove_dir_all(partial)));
    let _hint = InterruptHint::with_cleanup("the export was cancelled", cleanup);
    let write = || {
        let files = disks.iter().map(|disk| write_disk(repository, &manifest, disk, &dir));
        let files = files.collect::<CliResult<Vec<_>>>()?;
        if !is_file {
            write_description(repository, &manifest, &dir)?;
        }
        require_new(target)?;
        rename_durably(if is_file { &files[0] } else { &dir }, target).map_err(unwritable)
    };
    let result = write();
    let _ = fs::remove_dir_all(&dir);
    result
}

/// Writes `DISK.qcow2` into `dir`, by way of a sparse raw file.
fn write_disk(
    repository: &Repository,
    manifest: &Manifest,
    disk: &str,
    dir: &Path,
) -> CliResult<PathBuf> {
    let [raw, qcow2] = ["raw", "qcow2"].map(|format| format!("./{disk}.{format}"));
    check_name(disk)?;
    let file = File::create_new(dir.join(&raw)).map_err(failure)?;
    let step = format!("reading disk {disk}");
    with_progress(&step, |it| repository.restore_to_file(manifest, disk, &file, it))
        .map_err(failure)?;
    let progress = Progress::start();
    progress.set(format!("converting disk {disk}"), "");
    let convert = ["convert", "-f", "raw", "-O", "qcow2", "-t", "writeback", &raw, &qcow2];
    qemu_img(Command::new("qemu-img").args(convert).current_dir(dir))?;
    fs::remove_file(dir.join(raw)).map_err(failure)?;
    let path = dir.join(qcow2);
    // exFAT and some network shares have no permissions.
    let _ = fs::set_permissions(&path, fs::Permissions::from_mode(0o600));
    File::open(&path).and_then(|file| file.sync_all()).map_err(failure)?;
    Ok(path)
}

/// Writes the attachments, such as the NVRAM, and the VM's spec.
fn write_description(repository: &Repository, manifest: &Manifest, dir: &Path) -> CliResult {
    for attachment in &manifest.attachments {
        check_name(&attachment.name)?;
        let content = repository.attachment(manifest, &attachment.name).map_err(failure)?;
        replace(&dir.join(&attachment.name), &content, Fsync::Yes).map_err(failure)?;
    }
    match BackupMetadata::from_bytes(&manifest.metadata) {
        Ok(metadata) => {
            let spec = toml::to_string(&metadata.spec).map_err(failure)?;
            replace(&dir.join("spec.toml"), spec.as_bytes(), Fsync::Yes).map_err(failure)?;
        }
        Err(error) => output::warn([format!("the spec is not exported: {error}")]),
    }
    Ok(())
}

/// Keeps a manifest from naming a file outside the target.
fn check_name(name: &str) -> CliResult {
    name.parse::<Name>().map(drop).map_err(failure)
}

fn qemu_img(command: &mut Command) -> CliResult {
    let output = command.output().map_err(|error| {
        CliError::new(format!("cannot run qemu-img: {error}")).hint("install qemu-utils")
    })?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(CliError::new(format!("{} ({})", stderr.trim(), output.status))),
    }
}

/// Runs `work` and displays its progress.
fn with_progress<T>(step: &str, work: impl FnOnce(&novacron_repository::Progress) -> T) -> T {
    let counters = &novacron_repository::Progress::default();
    thread::scope(|scope| {
        let (_running_tx, running_rx) = mpsc::channel::<()>();
        scope.spawn(move || {
            let progress = Progress::start();
            while running_rx.recv_timeout(PROGRESS_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let [done, total] = [counters.done_bytes(), counters.total_bytes()].map(ByteCount);
                progress.set(step, format!("{done} of {total}"));
            }
        });
        work(counters)
    })
}

fn failure(error: impl ToString) -> CliError {
    CliError::new(error.to_string())
}
