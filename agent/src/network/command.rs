//! Runs the programs that configure the kernel's networking, and writes sysctls.

use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

/// Limit for one program. A hung one would otherwise block every later change and its rollback.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Error checking or changing the host's network configuration.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    #[error("`{command}` failed: {detail}")]
    Command { command: String, detail: String },
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The configuration does not fit this host.
    #[error("{0}")]
    Invalid(String),
}

/// Runs `program` and returns its output.
///
/// # Errors
/// If the program is not installed or exits unsuccessfully.
pub fn run(program: &str, args: &[&str]) -> Result<String, NetworkError> {
    run_with_input(program, args, "")
}

/// Applies an nftables script as one transaction.
///
/// # Errors
/// If `nft` is not installed or the script is rejected. No rule has changed then.
pub fn nft(script: &str) -> Result<(), NetworkError> {
    run_with_input("nft", &["-f", "-"], script).map(drop)
}

/// Sets the sysctl at `key`, a path below `/proc/sys`, unless it already has `value`.
///
/// # Errors
/// If the sysctl does not exist or is not writable.
pub fn sysctl(key: &str, value: &str) -> Result<(), NetworkError> {
    if has_sysctl(key, value) {
        return Ok(());
    }
    fs::write(Path::new("/proc/sys").join(key), value).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot set sysctl {key}: {error}")).into()
    })
}

/// Returns whether the sysctl at `key` exists and has `value`.
pub fn has_sysctl(key: &str, value: &str) -> bool {
    fs::read_to_string(Path::new("/proc/sys").join(key)).is_ok_and(|text| text.trim() == value)
}

/// Like [`run`], with `input` as the standard input.
pub(super) fn run_with_input(
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<String, NetworkError> {
    let output = novacron_process::run(Command::new(program).args(args), input.as_bytes(), TIMEOUT);
    output.and_then(novacron_process::stdout).map_err(|error| NetworkError::Command {
        command: format!("{program} {}", args.join(" ")),
        detail: match error.kind() {
            io::ErrorKind::NotFound => format!("{error}; is {program} installed?"),
            _ => error.to_string(),
        },
    })
}
