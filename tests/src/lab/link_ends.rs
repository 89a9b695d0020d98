//! The namespaces at the ends of emulated links.
//!
//! Their names have their maker's pid in them. A program that was killed leaves them behind, with all that runs there; the
//! next one that makes a link sweeps them, and so does `novacron-lab down --all`.

use std::path::Path;
use std::process;

use anyhow::{Context, Result};

use super::namespace::NetNamespace;

const PREFIX: &str = "nclink-";

/// Of both ends of this program's link `number`.
pub fn names(number: u32) -> [String; 2] {
    ["a", "b"].map(|end| format!("{PREFIX}{}-{number}{end}", process::id()))
}

/// Removes what programs left behind that are no more.
pub fn sweep() -> Result<()> {
    let is_orphan = |name: &str| {
        maker_of(name).is_some_and(|maker| !Path::new("/proc").join(maker.to_string()).exists())
    };
    for namespace in NetNamespace::existing(is_orphan)? {
        namespace.remove().with_context(|| format!("remove namespace {}", namespace.name()))?;
    }
    Ok(())
}

/// The pid in a namespace's name, if it is one of ours.
fn maker_of(namespace: &str) -> Option<u32> {
    let (pid, rest) = namespace.strip_prefix(PREFIX)?.split_once('-')?;
    let number = rest.strip_suffix(['a', 'b'])?;
    number.parse::<u32>().ok()?;
    pid.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_names_its_maker_and_foreign_ones_do_not() {
        assert_eq!(names(7).map(|name| maker_of(&name)), [Some(process::id()); 2]);
        for foreign in ["nclink-", "nclink-x-0a", "nclink-7-a", "nclink-7-0c", "nc-demo", "7-0a"] {
            assert_eq!(maker_of(foreign), None, "{foreign}");
        }
    }
}
