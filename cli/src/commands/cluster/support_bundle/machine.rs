//! The part of a support bundle that comes from the machine on which the CLI runs.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Command;

use novacron_protocol::Millis;
use novacron_protocol::wire::local::LocalRequest;

use super::SupportBundle;
use crate::commands::vm::local;
use crate::invocation::AGENT_SOCKET;

const UNITS: [&str; 5] = [
    "novacron-controlplane",
    "novacron-agent",
    "novacron-fencer",
    "novacron-network",
    "novacron-updater",
];
/// Number of the newest journal entries that are collected of each unit.
const JOURNAL_LINES_MAX: u32 = 20_000;
/// Size of the end of a log file that is collected.
const LOG_BYTES_MAX: u64 = 16 << 20;

#[derive(Debug, clap::Args)]
pub(super) struct MachineSources {
    /// Collect the journal of this period
    #[arg(long, value_name = "DURATION", default_value = "24h")]
    since: Millis,
    /// Also collect the last 16 MiB of this log file (repeatable)
    #[arg(long, value_name = "FILE")]
    log: Vec<PathBuf>,
    /// Read the daemons' configuration from this directory
    #[arg(long, value_name = "DIR", default_value = "/etc/novacron")]
    config_dir: PathBuf,
    /// Query the agent at this admin socket
    #[arg(long, value_name = "SOCKET", default_value = AGENT_SOCKET)]
    agent_socket: PathBuf,
}

pub(super) fn collect(sources: &MachineSources, bundle: &mut SupportBundle) {
    for daemon in ["controlplane", "agent"] {
        collect_config(&sources.config_dir, daemon, bundle);
    }
    match local::send(&sources.agent_socket, &LocalRequest::List) {
        Ok((value, _)) => bundle.add_json("machine/agent.json", value),
        Err(error) => bundle.note_missing("machine/agent.json", error),
    }
    for unit in UNITS {
        let name = format!("machine/journal/{unit}.log");
        match journal(unit, sources.since) {
            Ok(text) => bundle.add_text(&name, &text),
            Err(error) => bundle.note_missing(&name, error),
        }
    }
    for (path, number) in sources.log.iter().zip(1..) {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        match tail(path, LOG_BYTES_MAX) {
            Ok(text) => bundle.add_text(&format!("machine/logs/{number}-{file}"), &text),
            Err(error) => bundle.note_missing(&path.display().to_string(), error),
        }
    }
}

/// Collects a daemon's file and its drop-ins, but no other file: the directory may hold keys.
fn collect_config(dir: &Path, daemon: &str, bundle: &mut SupportBundle) {
    let mut files = vec![format!("{daemon}.toml")];
    let drop_ins = format!("{daemon}.d");
    match fs::read_dir(dir.join(&drop_ins)) {
        Ok(entries) => {
            let names = entries.flatten().filter_map(|entry| entry.file_name().into_string().ok());
            files.extend(
                names.filter(|it| it.ends_with(".toml")).map(|it| format!("{drop_ins}/{it}")),
            );
            files[1..].sort();
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => bundle.note_missing(&format!("machine/config/{drop_ins}"), error),
    }
    for file in files {
        let name = format!("machine/config/{file}");
        match read_config(&dir.join(file)) {
            Ok(table) => bundle.add_config(&name, table),
            Err(error) => bundle.note_missing(&name, error),
        }
    }
}

fn read_config(path: &Path) -> io::Result<toml::Table> {
    let text = fs::read_to_string(path)?;
    toml::from_str(&text).map_err(|error: toml::de::Error| {
        // The parser's message quotes the line, which may hold a secret.
        let line = error.span().map_or(1, |span| text[..span.start].split('\n').count());
        io::Error::other(format!("invalid TOML in line {line}"))
    })
}

fn journal(unit: &str, since: Millis) -> io::Result<String> {
    let output = Command::new("journalctl")
        .args(["--quiet", "--no-pager", "--utc", "--output=short-iso-precise"])
        .arg(format!("--unit={unit}"))
        .arg(format!("--since=-{}s", since.0.div_ceil(1000)))
        .arg(format!("--lines={JOURNAL_LINES_MAX}"))
        .output()
        .map_err(|error| io::Error::other(format!("cannot run journalctl: {error}")))?;
    if !output.stdout.is_empty() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(io::Error::other(match String::from_utf8_lossy(&output.stderr).trim() {
        "" => "no entries in the period, or no permission to read them",
        cause => cause,
    }))
}

/// Reads the whole lines within the last `bytes_max` of a file.
fn tail(path: &Path, bytes_max: u64) -> io::Result<String> {
    let mut file = File::open(path)?;
    let start = file.metadata()?.len().saturating_sub(bytes_max);
    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(bytes_max).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    // A partial line could start inside a token, which would then not be recognised.
    Ok(text.split_inclusive('\n').skip(usize::from(start > 0)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::files;

    #[test]
    fn tail_of_a_long_log_starts_with_a_whole_line() {
        let dir = files(&[("a.log", "first line\nsecond\n")]);
        assert_eq!(tail(&dir.path().join("a.log"), 10).unwrap(), "second\n");
        assert_eq!(tail(&dir.path().join("a.log"), 99).unwrap(), "first line\nsecond\n");
    }
}
