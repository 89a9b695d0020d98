//! Reads names, passwords and codes from the terminal, or one per line from piped standard input.

use std::io::{self, IsTerminal as _, Write as _};

use crate::error::{CliError, CliResult};

/// Reads one line. `label` names the value, such as `User name`.
pub(crate) fn line(label: &str) -> CliResult<String> {
    if io::stdin().is_terminal() {
        write!(io::stderr(), "{label}: ")?;
    }
    let line =
        io::stdin().lines().next().unwrap_or_else(|| Err(io::ErrorKind::UnexpectedEof.into()));
    line.map_err(|error| unreadable(label, &error))
}

/// Reads one line without echoing it.
pub(crate) fn secret(label: &str) -> CliResult<String> {
    if !io::stdin().is_terminal() {
        return line(label);
    }
    rpassword::prompt_password(format!("{label}: ")).map_err(|error| unreadable(label, &error))
}

/// Reads a new password. On a terminal, it must be typed twice.
pub(crate) fn new_password() -> CliResult<String> {
    let password = secret("New password")?;
    if io::stdin().is_terminal() && secret("Repeat password")? != password {
        return Err(CliError::new("the passwords do not match"));
    }
    Ok(password)
}

fn unreadable(label: &str, error: &io::Error) -> CliError {
    CliError::new(format!("cannot read \"{label}\" from standard input: {error}"))
}
