//! Peer tokens, grants and announcements.

use novacron_controlplane_core::command::{Manifest, PeerCommand, PeerRedemption};
use novacron_controlplane_core::resources::federation::peer::{PeerClusterSpec, PeerTokenSpec};
use novacron_controlplane_core::resources::identity::access::{BuiltInRole, RoleSpec};
use novacron_controlplane_core::resources::identity::project::ProjectSpec;
use novacron_controlplane_core::{Command, RejectionCode, State};
use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::identity::access::{AccessKind, PermissionRule, Verb};
use novacron_protocol::identity::pki::{CaCertificates, CaPhase, TrustBundle};
use novacron_protocol::version::Version;
use novacron_protocol::wire::federation::ForwardedUser;
use novacron_protocol::{ClusterId, Digest, Millis, ObjectId, TokenId, UserId};

use super::{add_peer, contact, grant};
use crate::fixture::{Fixture, SECRET, code, id, name};

fn token(lab: &Fixture, n: u128, peer: &str) -> Command {
    let expires_at = lab.clock() + Millis(60_000);
    let spec = PeerTokenSpec { grant: grant(&["default"]), secret: SECRET, expires_at };
    Command::create(Manifest::new(TokenId::from_uuid(id(n)), name(peer), spec))
}

fn redemption(token: u128, cluster: u128) -> PeerRedemption {
    let (token, cluster) = (TokenId::from_uuid(id(token)), ClusterId::from_uuid(id(cluster)));
    PeerRedemption { token, secret: SECRET, cluster, contact: contact() }
}

#[test]
fn a_token_admits_one_cluster_once() {
    let mut lab = Fixture::new();
    lab.apply(token(&lab, 1, "west")).unwrap();
    let guess = PeerRedemption { secret: Digest([0; 32]), ..redemption(1, 50) };
    assert_eq!(code(lab.apply(PeerCommand::Redeem(guess))), RejectionCode::TokenUnknown);
    assert_eq!(code(lab.apply(PeerCommand::Redeem(redemption(1, 9)))), RejectionCode::Conflict);

    let first = lab.apply(PeerCommand::Redeem(redemption(1, 50))).unwrap();
    assert_eq!(lab.apply(PeerCommand::Redeem(redemption(1, 50))), Ok(first), "a retry");
    let west = lab.state.peer_cluster_named(&name("west")).unwrap().clone();
    assert_eq!((&west.spec, west.contact()), (&grant(&["default"]), Some(contact())));
    assert_eq!(State::from_snapshot(&lab.state.to_snapshot().unwrap()).unwrap(), lab.state);

    let other_ca = PeerContact { trust: TrustBundle::first(vec![2]), ..contact() };
    for reuse in [redemption(1, 51), PeerRedemption { contact: other_ca, ..redemption(1, 50) }] {
        assert_eq!(code(lab.apply(PeerCommand::Redeem(reuse))), RejectionCode::TokenUnknown);
    }
    lab.apply(PeerCommand::Remove { peer: west.meta.id, force: false, expected: None }).unwrap();
    let again = lab.apply(PeerCommand::Redeem(redemption(1, 50)));
    assert_eq!(code(again), RejectionCode::TokenUnknown, "after the removal");
}

#[test]
fn an_expired_token_is_refused_and_gives_up_its_name() {
    let mut lab = Fixture::new();
    lab.apply(token(&lab, 1, "west")).unwrap();
    assert_eq!(code(lab.apply(token(&lab, 2, "west"))), RejectionCode::NameTaken);
    lab.now += 60;
    let late = lab.apply(PeerCommand::Redeem(redemption(1, 50)));
    assert_eq!(code(late), RejectionCode::TokenExpired);
    lab.apply(token(&lab, 2, "west")).unwrap();
}

#[test]
fn a_token_cannot_replace_a_peer_or_take_an_ambiguous_name() {
    let mut lab = Fixture::new();
    let west = add_peer(&mut lab, "west", &[]);
    for taken in ["west", "lab", "auto"] {
        assert_eq!(code(lab.apply(token(&lab, 1, taken))), RejectionCode::NameTaken, "{taken}");
    }
    lab.apply(token(&lab, 1, "north")).unwrap();
    let impostor = PeerRedemption { cluster: west, ..redemption(1, 0) };
    assert_eq!(code(lab.apply(PeerCommand::Redeem(impostor))), RejectionCode::Conflict);
}

#[test]
fn a_forwarded_user_has_only_what_both_clusters_allow_in_one_project() {
    let mut lab = Fixture::new();
    let shop = Manifest::new(ObjectId::from_uuid(id(30)), name("shop"), ProjectSpec::default());
    lab.apply(Command::create(shop)).unwrap();
    let west = add_peer(&mut lab, "west", &["default", "shop"]);
    let spec = PeerClusterSpec { role: name("admin"), ..grant(&["default", "shop"]) };
    lab.apply(Command::update(Manifest::new(west, name("west"), spec), None)).unwrap();
    // The peer claims that its user is this cluster's admin.
    let claimed = |role: BuiltInRole| ForwardedUser {
        id: UserId::from_uuid(id(8)),
        name: name("admin"),
        project: name("shop"),
        permissions: role.permissions().to_rules(),
    };
    let admin = lab.state.forwarded_principal(west, &claimed(BuiltInRole::Admin)).unwrap();
    let viewer = lab.state.forwarded_principal(west, &claimed(BuiltInRole::Viewer)).unwrap();
    assert!(lab.state.user(admin.user).is_none());
    let allows = |who, verb, kind| lab.state.allows(who, verb, kind, Some(&name("shop")));
    assert!(allows(&admin, Verb::Write, AccessKind::Vms));
    assert!(allows(&viewer, Verb::Read, AccessKind::Vms));
    assert!(!allows(&viewer, Verb::Write, AccessKind::Vms));
    use AccessKind::{Bindings, HostBridges, HostDevices, Hosts, Peers, Schedules, Users};
    for kind in [Bindings, HostBridges, HostDevices, Hosts, Peers, Schedules, Users] {
        assert!(!allows(&admin, Verb::Write, kind), "{kind}");
    }
    for elsewhere in [None, Some(&name("default"))] {
        assert_eq!(lab.state.permissions(&admin, elsewhere).to_rules(), []);
    }
    let deleted = lab.apply(Command::delete::<ProjectSpec>(ObjectId::from_uuid(id(30)), None));
    assert!(deleted.unwrap_err().message.contains("peer west uses it"));
    lab.apply(PeerCommand::Remove { peer: west, force: false, expected: None }).unwrap();
    assert_eq!(lab.state.permissions(&admin, Some(&name("shop"))).to_rules(), []);
}

#[test]
fn an_announcement_cannot_bring_back_a_retired_ca() {
    let mut lab = Fixture::new();
    let peer = add_peer(&mut lab, "west", &[]);
    let announce =
        |trust| PeerCommand::Refresh { peer, contact: PeerContact { trust, ..contact() } };
    let rotating = contact().trust.rotating_to(CaCertificates { root: vec![2], cross: None });
    let rotated = rotating.clone().in_phase(CaPhase::Stable);
    lab.apply(announce(rotated.clone())).unwrap();
    for older in [rotating, contact().trust] {
        assert_eq!(code(lab.apply(announce(older))), RejectionCode::Conflict);
    }
    assert_eq!(lab.state.peer_cluster(peer).unwrap().trust(), Some(&rotated));
}

#[test]
fn a_role_that_names_peers_needs_the_version_that_knows_them() {
    let version = |kind| {
        let spec =
            RoleSpec { rules: vec![PermissionRule { verbs: vec![Verb::Read], kinds: vec![kind] }] };
        Command::create(Manifest::new(ObjectId::from_uuid(id(1)), name("reader"), spec)).version()
    };
    assert_eq!(version(AccessKind::Vms), Version::FIRST);
    assert_eq!(version(AccessKind::Peers), Version::FEDERATION);
}
