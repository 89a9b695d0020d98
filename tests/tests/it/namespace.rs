//! Lets a test open its own connections to the daemons of a lab.

use std::fs::File;
use std::os::fd::AsFd;
use std::panic::{self, AssertUnwindSafe};

use anyhow::Result;
use novacron_tests::lab::Lab;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Runs `test` on this thread in the members' network namespace.
pub(crate) fn in_member_namespace(
    lab: &mut Lab,
    test: impl FnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    let enter = |it: File| move_into_link_name_space(it.as_fd(), Some(LinkNameSpaceType::Network));
    let original = File::open("/proc/thread-self/ns/net")?;
    enter(File::open(format!("/run/netns/{}", lab.network.net.name()))?)?;
    // The teardown kills every process in the namespace, so leave it even after a panic.
    let result = panic::catch_unwind(AssertUnwindSafe(|| test(lab)));
    enter(original)?;
    result.unwrap_or_else(|panic| panic::resume_unwind(panic))
}
