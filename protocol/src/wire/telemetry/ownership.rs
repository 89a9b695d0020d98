//! Chooses the members that store a source's history, by rendezvous hashing (Thaler and
//! Ravishankar, 1998). Adding or removing a member affects only the sources that it owns.

use std::cmp::Reverse;

use crate::wire::hello::Peer;
use crate::{Digest, MemberId};

/// Returns the best two of `members` for `source`, best first. A member ranks first for itself.
pub fn owners(source: Peer, members: &[MemberId]) -> Vec<MemberId> {
    let mut ranked = members.to_vec();
    ranked.sort_by_cached_key(|&member| {
        Reverse((source == Peer::Member(member), weight(source, member)))
    });
    ranked.dedup();
    ranked.truncate(2);
    ranked
}

fn weight(source: Peer, member: MemberId) -> [u8; 32] {
    let mut bytes = [0; 24];
    match source {
        Peer::Host(id) => bytes[..16].copy_from_slice(id.as_bytes()),
        Peer::Member(id) => bytes[..8].copy_from_slice(&id.0.to_le_bytes()),
    }
    bytes[16..].copy_from_slice(&member.0.to_le_bytes());
    Digest::of(&bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> impl Iterator<Item = Peer> {
        (0..3000)
            .map(|id| Peer::Host(format!("00000000-0000-4000-8000-{id:012x}").parse().unwrap()))
    }

    #[test]
    fn hosts_spread_evenly_and_members_own_themselves() {
        let members = [1, 2, 3].map(MemberId);
        for member in members {
            let share = hosts().filter(|host| owners(*host, &members)[0] == member).count();
            assert!((900..1100).contains(&share), "{member} takes {share} of 3000");
            assert_eq!(owners(Peer::Member(member), &members)[0], member);
        }
    }

    #[test]
    fn surviving_owner_ranks_first_after_a_member_is_removed() {
        for host in hosts() {
            let mut before = owners(host, &[1, 2, 3, 4].map(MemberId));
            assert_eq!(before.len(), 2);
            before.retain(|member| *member != MemberId(2));
            assert!(owners(host, &[4, 1, 3].map(MemberId)).starts_with(&before));
        }
    }
}
