//! Runs other programs, and kills those that hang or are no longer needed.
//!
//! Input and output go through files in memory. Unlike pipes, they need no threads, and a daemon that
//! the program leaves behind cannot delay the end of the run.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, memfd_create};

/// Limit on each kind of output that is returned. Enough to list half a million disks.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;
/// How much of the latest output [`supervise`] passes to its callback.
const TAIL_BYTES: u64 = 64;
const POLL_MIN: Duration = Duration::from_millis(2);
const POLL_MAX: Duration = Duration::from_millis(50);
/// Number of words at the end of the error output that [`stdout`] reports.
const CAUSE_WORDS: usize = 60;

/// Runs `command` with `input`, and returns its output whatever its exit status.
///
/// # Errors
/// [`io::ErrorKind::TimedOut`] if it was killed after `timeout`, or why it could not be started.
pub fn run(command: &mut Command, input: &[u8], timeout: Duration) -> io::Result<Output> {
    let started = Instant::now();
    supervise(command, input, &|_| started.elapsed() > timeout)
}

/// Like [`run`], but kills the program once `should_abort` returns true. That function gets the last
/// few bytes of the standard output so far.
///
/// # Errors
/// [`io::ErrorKind::TimedOut`] if the program was killed, or why it could not be started.
pub fn supervise(
    command: &mut Command,
    input: &[u8],
    should_abort: &dyn Fn(&[u8]) -> bool,
) -> io::Result<Output> {
    let name = command.get_program().display().to_string();
    let failed =
        |error: io::Error| io::Error::new(error.kind(), format!("cannot run {name}: {error}"));
    let file = || memfd_create("process", MemfdFlags::CLOEXEC).map(File::from);
    let (stdin, stdout, stderr) = (file()?, file()?, file()?);
    stdin.write_all_at(input, 0)?;
    command.stdin(stdin).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let (mut child, started) = (command.spawn().map_err(failed)?, Instant::now());
    loop {
        // Asking first lets the callback see the program's last words.
        let status = child.try_wait()?;
        let tail =
            stdout.metadata().and_then(|it| read(&stdout, it.len().saturating_sub(TAIL_BYTES)));
        if should_abort(&tail.unwrap_or_default()) {
            child.kill().and_then(|()| child.wait())?;
            let text = format!("{name} timed out or was cancelled");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
        if let Some(status) = status {
            return Ok(Output { status, stdout: read(&stdout, 0)?, stderr: read(&stderr, 0)? });
        }
        // Most programs end within milliseconds, and the others within hours.
        thread::sleep((started.elapsed() / 20).clamp(POLL_MIN, POLL_MAX));
    }
}

/// Returns the standard output of a program that has succeeded.
///
/// # Errors
/// The end of the error output as one line, or the exit status if there is none.
pub fn stdout(output: Output) -> io::Result<String> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let words = Vec::from_iter(errors.split_whitespace());
    Err(io::Error::other(match &words[words.len().saturating_sub(CAUSE_WORDS)..] {
        [] => output.status.to_string(),
        last => last.join(" "),
    }))
}

fn read(file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let len = file.metadata()?.len().saturating_sub(offset).min(OUTPUT_BYTES_MAX);
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn input_larger_than_a_pipe_comes_back() {
        let input = "x".repeat(1 << 20);
        assert_eq!(run(&mut shell("cat"), input.as_bytes(), LONG).and_then(stdout).unwrap(), input);
    }

    #[test]
    fn failure_gives_its_cause() {
        let cause =
            |mut command: Command| run(&mut command, &[], LONG).and_then(stdout).unwrap_err();
        assert_eq!(cause(shell("echo no >&2; echo space >&2; exit 1")).to_string(), "no space");
        assert_eq!(cause(shell("exit 3")).to_string(), "exit status: 3");
        assert!(cause(Command::new("/missing")).to_string().starts_with("cannot run /missing"));
    }

    #[test]
    fn hung_program_is_killed() {
        let error = run(&mut shell("exec sleep 600"), &[], Duration::from_millis(10)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        let has_begun = |tail: &[u8]| tail == b"begun\n";
        let error =
            supervise(&mut shell("echo begun; exec sleep 600"), &[], &has_begun).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
