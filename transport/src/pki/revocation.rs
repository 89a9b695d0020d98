//! The certificate revocation list.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{MemberId, Timestamp};

use crate::pki::certificate::{PeerCertificate, Serial};

/// Certificates and peers that are refused, and whose live sessions are closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevokedSet {
    pub serials: BTreeSet<Serial>,
    pub peers: BTreeSet<Peer>,
    /// The oldest valid [`PeerCertificate::enrolment`] of each host that has rejoined or is revoked.
    pub replaced: BTreeMap<Peer, Timestamp>,
    /// Lowest valid ID of a control-plane member. Restoring the control plane from a backup raises
    /// this ID, which revokes the certificates of all earlier members.
    pub first_member: MemberId,
}

impl RevokedSet {
    /// Returns whether `certificate` is revoked.
    pub fn covers(&self, certificate: &PeerCertificate) -> bool {
        let is_replaced = |oldest: &Timestamp| certificate.enrolment < *oldest;
        let is_lost = matches!(certificate.peer, Peer::Member(id) if id < self.first_member);
        is_lost
            || self.serials.contains(&certificate.serial)
            || self.peers.contains(&certificate.peer)
            || self.replaced.get(&certificate.peer).is_some_and(is_replaced)
    }
}
