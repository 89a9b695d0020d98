//! Confines the worker with seccomp and resource limits.

use std::collections::BTreeMap;
use std::io;

use rustix::process::{Resource, Rlimit, Signal, set_parent_process_death_signal, setrlimit};
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition,
    SeccompFilter, SeccompRule,
};

const MEMORY_BYTES_MAX: u64 = 512 << 20;

/// Permanently limits the calling thread to its standard streams and anonymous memory. Any other
/// system call kills the process.
pub(crate) fn confine() -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    for (resource, limit) in [(Resource::Data, MEMORY_BYTES_MAX), (Resource::Core, 0)] {
        setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) })?;
    }
    seccompiler::apply_filter(&filter().map_err(io::Error::other)?).map_err(io::Error::other)
}

fn filter() -> Result<BpfProgram, BackendError> {
    let only = |argument, comparison, value| {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, comparison, value);
        SeccompRule::new(vec![condition?]).map(|rule| vec![rule])
    };
    let anonymous = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS) as u64;
    let mut rules = BTreeMap::from([
        (libc::SYS_read, only(0, SeccompCmpOp::Eq, 0)?),
        (libc::SYS_write, only(0, SeccompCmpOp::Le, 2)?),
        (libc::SYS_mmap, only(3, SeccompCmpOp::Eq, anonymous)?),
    ]);
    let unconditional = [
        libc::SYS_brk,
        libc::SYS_mremap,
        libc::SYS_munmap,
        libc::SYS_getrandom,
        libc::SYS_sigaltstack,
        libc::SYS_exit_group,
    ];
    rules.extend(unconditional.map(|call| (call, Vec::new())));
    let architecture = std::env::consts::ARCH.try_into()?;
    SeccompFilter::new(rules, SeccompAction::KillProcess, SeccompAction::Allow, architecture)?
        .try_into()
}

#[cfg(test)]
mod tests {
    use std::env;
    use std::fs::File;
    use std::io::{Read as _, Write as _};
    use std::net::UdpSocket;
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn confined_process_is_killed_when_it_uses_files_or_the_network() {
        // The test runs itself in a child process for each attempt.
        if let Ok(attempt) = env::var("SANDBOX_ATTEMPT") {
            let mut inherited = File::open("/dev/zero").unwrap();
            confine().unwrap();
            io::stderr().write_all(b"confined").unwrap();
            match attempt.as_str() {
                "open" => std::mem::forget(File::open("/dev/zero")),
                "read" => drop(inherited.read(&mut [0])),
                _ => std::mem::forget(UdpSocket::bind((std::net::Ipv4Addr::LOCALHOST, 0))),
            }
            io::stderr().write_all(b", escaped").unwrap();
            return;
        }
        for attempt in ["open", "read", "socket"] {
            let mut child = Command::new(env::current_exe().unwrap());
            child.arg("confined_process_is_killed").env("SANDBOX_ATTEMPT", attempt);
            let output = child.output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stderr), "confined", "{attempt}");
            assert_eq!(output.status.signal(), Some(libc::SIGSYS), "{attempt}");
        }
    }
}
