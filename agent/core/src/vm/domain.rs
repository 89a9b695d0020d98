//! What an owner hears of its VM's domain, from a list of all of them.

use novacron_protocol::VmId;

/// A domain as the hypervisor lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Domain {
    pub id: VmId,
    pub state: DomainState,
    /// Of one that is off.
    pub ending: Ending,
    pub has_snapshots: bool,
}

impl Domain {
    /// One without snapshots.
    pub const fn new(id: VmId, state: DomainState) -> Self {
        Self { id, state, ending: Ending::Unknown, has_snapshots: false }
    }
}

/// What a domain does, as far as steps depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DomainState {
    Off,
    On,
    /// By somebody.
    Paused,
    /// By the hypervisor itself.
    Held,
    /// Its process is being ended, whether the guest ever ran in it or not.
    Dying,
}

/// How a domain went off, as its hypervisor has it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ending {
    #[default]
    Unknown,
    /// By the guest, whoever asked it to.
    PoweredOff,
    /// By somebody's order to the hypervisor.
    ForcedOff,
    /// The guest crashed, or what runs it did or was killed.
    Crashed,
    /// By somebody who keeps its memory in a file.
    Saved,
}

impl Ending {
    /// As the beginning of a sentence.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "the guest went off",
            Self::PoweredOff => "the guest powered off",
            Self::ForcedOff => "somebody on its host forced it off, as `virsh destroy` does",
            Self::Crashed => "the guest crashed, or the process that runs it did or was killed",
            Self::Saved => "somebody on its host saved it to a file, as `virsh save` does",
        }
    }
}
