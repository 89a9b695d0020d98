//! Runs the `novacron` CLI against a test fleet.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde::de::DeserializeOwned;

use super::namespace::NetNamespace;
use super::process;

/// Runs the `novacron` CLI with a given context file in the network namespace of the control-plane
/// members.
#[derive(Debug, Clone)]
pub struct Cli {
    entry: Vec<String>,
    binary: PathBuf,
    context: PathBuf,
    /// API URL to use instead of those in the CLI's configuration file.
    endpoint: Option<String>,
}

impl Cli {
    pub fn new(net: &NetNamespace, binary: &Path, context: &Path) -> Self {
        Self {
            entry: net.entry(),
            binary: binary.to_owned(),
            context: context.to_owned(),
            endpoint: None,
        }
    }

    /// Returns a copy of this CLI handle that sends all requests to the API URL `endpoint`.
    #[must_use]
    pub fn via(&self, endpoint: &str) -> Self {
        Self { endpoint: Some(endpoint.to_owned()), ..self.clone() }
    }

    /// Returns a copy of this CLI handle that uses another context file.
    #[must_use]
    pub fn with_context(&self, context: &Path) -> Self {
        Self { context: context.to_owned(), ..self.clone() }
    }

    /// Builds the command for `args`, with a timeout of [`CALL_LIMIT`].
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("timeout");
        process::without_our_variables(&mut command);
        command.arg(CALL_LIMIT.as_secs().to_string()).args(&self.entry).arg(&self.binary);
        command.arg("--config").arg(&self.context);
        if let Some(endpoint) = &self.endpoint {
            command.args(["--endpoint", endpoint]);
        }
        command.args(args);
        command
    }

    /// Runs the CLI and returns its stdout.
    ///
    /// # Errors
    /// If the CLI cannot start or exits with a non-zero status.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        let output = self.output(args)?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            bail!("novacron {}: {}: {}", args.join(" "), output.status, stderr.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Like [`Self::run`], with the arguments separated by whitespace.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub fn run_line(&self, line: &str) -> Result<String> {
        self.run(&Vec::from_iter(line.split_whitespace()))
    }

    /// Runs the CLI and returns its output, regardless of the exit status.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub fn output(&self, args: &[&str]) -> Result<Output> {
        let mut command = self.command(args);
        command.stdin(std::process::Stdio::null());
        command.output().with_context(|| format!("start novacron {}", args.join(" ")))
    }

    /// Runs the CLI with `-o json` and parses the output.
    ///
    /// # Errors
    /// If the CLI command fails or its output cannot be parsed.
    pub fn json<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T> {
        let text = self.run(&[args, &["-o", "json"]].concat())?;
        serde_json::from_str(&text)
            .with_context(|| format!("parse the output of novacron {}: {text}", args.join(" ")))
    }

    /// Writes a shell script that runs this CLI from outside the lab.
    ///
    /// # Errors
    /// If the script cannot be written or made executable.
    pub fn write_wrapper(&self, path: &Path) -> Result<()> {
        use std::os::unix::fs::PermissionsExt;
        let words = self.entry.iter().map(String::as_str).collect::<Vec<_>>().join(" ");
        let script = format!(
            "#!/bin/sh\n# Runs the operator's command inside the demo's network, as its admin.\n\
             sudo=; [ \"$(id -u)\" -eq 0 ] || sudo=sudo\n\
             exec $sudo {words} '{}' --config '{}' \"$@\"\n",
            self.binary.display(),
            self.context.display(),
        );
        if let Some(dir) = path.parent() {
            std::fs::create_dir_all(dir)?;
        }
        std::fs::write(path, script)?;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
        Ok(())
    }
}

/// Timeout of one CLI call, so that a hang fails the test.
const CALL_LIMIT: Duration = Duration::from_secs(120);
