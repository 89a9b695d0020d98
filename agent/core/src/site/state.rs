//! What a host stores about its site.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bincode::{Decode, Encode};
use novacron_protocol::site::register::{Ownership, Register};
use novacron_protocol::wire::site::SiteEvent;
use novacron_protocol::{Generation, HostId, VmId};

/// The part of the journal that concerns the site.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SiteState {
    pub registers: BTreeMap<HostId, Register>,
    pub notes: SiteNotes,
}

/// The stored facts besides the registers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SiteNotes {
    /// Identifies this journal as a voter. 0 until the first write.
    pub(super) installation: u64,
    /// The takeovers to and from this host that are newer than its desired set. Those from this host
    /// also stay for a while if the set lacks their VM.
    pub(crate) takeovers: BTreeMap<VmId, Ownership>,
    /// This host's takeovers of which the former host may not know. They outlast the control plane's
    /// confirmation, because that host may lose its journal, and a restored control plane does not
    /// hold it off.
    pub(super) untold: BTreeMap<VmId, Ownership>,
    /// The highest fence that each peer has had. A restored control plane has forgotten some.
    pub(super) fences: BTreeMap<HostId, Generation>,
    /// The generation of the desired set that the peers require of this host.
    pub(super) own_fence: Generation,
    /// The offers on which a standby host may act if this host's BMC says that it is off.
    pub(super) open_offers: BTreeMap<VmId, Ownership>,
    /// The peers that a person or a BMC has declared off, until they answer again.
    pub(super) declared_off: BTreeSet<HostId>,
    /// Whether the journal began with VMs that standby hosts could take from an earlier
    /// installation of this host, and those hosts have not answered yet.
    pub(super) has_unverified_vms: bool,
    /// The events that the control plane has not stored, oldest first.
    pub(super) events: VecDeque<SiteEvent>,
    pub(super) last_sequence: u64,
}
