//! Injected bugs, which prove that the simulator's checks can fail. They are compiled only with the
//! `planted` feature, which release builds never enable.

use std::sync::atomic::{AtomicU8, Ordering};

use strum::VariantArray;

/// A realistic bug that the simulator must detect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
#[repr(u8)]
pub enum InjectedBug {
    /// Injected bug: a member sends Raft acknowledgements before it has fsynced the acknowledged
    /// data.
    AcknowledgeBeforeSync = 1,
    /// Injected bug: a member does not persist its Raft vote.
    ForgetVote,
    /// Injected bug: a linearizable read skips the quorum check (ReadIndex).
    ReadWithoutQuorum,
    /// Injected bug: the Raft state machine applies a VM placement without validating it.
    SkipValidation,
    /// Injected bug: an agent replaces its host's desired state with an older version.
    AcceptLowerGeneration,
    /// Injected bug: the result of applying a Raft entry depends on hash map iteration order.
    HashOrder,
    /// Injected bug: a Raft learner is promoted to voter before its log has caught up.
    PromoteEarly,
    /// Injected bug: a new leader ignores the first VM status report from each host. It therefore
    /// misses VM operations that finished during the election.
    LoseOperation,
    /// Injected bug: WAL recovery mistakes the last complete write for a torn write and discards
    /// it.
    TruncateCommitted,
    /// Injected bug: a voter grants a lease that it has voted to revoke.
    GrantRevokedLease,
    /// Injected bug: during a rolling upgrade, the leader proposes commands that members on the
    /// older release cannot decode.
    WriteTooNew,
    /// Injected bug: after a failover, the VM's former host deletes the only copy of its disks.
    DeleteLastCopy,
    /// Injected bug: a cluster that has handed a VM over tells its peer that the migration is unknown.
    DenyHandover,
    /// Injected bug: a cluster keeps its reservation for a VM whose migration the peer has aborted.
    IgnoreAbort,
    /// Injected bug: a host takes a missing disk for one that it has yet to create.
    RecreateMissingDisk,
    /// Injected bug: a restore does not wait for an earlier backup of its VM.
    OvertakeBackup,
    /// Injected bug: stored times are never set back after a clock was ahead.
    KeepFutureTime,
    /// Injected bug: a restored cluster gives a VM to the first host that reports it.
    TrustFirstHost,
    /// Injected bug: a reinstalled host or a restored control plane votes in place of its former self.
    VoteAfterAmnesia,
    /// Injected bug: a host relies on the voters that it has proposed before they are decided.
    TrustProposedVoters,
    /// Injected bug: a voter revokes a lease that has not expired.
    RevokeEarly,
    /// Injected bug: a guest writes without its synchronous replica while that can still be promoted.
    WriteBeforeRetraction,
}

impl InjectedBug {
    pub const ALL: [Self; Self::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("same length");
    /// The bugs that the model checker must find too.
    pub const IN_LEASE_PROTOCOL: [Self; 4] = [
        Self::GrantRevokedLease,
        Self::VoteAfterAmnesia,
        Self::TrustProposedVoters,
        Self::RevokeEarly,
    ];
}

static INJECTED: AtomicU8 = AtomicU8::new(0);

/// Activates `bug` for the whole process, replacing any other injected bug.
pub fn inject(bug: InjectedBug) {
    INJECTED.store(bug as u8, Ordering::Relaxed);
}

pub fn is_injected(bug: InjectedBug) -> bool {
    INJECTED.load(Ordering::Relaxed) == bug as u8
}
