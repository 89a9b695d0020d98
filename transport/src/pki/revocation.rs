//! The certificate revocation list.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{MemberId, Millis, Timestamp};

use crate::pki::certificate::{PeerCertificate, Serial};

/// Certificates and peers that are refused, and whose live sessions are closed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevokedSet {
    pub serials: BTreeSet<Serial>,
    pub peers: BTreeSet<Peer>,
    /// Peers that rejoined with a new key, and when. Their older certificates are rejected.
    pub replaced: BTreeMap<Peer, Timestamp>,
    /// Lowest valid ID of a control-plane member. Restoring the control plane from a backup raises
    /// this ID, which revokes the certificates of all earlier members.
    pub first_member: MemberId,
}

/// When a peer rejoins with a new key, its old certificates are revoked. A certificate counts as
/// old if its `not_before` precedes the rejoin by more than this margin. The margin protects the
/// new certificate, whose `not_before` is set slightly in the past and may come from a skewed
/// clock.
const CLOCK_TOLERANCE: Millis = Millis(10 * 60 * 1000);

impl RevokedSet {
    /// Returns whether `certificate` is revoked.
    pub fn covers(&self, certificate: &PeerCertificate) -> bool {
        let is_replaced = |at: &Timestamp| certificate.not_before + CLOCK_TOLERANCE < *at;
        let is_lost = matches!(certificate.peer, Peer::Member(id) if id < self.first_member);
        is_lost
            || self.serials.contains(&certificate.serial)
            || self.peers.contains(&certificate.peer)
            || self.replaced.get(&certificate.peer).is_some_and(is_replaced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacement_revokes_only_older_certificates() {
        const HOUR_MS: u64 = 3_600_000;
        const CLUSTER: &str = "00000000-0000-4000-8000-000000000009";
        let host = |n| Peer::Host(format!("00000000-0000-4000-8000-{n:012x}").parse().unwrap());
        let made_at = |peer, hour: u64| PeerCertificate {
            cluster: CLUSTER.parse().unwrap(),
            peer,
            serial: Serial([1; 16]),
            issuer: novacron_protocol::Digest([2; 32]),
            not_before: Timestamp(hour * HOUR_MS),
            not_after: Timestamp((hour + 168) * HOUR_MS),
        };
        let replaced = [(host(1), Timestamp(5 * HOUR_MS))].into();
        let revoked = RevokedSet { replaced, ..RevokedSet::default() };
        assert!(revoked.covers(&made_at(host(1), 4)));
        assert!(!revoked.covers(&made_at(host(1), 5)), "the new certificate");
        assert!(!revoked.covers(&made_at(host(2), 4)), "another host's certificate");
    }
}
