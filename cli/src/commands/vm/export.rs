//! `novacron vm export`: saves a VM as an OVA, or one of its disks as qcow2.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use novacron_import::{Workspace, export};
use novacron_protocol::storage::export::ExportFile;
use novacron_protocol::{ByteCount, Name};
use serde_json::json;

use crate::commands::image::ExportSource;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output;
use crate::output::progress::Progress;

#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Name or ID of the VM
    vm: String,
    /// File to write: NAME.ova for the hardware and all disks, or NAME.qcow2 for one disk
    file: PathBuf,
    /// Write this data disk to the qcow2 file [default: the boot disk]
    #[arg(long, value_name = "NAME")]
    disk: Option<Name>,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
}

pub(super) fn run(invocation: &Invocation, args: &ExportArgs) -> CliResult {
    let size = write(invocation, args).map_err(|error| error.context("cannot export"))?;
    let file = args.file.display().to_string();
    let text = format!("exported {} to {file}, {size} ({})\n", args.vm, invocation.took());
    invocation.output.print(&json!({ "file": file, "size": size }), text)
}

fn write(invocation: &Invocation, args: &ExportArgs) -> CliResult<ByteCount> {
    let is_ova = match args.file.extension().unwrap_or_default().to_ascii_lowercase().to_str() {
        Some("qcow2") => false,
        Some("ova") if args.disk.is_none() => true,
        Some("ova") => {
            return Err(CliError::new("--disk needs a .qcow2 file; an OVA holds all disks"));
        }
        _ => return Err(CliError::new("the file name must end in .ova or .qcow2")),
    };
    args.check_replaceable()?;
    let unwritable = |error| CliError::new(format!("{}: {error}", args.file.display()));
    // Work beside the file, so that the result can be renamed into place.
    let dir = args.file.with_file_name(".").canonicalize().map_err(unwritable)?;
    let client = invocation.client()?;
    let mut source = ExportSource::find(client, &args.vm)?;
    note_omissions(&source);
    if !is_ova {
        source.files = vec![args.select_disk(&source)?];
    }

    let progress = Progress::start();
    let report = |step: String, detail: String| progress.set(step, detail);
    let workspace = Workspace::new(dir, &report);
    let temp_dir = workspace.temp_dir().to_owned();
    // Find an unwritable directory before the host copies the disks.
    fs::create_dir(&temp_dir).map_err(unwritable)?;
    let cleanup = Box::new(|| drop(fs::remove_dir_all(temp_dir)));
    let _hint = InterruptHint::with_cleanup("the export was cancelled", cleanup);
    let mut disks = source.download(client, &workspace, &progress)?;
    disks.truncate(source.files.iter().filter(|file| file.is_disk()).count());
    let vm = &source.vm;
    let finished = match is_ova {
        true => export::pack_ova(&workspace, vm.meta.id, &vm.meta.name, &vm.spec, &disks)
            .map_err(|error| CliError::new(error.to_string()))?,
        false => disks.remove(0).0,
    };
    args.check_replaceable()?;
    commit(&finished, &args.file).map_err(unwritable)
}

impl ExportArgs {
    fn check_replaceable(&self) -> CliResult {
        if !self.force && self.file.symlink_metadata().is_ok() {
            return Err(CliError::new(format!("{} already exists", self.file.display()))
                .hint("pass --force to replace it"));
        }
        Ok(())
    }

    fn select_disk(&self, source: &ExportSource) -> CliResult<ExportFile> {
        let Some(name) = &self.disk else {
            if source.files.get(1).is_some_and(ExportFile::is_disk) {
                output::note("only the boot disk is exported; use --disk or an OVA for the others");
            }
            return Ok(source.files[0].clone());
        };
        Some(ExportFile::DataDisk(name.clone()))
            .filter(|file| source.files.contains(file))
            .ok_or_else(|| CliError::new(format!("VM {} has no data disk {name}", self.vm)))
    }
}

fn note_omissions(source: &ExportSource) {
    if source.files.contains(&ExportFile::Kernel) {
        output::note("the VM boots a kernel from its image, which is not exported");
    }
    if source.vm.spec.platform().tpm {
        output::note("TPM state is not exported; an encrypted guest will need its recovery key");
    }
}

/// Moves the finished file into place durably, because the user may delete the VM next.
fn commit(finished: &Path, target: &Path) -> io::Result<ByteCount> {
    let file = File::open(finished)?;
    // exFAT and some network shares have no permissions.
    let _ = file.set_permissions(Permissions::from_mode(0o600));
    file.sync_all()?;
    novacron_atomic_file::rename_durably(finished, target)?;
    Ok(ByteCount(file.metadata()?.len()))
}
