//! Common interface of the Raft clusters whose failover is measured.

use anyhow::{Result, bail};

use crate::harness::program::Program;

/// A three-member Raft cluster under test: NovaCron or etcd.
pub(crate) trait Quorum {
    fn leader(&self) -> Result<usize>;
    fn program(&mut self, at: usize) -> &mut Program;
    /// Waits until all members have caught up with the leader.
    fn wait_caught_up(&self) -> Result<()>;
    /// Returns a function that writes through member `at` and waits for the acknowledgement.
    fn writer(&self, at: usize) -> Box<dyn Fn(u64) -> Result<()> + Send>;
    fn pids(&self) -> Vec<u32>;
    /// Partitions member `at` from the others. `None` heals the partition.
    fn cut_off(&self, _at: Option<usize>) -> Result<()> {
        bail!("cannot partition a cluster that has no UDP relay")
    }
}
