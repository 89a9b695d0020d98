//! Network namespaces for tests that emulate a network link. Each end of a link has its own
//! network namespace.
//!
//! A network namespace's name includes the PID of the process that created it. This identifies
//! namespaces that a killed process left behind. Such namespaces are removed when the next link is
//! created, or by `novacron-lab down --all`.

use std::path::Path;
use std::process;

use anyhow::{Context, Result};

use super::namespace::NetNamespace;

const PREFIX: &str = "nclink-";

/// Returns the names of the network namespaces at both ends of the emulated link `number`.
pub fn names(number: u32) -> [String; 2] {
    ["a", "b"].map(|end| format!("{PREFIX}{}-{number}{end}", process::id()))
}

/// Removes the network namespaces of emulated links whose creating process has exited.
///
/// # Errors
/// If a network namespace cannot be listed or removed.
pub fn sweep() -> Result<()> {
    let is_orphan = |name: &str| {
        creator_pid(name).is_some_and(|maker| !Path::new("/proc").join(maker.to_string()).exists())
    };
    for namespace in NetNamespace::existing(is_orphan)? {
        namespace.remove().with_context(|| format!("remove namespace {}", namespace.name()))?;
    }
    Ok(())
}

/// Extracts the PID of the creating process from a network namespace name. Returns `None` if the
/// name does not have the form that [`names`] generates.
fn creator_pid(namespace: &str) -> Option<u32> {
    let (pid, rest) = namespace.strip_prefix(PREFIX)?.split_once('-')?;
    let number = rest.strip_suffix(['a', 'b'])?;
    number.parse::<u32>().ok()?;
    pid.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_link_namespaces_have_a_creator_pid() {
        assert_eq!(names(7).map(|name| creator_pid(&name)), [Some(process::id()); 2]);
        for foreign in ["nclink-", "nclink-x-0a", "nclink-7-a", "nclink-7-0c", "nc-demo", "7-0a"] {
            assert_eq!(creator_pid(foreign), None, "{foreign}");
        }
    }
}
