//! `novacron cluster backup` and `novacron cluster verify`.
//!
//! The member streams a plain archive over TLS. The CLI verifies and encrypts it, so the passphrase
//! never leaves this machine. The output file is created atomically.

use std::fs::File;
use std::io::{self, BufReader, IsTerminal as _, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_archive::key::KeyPurpose;
use novacron_archive::{
    ArchiveEntry, BackupError, BackupKey, BackupManifest, BackupWriter, ImageInclusion, check,
};
use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_client::ApiRequest;
use novacron_protocol::ByteCount;
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Fields};
use crate::output::{self, age};

/// Arguments shared by `backup` and `verify`.
#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    /// Path of the backup file; `-` writes to standard output or reads from standard input
    pub(super) file: PathBuf,
    /// Read the encryption key from a file (age identity, age public keys or random text) instead
    /// of prompting for a passphrase or using NOVACRON_BACKUP_PASSPHRASE
    #[arg(long, value_name = "FILE")]
    pub(super) key_file: Option<PathBuf>,
}

/// Extra time allowed for a backup request, during which the member gathers the image data.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(60);
const BUFFER_BYTES: usize = 256 << 10;

impl BackupArgs {
    fn is_stdio(&self) -> bool {
        self.file.as_os_str() == "-"
    }

    /// Fails if the file exists, to avoid overwriting an older backup.
    pub(super) fn refuse_existing(&self) -> CliResult {
        if self.is_stdio() || !self.file.exists() {
            return Ok(());
        }
        let text = format!("{} already exists", self.file.display());
        Err(CliError::new(text).hint("choose another file, or overwrite it with --force"))
    }

    fn key(&self, purpose: KeyPurpose) -> CliResult<BackupKey> {
        let key = BackupKey::obtain(self.key_file.as_deref(), purpose);
        key.map_err(|error| CliError::new(error.to_string()))
    }
}

pub(super) fn take(
    invocation: &Invocation,
    args: &BackupArgs,
    images: ImageInclusion,
) -> CliResult {
    if args.is_stdio() && io::stdout().is_terminal() {
        return Err(
            CliError::new("cannot write a backup to a terminal").hint("name a file instead of `-`")
        );
    }
    let key = args.key(KeyPurpose::Encrypt)?;
    let archive = request_archive(invocation, images)?;
    if args.is_stdio() {
        let (manifest, _) = copy(archive, io::stdout().lock(), &key)?;
        output::note(&summary(&manifest));
        return Ok(());
    }
    let manifest = save(archive, &args.file, &key)?;
    let text = || Ok(format!("{}: {}\n", args.file.display(), summary(&manifest)));
    invocation.output.show(&json!(manifest), text)
}

/// Saves a backup to a new file, as a step of another command.
pub(super) fn save_new(
    invocation: &Invocation,
    args: &BackupArgs,
    images: ImageInclusion,
) -> CliResult {
    if args.file.exists() {
        let text = format!("{} already exists", args.file.display());
        return Err(CliError::new(text).hint("choose another file for the backup"));
    }
    let key = args.key(KeyPurpose::Encrypt)?;
    let manifest = save(request_archive(invocation, images)?, &args.file, &key)?;
    output::note(&format!("{}: {}", args.file.display(), summary(&manifest)));
    Ok(())
}

fn request_archive(
    invocation: &Invocation,
    images: ImageInclusion,
) -> CliResult<impl Read + use<>> {
    let target = match images {
        ImageInclusion::Included => "/cluster/backup",
        ImageInclusion::LeftOut => "/cluster/backup?without_images=true",
    };
    let call = ApiRequest::post_empty(target).accept("application/x-tar, application/problem+json");
    Ok(invocation.client()?.open(&call.extend_timeout(PREPARE_TIMEOUT))?.reader)
}

pub(super) fn verify(invocation: &Invocation, args: &BackupArgs) -> CliResult {
    let unreadable = |error| CliError::unreadable(&args.file, &error);
    let input: Box<dyn Read> = match args.is_stdio() {
        true => Box::new(io::stdin().lock()),
        false => Box::new(File::open(&args.file).map_err(unreadable)?),
    };
    let key = args.key(KeyPurpose::Decrypt)?;
    let mut size = CountingReader { input, bytes: 0 };
    let progress = Progress::start();
    let checked = novacron_archive::open(BufReader::with_capacity(BUFFER_BYTES, &mut size), &key)
        .and_then(|archive| check(archive, |manifest, part| advance(&progress, manifest, part)));
    drop(progress);
    let manifest = checked.map_err(|error| verify_error(&args.file, &error))?;
    let size = ByteCount(size.bytes);
    invocation.output.show(&json!(manifest), || Ok(show(invocation, &manifest, size)))
}

/// Writes the backup to `path` atomically, through a temporary file that is removed on Ctrl-C.
/// First removes any temporary files that earlier runs left for `path`.
fn save(archive: impl Read, path: &Path, key: &BackupKey) -> CliResult<BackupManifest> {
    let (directory, target) = (path.with_file_name("."), path.to_owned());
    let is_target = move |name: &str| target.file_name() == Some(name.as_ref());
    let cleanup = move || novacron_archive::remove_partial_files(&directory, &is_target);
    cleanup();
    let _hint = InterruptHint::with_cleanup("the backup was interrupted", Box::new(cleanup));
    let unwritable = |error| CliError::new(format!("cannot write {}: {error}", path.display()));
    let (partial, file) = AtomicFile::create(path).map_err(unwritable)?;
    let (manifest, file) = copy(archive, file, key)?;
    partial.commit(&file, Fsync::Yes).map_err(unwritable)?;
    Ok(manifest)
}

/// Verifies `archive` while encrypting it to `out`.
fn copy<W: Write>(archive: impl Read, out: W, key: &BackupKey) -> CliResult<(BackupManifest, W)> {
    let writing = |error: &io::Error| CliError::new(format!("cannot write the backup: {error}"));
    let writer = BackupWriter::new(out, key).map_err(|error| writing(&error))?;
    let archive = BufReader::with_capacity(BUFFER_BYTES, archive);
    let mut tee = TeeReader { archive, writer, failed: None };
    let progress = Progress::start();
    let checked = check(&mut tee, |manifest, part| advance(&progress, manifest, part));
    drop(progress);
    if let Some(error) = &tee.failed {
        return Err(writing(error));
    }
    let manifest = checked.map_err(|error| {
        CliError::new(format!("received an incomplete backup: {error}"))
            .hint("retry, and check the member's log for details")
    })?;
    Ok((manifest, tee.writer.finish().map_err(|error| writing(&error))?))
}

fn advance(progress: &Progress, manifest: &BackupManifest, part: ArchiveEntry) {
    let detail = match part {
        ArchiveEntry::Blob(_) => {
            format!("{} of images in {} blobs", manifest.blob_bytes, manifest.blobs)
        }
        part => part.to_string(),
    };
    progress.set("reading", detail);
}

/// Reads from `archive` and also writes every byte to `writer`, like `tee`.
struct TeeReader<R, W: Write> {
    archive: R,
    writer: BackupWriter<W>,
    failed: Option<io::Error>,
}

impl<R: Read, W: Write> Read for TeeReader<R, W> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.archive.read(out)?;
        if let Err(error) = self.writer.write_all(&out[..len]) {
            self.failed = Some(error);
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(len)
    }
}

struct CountingReader<R> {
    input: R,
    bytes: u64,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.input.read(out)?;
        self.bytes += len as u64;
        Ok(len)
    }
}

fn verify_error(file: &Path, error: &BackupError) -> CliError {
    let failure = CliError::new(format!("{}: {error}", file.display()));
    match error {
        BackupError::Damaged { .. } | BackupError::Truncated { .. } | BackupError::Malformed(_) => {
            failure.hint("this file cannot be restored; use another copy or take a new backup")
        }
        _ => failure,
    }
}

/// Summarizes a backup in one line.
fn summary(manifest: &BackupManifest) -> String {
    let counts = manifest.counts;
    let images = match manifest.images {
        ImageInclusion::Included => format!("{} image(s)", counts.images),
        ImageInclusion::LeftOut => "no images".to_owned(),
    };
    format!(
        "cluster {} as of entry {}, with {} host(s), {} VM(s) and {images}",
        manifest.name, manifest.last_index, counts.hosts, counts.vms
    )
}

fn show(invocation: &Invocation, manifest: &BackupManifest, size: ByteCount) -> String {
    let counts = manifest.counts;
    let images = match manifest.images {
        ImageInclusion::Included => {
            format!("{}, in {} blobs of {}", counts.images, manifest.blobs, manifest.blob_bytes)
        }
        ImageInclusion::LeftOut => format!("{} (data not included)", counts.images),
    };
    let taken = age::since(manifest.taken_at, invocation.now);
    let entries =
        format!("{} to {} (restorable to any of them)", manifest.first_index, manifest.last_index);
    let mut fields = Fields::default();
    fields
        .push("cluster", Cell::new(format!("{}, {}", manifest.name, manifest.cluster)))
        .push("taken", Cell::new(format!("{}, {taken} ago", manifest.taken_at)))
        .push("entries", Cell::new(entries))
        .push("hosts", Cell::new(counts.hosts))
        .push("VMs", Cell::new(counts.vms))
        .push("images", Cell::new(images))
        .push("size", Cell::new(size))
        .push("release", Cell::new(&manifest.release));
    format!("{}\nthe backup is valid\n", invocation.output.fields(&fields))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;

    fn manifest(images: ImageInclusion) -> BackupManifest {
        serde_json::from_value(serde_json::json!({
            "format": 1, "release": "0.1.0", "cluster": "0192ab00-0000-7000-8000-000000000001",
            "name": "lab", "taken_at": "2026-11-21T07:40:01.000Z", "first_index": 17, "last_index": 4711,
            "counts": { "members": 3, "voters": 3, "hosts": 3, "hosts_connected": 3, "vms": 12,
                        "vms_running": 11, "images": 2, "operations_open": 0 },
            "images": serde_json::to_value(images).unwrap(), "blobs": 17, "blob_bytes": 15_728_640,
        }))
        .unwrap()
    }

    /// Simulates Ctrl-C during a backup: reading raises SIGINT and then blocks forever.
    struct InterruptingReader;

    impl Read for InterruptingReader {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            assert!(!Path::new("lab.killed.partial").exists());
            signal_hook::low_level::raise(signal_hook::consts::SIGINT)?;
            loop {
                std::thread::park();
            }
        }
    }

    /// Runs the backup in a child copy of the test binary, because Ctrl-C ends the process.
    #[test]
    fn ctrl_c_leaves_no_partial_file() {
        const IS_CHILD: &str = "NOVACRON_TEST_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            let key = BackupKey::from_file_content(&"x".repeat(44)).unwrap();
            save(InterruptingReader, Path::new("lab"), &key).unwrap();
            return;
        }
        let kept = ["lab", "lab.my.partial", "other.killed.partial"];
        let dir = crate::testing::files(&kept.map(|name| (name, "")));
        File::create(dir.path().join("lab.killed.partial")).unwrap();
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.arg("ctrl_c_leaves_no_partial_file").env(IS_CHILD, "1").current_dir(dir.path());
        let output = child.output().unwrap();
        assert_eq!(output.status.code(), Some(130), "{output:?}");
        assert!(kept.iter().all(|name| dir.path().join(name).exists()));
        assert_eq!(dir.path().read_dir().unwrap().count(), kept.len());
    }

    #[test]
    fn verify_prints_the_manifest() {
        insta::assert_snapshot!(show(&invocation(), &manifest(ImageInclusion::Included), ByteCount::mib(16)), @r"
        cluster:  lab, 0192ab00-0000-7000-8000-000000000001
        taken:    2026-11-21T07:40:01.000Z, 1h ago
        entries:  17 to 4711 (restorable to any of them)
        hosts:    3
        VMs:      12
        images:   2, in 17 blobs of 15 MiB
        size:     16 MiB
        release:  0.1.0

        the backup is valid
        ");
        let summary = summary(&manifest(ImageInclusion::LeftOut));
        assert_eq!(summary, "cluster lab as of entry 4711, with 3 host(s), 12 VM(s) and no images");
    }
}
