//! Manages a child process under test and guarantees its cleanup.

use std::path::Path;

use anyhow::{Context, Result};
use novacron_tests::lab::process::Daemon;
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::usage::{Cpu, Memory};
use crate::harness::workspace;

/// A program that runs until it is killed or dropped.
#[derive(Debug)]
pub(crate) struct Program {
    daemon: Daemon,
}

impl Program {
    /// Starts the command `argv` as a child process and writes its output to the file `log`.
    ///
    /// The kernel kills the child when the calling thread exits (`PR_SET_PDEATHSIG`). Call this
    /// function from a thread that outlives the child.
    pub(crate) fn start(
        name: &str,
        argv: &[String],
        variables: &[(String, String)],
        log: &Path,
    ) -> Result<Self> {
        // The `setpriv` wrapper replaces itself with the program, so the child's PID is the
        // program's PID.
        let mut all = ["setpriv", "--pdeathsig", "KILL", "--"].map(str::to_owned).to_vec();
        all.extend_from_slice(argv);
        let mut daemon = Daemon::new(name, all, log);
        for (key, value) in variables {
            daemon = daemon.with_env(key, value);
        }
        let mut program = Self { daemon };
        program.restart()?;
        Ok(program)
    }

    /// Restarts the process after [`Self::kill`].
    pub(crate) fn restart(&mut self) -> Result<()> {
        self.daemon.start()?;
        workspace::adopt(self.pid()?);
        Ok(())
    }

    /// Kills the process with SIGKILL and waits until it has exited.
    pub(crate) fn kill(&mut self) -> Result<()> {
        let pid = self.daemon.pid();
        self.daemon.kill()?;
        if let Some(pid) = pid {
            workspace::release(pid);
        }
        Ok(())
    }

    /// Sends a non-fatal signal, such as SIGSTOP.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.pid()?).ok().and_then(Pid::from_raw);
        kill_process(pid.context("a pid is a positive number")?, signal)
            .with_context(|| format!("signal {}", self.daemon.name()))
    }

    /// Fails with the tail of the log if the process has exited.
    pub(crate) fn expect_running(&mut self) -> Result<()> {
        self.daemon.expect_running()
    }

    pub(crate) fn memory(&self) -> Result<Memory> {
        Memory::of(self.pid()?).with_context(|| format!("memory of {}", self.daemon.name()))
    }

    pub(crate) fn cpu(&self) -> Result<Cpu> {
        Cpu::of(self.pid()?).with_context(|| format!("CPU time of {}", self.daemon.name()))
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        self.daemon.pid().with_context(|| format!("{} is not running", self.daemon.name()))
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("{error:#}");
        }
    }
}
