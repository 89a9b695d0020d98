//! `novacron support-bundle`: collects health, configuration and logs into one archive.
//!
//! A source that fails is listed in the archive and does not stop the others. All content passes
//! through [`redact`].

mod api;
mod machine;
mod redact;

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use novacron_protocol::UtcTime;
use serde_json::{Value, json};

use super::doctor;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;

pub(crate) const AFTER_HELP: &str = "Examples:
  novacron support-bundle
  sudo novacron support-bundle --since 2h --file h1.tar.gz

Run it on the member or host that has the problem: logs and configuration come only from this
machine. Whatever cannot be collected is listed in summary.json. The bundle holds names, labels
and addresses, so review it before you share it.";

/// The archive's top directory.
const ROOT: &str = "novacron-support";
const PRIVATE_MODE: u32 = 0o600;

#[derive(Debug, clap::Args)]
pub(crate) struct SupportBundleArgs {
    /// Create this file, which must not exist [default: novacron-support-TIME.tar.gz]
    #[arg(short, long)]
    file: Option<PathBuf>,
    #[command(flatten)]
    machine: machine::MachineSources,
}

/// The redacted files, and the sources that failed.
#[derive(Debug, Default)]
struct SupportBundle {
    files: Vec<(String, String)>,
    /// Entries of the form `SOURCE: CAUSE`.
    missing: Vec<String>,
}

impl SupportBundle {
    fn add_json(&mut self, name: &str, mut value: Value) {
        redact::json(&mut value);
        self.files.push((name.to_owned(), format!("{value:#}\n")));
    }

    fn add_text(&mut self, name: &str, text: &str) {
        self.files.push((name.to_owned(), redact::text(text)));
    }

    fn add_config(&mut self, name: &str, mut table: toml::Table) {
        redact::config(&mut table);
        self.files.push((name.to_owned(), table.to_string()));
    }

    fn note_missing(&mut self, source: &str, cause: impl Display) {
        self.missing.push(redact::text(&format!("{source}: {cause}")));
    }

    fn write(&self, file: File, modified_s: u64) -> io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        for (name, content) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(PRIVATE_MODE);
            header.set_mtime(modified_s);
            header.set_uid(0);
            header.set_gid(0);
            archive.append_data(&mut header, Path::new(ROOT).join(name), content.as_bytes())?;
        }
        archive.into_inner()?.finish()?.sync_all()
    }
}

pub(crate) fn run(invocation: &Invocation, args: SupportBundleArgs) -> CliResult {
    let now = UtcTime(invocation.now);
    let path = args.file.unwrap_or_else(|| {
        let digits: String =
            now.to_string().chars().filter(char::is_ascii_digit).take(14).collect();
        format!("{ROOT}-{digits}.tar.gz").into()
    });
    let mut bundle = SupportBundle::default();
    bundle.add_json("doctor.json", doctor::findings(invocation));
    api::collect(invocation, &mut bundle);
    machine::collect(&args.machine, &mut bundle);
    let summary = json!({
        "created_at": now,
        "cli_version": env!("CARGO_PKG_VERSION"),
        "files": Vec::from_iter(bundle.files.iter().map(|(name, _)| name)),
        "missing": bundle.missing,
    });
    bundle.files.insert(0, ("summary.json".to_owned(), format!("{summary:#}\n")));

    let shown = path.display();
    let failed = |error: io::Error| CliError::new(format!("cannot create {shown}: {error}"));
    let file = File::options().write(true).create_new(true).mode(PRIVATE_MODE).open(&path);
    let file = file.map_err(|error| failed(error).hint("choose another file with --file"))?;
    if let Err(error) = bundle.write(file, invocation.now.0 / 1000) {
        // The write error is the one to report.
        let _ = fs::remove_file(&path);
        return Err(failed(error));
    }
    output::warn(bundle.missing.iter().map(|it| format!("cannot collect {it}")));
    let text = format!("{shown} is created with {} files\n", bundle.files.len());
    let value = json!({ "file": shown.to_string(), "missing": bundle.missing });
    invocation.output.print(&value, text)
}
