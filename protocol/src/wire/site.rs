//! Messages among the hosts of a site, and what the control plane and a host tell each other about
//! the site.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::backup::restore::DesiredRestore;
use crate::encoding::tagged::is_default;
use crate::limits::{
    HOSTS_MAX, LEASE_RECORD_VMS_MAX, SITE_EVENTS_PER_REPORT_MAX, SITE_VOTERS_MAX, TEXT_LEN_MAX,
    VMS_PER_HOST_MAX,
};
use crate::power::{BmcAccess, UpsSettings};
use crate::site::FailoverTimers;
use crate::site::credential::DesiredCredential;
use crate::site::register::{LeaseRecord, Ownership, Proposal, RecordVersion, Register, VoterId};
use crate::{Generation, HostId, Millis, Name, Timestamp, VmId};

/// A message between two voters, in traffic class `lease`. It may be lost, repeated or delayed.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SiteMessage {
    /// Asks for a lease.
    Renew(Renewal),
    /// Answers [`Self::Renew`].
    Renewed(RenewalReply),
    Propose(Box<Proposal>),
    /// Answers [`Self::Propose`] with the sender's copy of the register.
    Vote {
        installation: u64,
        register: Box<Register>,
    },
    /// Announces a decided record.
    Decided(Box<LeaseRecord>),
}

/// A request for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Renewal {
    /// A random number of the holder's process, so that an answer to an earlier one is ignored.
    pub run: u64,
    /// The time of the request, on the holder's monotonic clock. The lease counts from then.
    pub sent: Millis,
    /// The holder's current record.
    pub version: RecordVersion,
    /// Whether the holder has no lease and hears nothing from the receiver. It then asks only for an
    /// answer, because grants that never arrive would keep its VMs from failing over.
    pub is_probe: bool,
    /// Whether the holder has a new journal, and asks for all takeovers from its earlier installation.
    pub is_unverified: bool,
}

/// A host's answer to a [`Renewal`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewalReply {
    pub request: Renewal,
    /// See [`Voter::installation`](crate::site::register::Voter::installation).
    pub installation: u64,
    /// Whether the sender promises not to revoke the lease before it expires.
    pub is_granted: bool,
    /// Whether the sender lacks the holder's current record.
    pub needs_record: bool,
    /// Whether the sender is about to stop, and should be replaced as a voter.
    pub is_leaving: bool,
    /// See [`SitePeer::fence`].
    pub fence: Generation,
    /// The takeovers between the two hosts that the control plane or the holder may not know of.
    pub takeovers: Vec<(VmId, Ownership)>,
}

impl SiteMessage {
    /// Whether a message from another node is within all limits.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Renew(_) => true,
            Self::Renewed(reply) => reply.takeovers.len() <= 2 * LEASE_RECORD_VMS_MAX,
            Self::Propose(proposal) => proposal.is_valid(),
            Self::Vote { register, .. } => register.is_valid(),
            Self::Decided(record) => record.is_valid(),
        }
    }
}

/// A host's part in its site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredSite {
    pub name: String,
    pub timers: FailoverTimers,
    /// See [`SiteSpec::time_zone`](crate::site::SiteSpec::time_zone).
    pub time_zone: String,
    /// See [`SiteSpec::link_caps`](crate::site::SiteSpec::link_caps).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link_caps: Option<String>,
    /// See [`SiteSpec::metered`](crate::site::SiteSpec::metered).
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_metered: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ups: Option<UpsSettings>,
    /// The credentials with which people on site may use this host's page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub credentials: Vec<DesiredCredential>,
    /// The control plane's [`installation`](crate::site::register::Voter::installation) as a voter.
    pub witness: u64,
    /// Whether this host is one of the site's voters.
    pub is_voter: bool,
    /// Whether this host has a BMC, on whose word a peer may take its VMs over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_bmc: bool,
    /// The site's present and recent voters, and the hosts that share a VM with this one. Sorted by
    /// id, and without this host.
    pub peers: Vec<SitePeer>,
    /// The site's remaining hosts, if this host votes on their leases.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub others: BTreeSet<HostId>,
    /// The [`SitePeer::enrolment`] of those `others` that have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub enrolments: BTreeMap<HostId, Timestamp>,
    /// Former `peers` and `others` that were removed from the cluster. Their certificates are revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed: BTreeSet<HostId>,
}

/// Another host of the site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SitePeer {
    pub id: HostId,
    pub name: Name,
    pub address: Option<SocketAddr>,
    pub is_voter: bool,
    /// Whether the host is confirmed to be off.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_down: bool,
    /// The host may run no HA VMs while its desired set is older, because it lists VMs that the
    /// control plane has moved away.
    pub fence: Generation,
    /// The oldest enrolment whose certificates are valid, if the host has rejoined or is revoked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enrolment: Option<Timestamp>,
    /// Only the voters of a site get each other's BMCs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bmc: Option<Box<BmcAccess>>,
}

impl DesiredSite {
    /// Returns the other host of a site of two.
    pub fn only_peer(&self) -> Option<&SitePeer> {
        self.peers.first().filter(|_| self.peers.len() == 1 && self.others.is_empty())
    }

    pub fn peer(&self, id: HostId) -> Option<&SitePeer> {
        self.peers.binary_search_by_key(&id, |peer| peer.id).ok().map(|at| &self.peers[at])
    }

    /// Whether `host` is another host of the site that may talk to this one.
    pub fn knows(&self, host: HostId) -> bool {
        self.peer(host).is_some() || self.others.contains(&host)
    }
}

/// How a VM moves between its host and its standby host without the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FailoverPlan {
    /// The other of the two hosts.
    pub partner: HostId,
    pub disks: FailoverDisks,
    /// Whether a takeover may begin. It may not while the VM migrates, for example.
    pub is_armed: bool,
    /// When the VM last gave up a disk or an address. An earlier spec must not be used for a
    /// takeover, because another VM may have them now. It grows even if the leader's clock goes back.
    #[serde(default, skip_serializing_if = "is_default")]
    pub released_at: Timestamp,
}

/// The source of a VM's disks on the host that takes it over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverDisks {
    /// The disks are in shared pools.
    Shared,
    /// New disks are made from the VM's image.
    Fresh,
    Replica,
    Backup(Box<DesiredRestore>),
}

/// A host's view of its site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SiteReport {
    pub status: LeaseReport,
    /// The takeovers that are newer than the host's desired set, sorted by VM id.
    pub takeovers: Vec<(VmId, Ownership)>,
    /// The hosts' records that are known to be revoked, among them this host's own.
    pub revoked: Vec<LeaseRecord>,
    /// The oldest events that the control plane has not stored.
    pub events: Vec<SiteEvent>,
}

/// The state of a host's lease and of its work as a standby host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseReport {
    /// The other voters on the host's lease. Without any, its VMs do not fail over by themselves.
    pub voters: Vec<VoterId>,
    /// Whether the host may not start HA VMs.
    pub lacks_lease: bool,
    /// The peers that do not answer, sorted.
    pub unreachable: Vec<HostId>,
    /// The VMs that this host is the standby host of, but could not start now. Sorted.
    pub unready: Vec<VmId>,
    /// The peer whose BMC this host would ask before a takeover, if the latest probe of it failed.
    pub failing_bmc: Option<HostId>,
    /// The host's [`Voter::installation`](crate::site::register::Voter::installation). 0 if unknown.
    pub installation: u64,
}

/// Something that was done on a host without the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct SiteEvent {
    pub number: EventNumber,
    /// The time on the host's clock.
    pub at: Timestamp,
    pub kind: SiteEventKind,
    pub vm: Option<VmId>,
    /// At most `TEXT_LEN_MAX` bytes.
    pub message: String,
}

/// The position of a [`SiteEvent`] among those of its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct EventNumber {
    /// The host's [`installation`](crate::site::register::Voter::installation).
    pub installation: u64,
    pub sequence: u64,
}

impl EventNumber {
    /// Whether an event with this number is still to be stored, if `stored` was the last one.
    pub fn is_after(self, stored: Self) -> bool {
        self.installation != stored.installation || self.sequence > stored.sequence
    }
}

/// The kind of a [`SiteEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum SiteEventKind {
    /// The host forced its HA VMs off.
    LeaseLost,
    /// A person on the site made a request.
    LocalRequest,
    /// A VM was still running on this host after another had taken it over by hand.
    RanTwice,
    /// The state of the site's UPS changed, or the host shuts down because of it.
    Ups,
    /// The host restored a backup that the control plane did not choose.
    Restored,
}

impl SiteReport {
    /// Whether a report from a host is within all limits.
    pub(super) fn is_valid(&self) -> bool {
        let LeaseReport { voters, unreachable, unready, .. } = &self.status;
        voters.len() < SITE_VOTERS_MAX
            && unreachable.len() <= HOSTS_MAX
            && unready.len() <= VMS_PER_HOST_MAX
            && self.takeovers.len() <= 2 * VMS_PER_HOST_MAX
            && self.revoked.iter().all(LeaseRecord::is_valid)
            && self.events.len() <= SITE_EVENTS_PER_REPORT_MAX
            && self.events.iter().all(|event| event.message.len() <= TEXT_LEN_MAX)
    }
}
