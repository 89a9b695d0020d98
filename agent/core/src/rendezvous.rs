//! Chooses the control-plane member to which a host sends its telemetry. Uses rendezvous hashing
//! (Thaler and Ravishankar, 1998).
//!
//! The hosts spread evenly over the members without coordinating. When a member is added or
//! removed, only the hosts that map to that member change their choice.

use novacron_protocol::{Digest, HostId, MemberId};

/// Returns the control-plane member to which `host` sends its telemetry, or `None` if `members` is
/// empty.
pub fn choose(host: HostId, members: impl IntoIterator<Item = MemberId>) -> Option<MemberId> {
    members.into_iter().max_by_key(|member| (weight(host, *member), *member))
}

fn weight(host: HostId, member: MemberId) -> [u8; 32] {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(host.as_bytes());
    bytes[16..].copy_from_slice(&member.0.to_le_bytes());
    Digest::of(&bytes).0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts() -> impl Iterator<Item = HostId> {
        (0..3000).map(|id| format!("00000000-0000-4000-8000-{id:012x}").parse().unwrap())
    }

    #[test]
    fn hosts_spread_evenly_over_members() {
        let members = [1, 2, 3].map(MemberId);
        for member in members {
            let share = hosts().filter(|host| choose(*host, members) == Some(member)).count();
            assert!((900..1100).contains(&share), "{member} takes {share} of 3000");
        }
        assert_eq!(hosts().find_map(|host| choose(host, [])), None);
    }

    #[test]
    fn removing_a_member_reassigns_only_its_hosts() {
        for host in hosts() {
            let before = choose(host, [1, 2, 3].map(MemberId));
            let after = choose(host, [1, 3].map(MemberId));
            assert!(before == after || before == Some(MemberId(2)));
        }
    }
}
