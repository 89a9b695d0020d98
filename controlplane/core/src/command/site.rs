//! Commands on the leases and takeovers of sites.

use novacron_protocol::site::register::{Ownership, Proposal};
use novacron_protocol::vm::LocalOverride;
use novacron_protocol::wire::site::{LeaseReport, SiteEvent};
use novacron_protocol::{HostId, VmId};
use serde::{Deserialize, Serialize};

/// A decision about a site, or a message from one of its hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SiteCommand {
    /// Chooses the hosts that vote on the leases of `site`. None remain if it has no hosts.
    SetVoters { site: String, voters: Vec<HostId> },
    /// Votes as the witness on a proposal of `host`.
    Vote { host: HostId, proposal: Box<Proposal> },
    /// Records the state of a host's lease, and what it did without the control plane.
    Report { host: HostId, status: LeaseReport, events: Vec<SiteEvent> },
    /// Follows the takeovers of which `host` has told.
    LearnTakeovers { host: HostId, takeovers: Vec<ReportedTakeover> },
}

/// A takeover that a site has made by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedTakeover {
    pub vm: VmId,
    pub ownership: Ownership,
    /// A power state that was requested on the VM's new host since.
    pub request: Option<LocalOverride>,
}
