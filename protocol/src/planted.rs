//! Mistakes on purpose, for the simulator to find: they show that its checks can fail. Only the feature
//! `planted` compiles them, and no program that is released asks for it.

use std::sync::atomic::{AtomicU8, Ordering};

/// A mistake that somebody has made before us, or might.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// Promises go out before what they promise is on the disk.
    AcknowledgeBeforeSync = 1,
    /// A vote is not written down.
    ForgetVote,
    /// A read is answered without asking the others whether this member still knows the newest.
    ReadWithoutAsking,
    /// `apply` takes the leader's word that a host can take a VM.
    SkipValidation,
    /// An agent takes a desired set that is older than the one it has.
    TakeLowerGeneration,
    /// What `apply` does depends on the order of a hash map.
    HashOrder,
    /// A learner votes before it has caught up.
    PromoteEarly,
    /// A leader looks at what changes in the reports of a host, and takes the first for known: what ended
    /// while nobody led is never heard of.
    LoseOperation,
    /// A start takes the last write, which is whole, for torn.
    TruncateCommitted,
    /// A leader answers any heartbeat, also of a host whose VMs go elsewhere and that does not know it.
    GrantLeaseTwice,
    /// A leader of a newer release writes into the log what older members cannot read.
    WriteTooNew,
}

impl Bug {
    pub const ALL: [Self; 11] = [
        Self::AcknowledgeBeforeSync,
        Self::ForgetVote,
        Self::ReadWithoutAsking,
        Self::SkipValidation,
        Self::TakeLowerGeneration,
        Self::HashOrder,
        Self::PromoteEarly,
        Self::LoseOperation,
        Self::TruncateCommitted,
        Self::GrantLeaseTwice,
        Self::WriteTooNew,
    ];
}

static PLANTED: AtomicU8 = AtomicU8::new(0);

/// Has the whole process make this mistake, and no other.
pub fn plant(bug: Bug) {
    PLANTED.store(bug as u8, Ordering::Relaxed);
}

pub fn is(bug: Bug) -> bool {
    PLANTED.load(Ordering::Relaxed) == bug as u8
}
