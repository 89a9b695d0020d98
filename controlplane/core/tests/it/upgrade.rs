//! Tests of cluster version upgrades.

use crate::fixture::{Fixture, addresses, name, redemption};
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::Redemption;
use novacron_controlplane_core::controllers::upgrade;
use novacron_protocol::MemberId;
use novacron_protocol::version::Version;
use novacron_protocol::wire::join_token::JoinRole;

#[test]
fn cluster_version_follows_the_oldest_member_and_never_decreases() {
    let mut lab = Fixture::new();
    let token = lab.token(70, JoinRole::Member, 1);
    let (role, member) = (JoinRole::Member, Some(addresses(2)));
    let second = Redemption { role, member, name: name("m2"), ..redemption(token, 42) };
    lab.apply(Command::Redeem(second)).unwrap();
    let next = |lab: &Fixture, second: Option<u16>| {
        let negotiated = |id| if id == MemberId(1) { Some(9) } else { second };
        upgrade::reconcile(&lab.state, |id| negotiated(id).map(Version))
    };
    assert_eq!(next(&lab, None), None);
    assert_eq!(next(&lab, Some(6)), None, "that one could not read the upgrade itself");
    let upgrade = next(&lab, Some(8)).unwrap();
    lab.apply(upgrade).unwrap();
    assert_eq!(lab.state.version(), Version(8));
    assert_eq!((next(&lab, Some(8)), next(&lab, Some(7))), (None, None));
    lab.apply(Command::Upgrade { to: Version(7) }).unwrap();
    assert_eq!(lab.state.version(), Version(8));
}
