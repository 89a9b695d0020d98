//! Tests of cluster version upgrades.

use novacron_controlplane_core::command::{ClusterCommand, Redemption};
use novacron_controlplane_core::controllers::upgrade;
use novacron_protocol::MemberId;
use novacron_protocol::version::Version;
use novacron_protocol::wire::join_token::JoinRole;

use crate::fixture::{Fixture, addresses, name, redemption};

#[test]
fn cluster_version_follows_the_oldest_member_and_never_decreases() {
    let mut lab = Fixture::new();
    let token = lab.token(70, JoinRole::Member, 1);
    let (role, member) = (JoinRole::Member, Some(addresses(2)));
    let second = Redemption { role, member, name: name("m2"), ..redemption(token, 42) };
    lab.apply(ClusterCommand::Redeem(second)).unwrap();
    let next = |lab: &Fixture, second: Option<u16>| {
        let negotiated = |id| if id == MemberId(1) { Some(9) } else { second };
        upgrade::reconcile(&lab.state, |id| negotiated(id).map(Version))
    };
    assert_eq!(next(&lab, None), None);
    assert_eq!(next(&lab, Some(1)), None, "one member still runs the first release");
    let upgrade = next(&lab, Some(8)).unwrap();
    lab.apply(upgrade).unwrap();
    assert_eq!(lab.state.version(), Version(8));
    assert_eq!((next(&lab, Some(8)), next(&lab, Some(7))), (None, None));
    lab.apply(ClusterCommand::Upgrade { to: Version(7) }).unwrap();
    assert_eq!(lab.state.version(), Version(8));
}
