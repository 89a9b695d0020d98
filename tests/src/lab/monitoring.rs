//! Runs Prometheus, VictoriaMetrics and Alertmanager for tests and benchmarks.
//!
//! The programs must be on `PATH`; `tests/scripts/monitoring.sh` installs them.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;

use super::{binaries, process};
use crate::wait;

/// A server on a free loopback port, in the network namespace of the thread that started it.
/// Dropping it kills the process and removes its files.
#[derive(Debug)]
pub struct MonitoringServer {
    child: Child,
    url: String,
    http: ureq::Agent,
    data_dir: PathBuf,
    dir: TempDir,
}

impl MonitoringServer {
    /// Starts Prometheus with the YAML `config`, extra `args` and its remote-write receiver.
    ///
    /// # Errors
    /// If the program is not installed, exits or does not become ready.
    pub fn prometheus(config: &str, args: &[&str]) -> Result<Self> {
        const RECEIVER: &str = "--web.enable-remote-write-receiver";
        let mut command = installed("prometheus")?;
        command.args(["--config.file=config.yml", "--storage.tsdb.path=data", RECEIVER]);
        // Prometheus refuses a repeated flag.
        command.args(args.iter().filter(|arg| **arg != RECEIVER));
        Self::start(command, "--web.listen-address", config)
    }

    /// Starts a single VictoriaMetrics node with extra `args`.
    ///
    /// # Errors
    /// If the program is not installed, exits or does not become ready.
    pub fn victoria_metrics(args: &[&str]) -> Result<Self> {
        let mut command = installed("victoria-metrics")?;
        command.arg("-storageDataPath=data").args(args);
        Self::start(command, "-httpListenAddr", "")
    }

    /// Starts Alertmanager with the YAML `config` and without clustering.
    ///
    /// # Errors
    /// If the program is not installed, exits or does not become ready.
    pub fn alertmanager(config: &str) -> Result<Self> {
        let mut command = installed("prometheus-alertmanager")?;
        command.args([
            "--config.file=config.yml",
            "--storage.path=data",
            "--cluster.listen-address=",
        ]);
        Self::start(command, "--web.listen-address", config)
    }

    fn start(mut command: Command, listen_flag: &str, config: &str) -> Result<Self> {
        // Benchmarks need the file system that members use, and /tmp may be in memory.
        let dir = TempDir::with_prefix_in("monitoring-", binaries::target_dir()?)?;
        fs::write(dir.path().join("config.yml"), config)?;
        let log = File::create(dir.path().join("log"))?;
        let address = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        command.arg(format!("{listen_flag}={address}")).current_dir(dir.path());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("start {command:?}"))?;
        let http = ureq::Agent::config_builder()
            .http_status_as_error(false)
            .proxy(None)
            .timeout_global(Some(TIMEOUT))
            .build()
            .new_agent();
        let (url, data_dir) = (format!("http://{address}"), dir.path().join("data"));
        let mut server = Self { child, url, http, data_dir, dir };
        wait::for_true(&format!("{command:?} to be ready"), TIMEOUT, || {
            if server.child.try_wait()?.is_none() {
                server.get_text("/-/ready", &[])?;
            }
            Ok(true)
        })?;
        if let Some(status) = server.child.try_wait()? {
            let log = process::tail(&server.dir.path().join("log"), 4096)?;
            bail!("{command:?} ended with {status}:\n{log}");
        }
        Ok(server)
    }

    /// Returns the base URL, without a trailing slash.
    pub fn url(&self) -> &str {
        &self.url
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Sends a GET and returns its JSON body, or `Null` if the body is empty.
    ///
    /// # Errors
    /// If the request fails, the status is not 2xx or the body is not JSON.
    pub fn get(&self, path: &str, query: &[(&str, &str)]) -> Result<Value> {
        match self.get_text(path, query)?.as_str() {
            "" => Ok(Value::Null),
            text => serde_json::from_str(text).with_context(|| format!("parse the body of {path}")),
        }
    }

    /// Sends a GET and returns its body.
    ///
    /// # Errors
    /// If the request fails or the status is not 2xx.
    pub fn get_text(&self, path: &str, query: &[(&str, &str)]) -> Result<String> {
        let request = self.http.get(format!("{}{path}", self.url));
        read_body(path, request.query_pairs(query.iter().copied()).call()?)
    }

    /// Sends a POST and returns the response body.
    ///
    /// # Errors
    /// If the request fails or the status is not 2xx.
    pub fn post(&self, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Result<String> {
        let mut request = self.http.post(format!("{}{path}", self.url));
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        read_body(path, request.send(body)?)
    }
}

impl Drop for MonitoringServer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns a command that runs `promtool`.
///
/// # Errors
/// If the program is not installed.
pub fn promtool() -> Result<Command> {
    installed("promtool")
}

fn installed(program: &str) -> Result<Command> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    ensure!(
        std::env::split_paths(&path).any(|dir| dir.join(program).is_file()),
        "{program} is not on PATH: run this command through tests/scripts/monitoring.sh"
    );
    Ok(Command::new(program))
}

fn read_body(path: &str, mut response: ureq::http::Response<ureq::Body>) -> Result<String> {
    let body = response.body_mut().read_to_string()?;
    ensure!(response.status().is_success(), "{path}: {}: {body}", response.status());
    Ok(body)
}

/// Timeout for startup and for each request, with headroom for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
