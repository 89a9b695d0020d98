//! `novacron backup files` and `extract`: single files of a backup.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use novacron_api::backup::BackupView;
use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_client::{ApiRequest, encode};
use novacron_protocol::backup::files::{FILE_QUERY_TIMEOUT, FileKind, FileListing};
use novacron_protocol::{ByteCount, Timestamp, UtcTime};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum FilesCommand {
    /// List the disks, volumes or files in a backup
    Files {
        /// Name or ID of the backup
        backup: String,
        /// Directory to list, as /DISK/VOLUME/PATH
        #[arg(default_value = "/")]
        path: String,
    },
    /// Download a file from a backup, or a directory as a tar archive
    ///
    /// NOT-RESTORED.txt in an archive lists the entries that could not be read.
    Extract {
        /// Name or ID of the backup
        backup: String,
        /// File or directory to download, as /DISK/VOLUME/PATH
        path: String,
        /// New file to write; `-` writes to standard output
        file: PathBuf,
    },
}

pub(super) fn run(invocation: &Invocation, command: FilesCommand) -> CliResult {
    let (FilesCommand::Files { backup, path } | FilesCommand::Extract { backup, path, .. }) =
        &command;
    let id = resolve::find::<BackupView>(invocation.client()?, backup)?.view.meta.id;
    let target = |route: &str| format!("/backups/{id}/{route}?path={}", encode(path));
    match &command {
        FilesCommand::Files { .. } => list(invocation, &target("files")),
        FilesCommand::Extract { file, .. } => extract(invocation, &target("files/content"), file),
    }
}

fn open(invocation: &Invocation, target: &str) -> CliResult<impl Read + use<>> {
    let request = ApiRequest::get(target).accept("*/*").extend_timeout(FILE_QUERY_TIMEOUT);
    Ok(invocation.client()?.open(&request)?.reader)
}

fn list(invocation: &Invocation, target: &str) -> CliResult {
    let mut entries = Vec::new();
    loop {
        let offset = entries.len();
        let body = io::BufReader::new(open(invocation, &format!("{target}&offset={offset}"))?);
        let page: FileListing = serde_json::from_reader(body)
            .map_err(|error| CliError::new(format!("cannot read the listing: {error}")))?;
        entries.extend(page.items);
        if entries.len() == offset || entries.len() >= page.total {
            break;
        }
    }
    let mut table = Table::new(&["NAME", "TYPE", "SIZE", "MODIFIED", "DETAIL"]);
    for entry in &entries {
        let has_size = matches!(entry.kind, FileKind::Disk | FileKind::Volume | FileKind::File);
        table.row(vec![
            Cell::new(&entry.name),
            Cell::new(entry.kind),
            Cell::or_dash(has_size.then_some(ByteCount(entry.size_bytes))),
            Cell::or_dash(entry.modified_s.map(|s| UtcTime(Timestamp(s.saturating_mul(1000))))),
            Cell::dim(&entry.detail),
        ]);
    }
    let output = &invocation.output;
    output.print(&json!(entries), output.table_or(&table, "the directory is empty"))
}

fn extract(invocation: &Invocation, target: &str, path: &Path) -> CliResult {
    let incomplete = |error: io::Error| {
        CliError::new(format!("the download is incomplete: {error}"))
            .hint("if the host ended it, the agent's log has the cause")
    };
    if path.as_os_str() == "-" {
        let copied = io::copy(&mut open(invocation, target)?, &mut io::stdout());
        return copied.map(drop).map_err(incomplete);
    }
    require_new(path)?;
    let name = path.display().to_string();
    let unwritable = |error| CliError::new(format!("cannot write {name}: {error}"));
    let mut content = open(invocation, target)?;
    let (pending, mut file) = AtomicFile::create(path).map_err(unwritable)?;
    let size = ByteCount(io::copy(&mut content, &mut file).map_err(incomplete)?);
    pending.commit(&file, Fsync::Yes).map_err(unwritable)?;
    let text = format!("wrote {name}, {size} ({})\n", invocation.took());
    invocation.output.print(&json!({ "file": name, "size": size }), text)
}

pub(super) fn require_new(path: &Path) -> CliResult {
    match path.symlink_metadata() {
        Ok(_) => Err(CliError::new(format!("{} already exists", path.display()))),
        Err(_) => Ok(()),
    }
}
