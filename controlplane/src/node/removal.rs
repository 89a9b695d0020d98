//! Marker file that stops a removed member from running again.
//!
//! A member writes the file and exits as soon as a peer tells it that it was removed. This prevents
//! split brain: a forced recovery can remove a majority of the members, which could otherwise
//! restart and elect their own leader.

use std::io;
use std::path::{Path, PathBuf};

use novacron_atomic_file::Fsync;
use novacron_protocol::MemberId;

/// Error for a data directory whose member was removed from the cluster.
#[derive(Debug, thiserror::Error)]
#[error(
    "this member was removed from the cluster, or the cluster was recovered without it. Move \
     {} away; `novacron member add` on another machine prints how to join again",
    dir.display()
)]
pub struct MemberRemoved {
    dir: PathBuf,
}

const FILE: &str = "removed";

/// Durably writes the removal marker file in `dir`. `by` is the peer that told this member of its
/// removal.
pub(crate) fn write_marker(dir: &Path, by: MemberId) -> io::Result<()> {
    novacron_atomic_file::replace(
        &dir.join(FILE),
        format!("rejected by member {by}\n").as_bytes(),
        Fsync::Yes,
    )
}

/// Fails if the data directory `dir` contains the file that marks this member as removed from the
/// cluster.
pub(crate) fn check(dir: &Path) -> Result<(), MemberRemoved> {
    match dir.join(FILE).exists() {
        true => Err(MemberRemoved { dir: dir.to_owned() }),
        false => Ok(()),
    }
}
