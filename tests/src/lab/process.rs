//! Starts and stops the daemons of a test fleet, such as agents and libvirtd.
//!
//! Each daemon runs in its own Unix session, so it survives Ctrl-C and the exit of its parent. When
//! the fleet is removed, any remaining daemons are found by their network namespace and killed.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::{interrupt, reaper};
use crate::wait;

/// A restartable daemon process.
#[derive(Debug)]
pub struct Daemon {
    name: String,
    /// The daemon's command line, including the `nsenter` prefix.
    argv: Vec<String>,
    env: Vec<(String, String)>,
    log: PathBuf,
    child: Option<OwnedChild>,
}

/// A daemon's child process. While this handle exists, the background thread in `reaper` skips the
/// process, so that [`Daemon`] can collect its exit status.
#[derive(Debug)]
struct OwnedChild(Child);

impl Drop for OwnedChild {
    fn drop(&mut self) {
        reaper::owned_pids().remove(&self.0.id());
    }
}

impl Daemon {
    /// A daemon that is not running yet. `argv` must not be empty.
    pub fn new(name: &str, argv: Vec<String>, log: &Path) -> Self {
        assert!(!argv.is_empty(), "a daemon needs a program");
        Self { name: name.to_owned(), argv, env: Vec::new(), log: log.to_owned(), child: None }
    }

    pub fn with_env(mut self, key: &str, value: &str) -> Self {
        self.set_env(key, value);
        self
    }

    /// Sets an environment variable from the daemon's next start on.
    pub fn set_env(&mut self, key: &str, value: &str) {
        self.env.push((key.to_owned(), value.to_owned()));
    }

    /// Shifts the daemon's wall clock from its next start on, by an offset such as `-400d` or `+0`.
    pub fn shift_clock(&mut self, offset: &str) {
        let library = "/usr/$LIB/faketime/libfaketimeMT.so.1";
        let variables =
            [("LD_PRELOAD", library), ("FAKETIME", offset), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
        self.env.extend(variables.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    /// Starts the daemon and appends its output to the log file.
    ///
    /// # Errors
    /// If the daemon is already running or cannot be spawned, or this process received a
    /// termination signal.
    pub fn start(&mut self) -> Result<()> {
        interrupt::check()?;
        ensure!(!self.is_running(), "{} is running already", self.name);
        let open = || {
            File::options()
                .create(true)
                .append(true)
                .open(&self.log)
                .with_context(|| format!("open {}", self.log.display()))
        };
        // `setsid` forks only if it is a process group leader, which a new child never is. The
        // child's PID is therefore the daemon's PID.
        let mut command = Command::new("setsid");
        // A service manager that started the tests does not manage their daemons.
        without_our_variables(&mut command).env_remove("NOTIFY_SOCKET");
        // Lock the PID set before spawning, so that the orphan-reaping thread cannot reap a daemon
        // that exits before its PID is registered.
        let mut owned = reaper::owned_pids();
        let child = command
            .args(&self.argv)
            .envs(self.env.iter().map(|(key, value)| (key, value)))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(open()?)
            .stderr(open()?)
            .spawn()
            .with_context(|| format!("start {}", self.name))?;
        owned.insert(child.id());
        drop(owned);
        self.child = Some(OwnedChild(child));
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    ///
    /// # Errors
    /// If the process cannot be killed or reaped.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.0.kill().with_context(|| format!("kill {}", self.name))?;
        child.0.wait().with_context(|| format!("reap {}", self.name))?;
        Ok(())
    }

    /// Sends SIGTERM and waits up to `grace` for the process to exit.
    ///
    /// # Errors
    /// If the daemon is not running or does not exit in time.
    pub fn stop(&mut self, grace: Duration) -> Result<()> {
        self.signal(Signal::TERM)?;
        wait::for_true(&format!("{} to stop", self.name), grace, || Ok(!self.is_running()))
    }

    /// Sends `signal` to the daemon.
    ///
    /// # Errors
    /// If the daemon is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.pid().with_context(|| format!("{} is not running", self.name))?;
        let raw = i32::try_from(pid).context("a pid fits an i32")?;
        let pid = Pid::from_raw(raw).context("a pid is not zero")?;
        kill_process(pid, signal).with_context(|| format!("signal {}", self.name))
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(|child| child.0.id())
    }

    /// Returns whether the process is alive, reaping it if not.
    pub fn is_running(&mut self) -> bool {
        let running = match self.child.as_mut() {
            Some(child) => matches!(child.0.try_wait(), Ok(None)),
            None => false,
        };
        if !running {
            self.child = None;
        }
        running
    }

    /// Checks that the daemon is still running.
    ///
    /// # Errors
    /// If the daemon has exited. The error includes the end of its log.
    pub fn expect_running(&mut self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        bail!("{} has ended; its log {} ends with:\n{}", self.name, self.log.display(), self.tail())
    }

    /// Returns the end of the daemon's log.
    pub fn tail(&self) -> String {
        tail(&self.log, LOG_TAIL_BYTES).unwrap_or_default()
    }

    /// Returns how often the daemon has logged `text`, over all of its runs.
    ///
    /// # Errors
    /// If the log cannot be read.
    pub fn count_in_log(&self, text: &str) -> Result<usize> {
        Ok(std::fs::read_to_string(&self.log)?.matches(text).count())
    }

    /// Returns the daemon's resident memory in bytes, from `/proc/<pid>/status`.
    ///
    /// # Errors
    /// If the daemon is not running or its status cannot be read.
    pub fn resident_bytes(&self) -> Result<u64> {
        let pid = self.pid().with_context(|| format!("{} is not running", self.name))?;
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")).context("read VmRSS")?;
        Ok(kib.trim().parse::<u64>().context("parse VmRSS")? * 1024)
    }
}

/// Last `bytes` of a file, as text.
///
/// # Errors
/// If the file cannot be read.
pub fn tail(path: &Path, bytes: u64) -> Result<String> {
    let mut file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let len = file.metadata()?.len();
    file.seek(SeekFrom::Start(len.saturating_sub(bytes)))?;
    let mut text = Vec::new();
    file.read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Removes `NOVACRON_*` and proxy variables, so that they do not configure the programs under test.
pub fn without_our_variables(command: &mut Command) -> &mut Command {
    let is_setting =
        |key: &str| key.starts_with("NOVACRON_") || key.to_lowercase().ends_with("_proxy");
    let ours = std::env::vars_os().map(|(key, _)| key);
    for key in ours.filter(|key| is_setting(&key.to_string_lossy())) {
        command.env_remove(key);
    }
    command
}

/// Waits for an exclusive `flock` on `path`, which is held until the returned file is dropped.
///
/// # Errors
/// If the file cannot be opened or locked.
pub fn lock(path: &Path) -> Result<File> {
    let open = || File::options().create(true).append(true).open(path);
    let file = open().with_context(|| format!("open {}", path.display()))?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive)
        .with_context(|| format!("lock {}", path.display()))?;
    Ok(file)
}

/// Runs a command and returns its stdout.
///
/// # Errors
/// If it cannot start or exits unsuccessfully. The error includes its stderr.
pub fn output(command: &mut Command) -> Result<String> {
    let shown = format!("{command:?}");
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("start {shown}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{shown}: {}: {}", output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Runs a program and returns its stdout; see [`output`].
///
/// # Errors
/// If the program cannot start or exits unsuccessfully.
pub fn run(program: &str, args: &[&str]) -> Result<String> {
    output(Command::new(program).args(args))
}

/// Number of bytes from the end of a daemon's log that error messages include.
const LOG_TAIL_BYTES: u64 = 4096;
