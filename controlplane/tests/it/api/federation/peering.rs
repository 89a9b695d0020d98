//! Creating, changing and ending a peering.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::federation::peer::PeerTokenSpec;
use novacron_protocol::federation::token::PeerToken;
use novacron_protocol::identity::pki::CaPhase;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::version::Version;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::federation::FederationRequest;
use novacron_protocol::{Timestamp, TokenId};
use novacron_transport::ConnectError;
use serde_json::json;

use super::{audit_log, peered};
use crate::api::fixture::{TestMember, TestResponse, eventually};

fn token(member: &TestMember, name: &str) -> String {
    let body = json!({ "name": name, "spec": { "projects": ["default"] } });
    member.post("/peer-tokens", body).expect(201).json["token"].as_str().unwrap().to_owned()
}

fn add(member: &TestMember, name: &str, token: &str) -> TestResponse {
    let spec = json!({ "projects": [], "role": "viewer", "token": token });
    member.post("/peers", json!({ "name": name, "spec": spec }))
}

#[track_caller]
fn assert_refused(response: TestResponse, reason: &str) {
    let detail = response.expect(422).problem().detail;
    assert!(detail.contains(reason), "{detail}");
}

#[test]
fn one_token_peers_both_directions_and_works_once() {
    let [east, west, north] = ["east", "west", "north"].map(TestMember::named);
    let token = token(&east, "far");
    assert!(!east.get("/peer-tokens").json.to_string().contains("novacron-peer1"));
    // A request that fails here must not use the token up.
    add(&west, "west", &token).expect(409);
    add(&east, "itself", &token).expect(409);
    assert_eq!(add(&west, "home", &token).expect(201).json["id"], json!(east.cluster_id()));

    let far = eventually(|| Some(east.get("/peers/far").json).filter(|it| it["reachable"] == true));
    let granted =
        json!({ "projects": ["default"], "role": "operator", "accept_migrations": false });
    assert_eq!((&far["id"], &far["spec"]), (&json!(west.cluster_id()), &granted));
    assert_eq!(west.get("/peers/home").json["spec"]["projects"], json!([]));
    west.get("/vms?cluster=home").expect(200);
    east.get("/vms?cluster=far").expect(404);

    assert_refused(add(&north, "home", &token), "already used");
    assert_eq!(north.get("/peers").json["items"], json!([]));
    eventually(|| audit_log(&east).contains("unknown, revoked or already used").then_some(()));
    assert!(audit_log(&east).contains("is now peer far: role operator in project default"));
    assert!(west.get("/events").json.to_string().contains("peer.created"));

    // The cluster that used the token can finish a peering whose second half was lost.
    west.call("DELETE", "/peers/home", None).expect(204);
    add(&west, "home", &token).expect(201);
}

#[test]
fn expired_revoked_forged_and_malformed_tokens_are_refused() {
    let (east, west) = (TestMember::named("east"), TestMember::named("west"));
    let valid: PeerToken = token(&east, "west").parse().unwrap();
    let forged = PeerToken { secret: Secret([0; 32]), ..valid.clone() };
    assert_refused(add(&west, "east", &forged.to_string()), "unknown");
    assert_refused(add(&west, "east", &valid.to_string()[..40]), "invalid peer token");
    let other_ca = PeerToken { ca_fingerprint: [0; 32], ..valid.clone() };
    let detail = add(&west, "east", &other_ca.to_string()).expect(502).problem().detail;
    assert!(detail.contains("does not belong to the token's cluster"), "{detail}");

    let stored = east.state().store::<PeerTokenSpec>().get(valid.id).unwrap().spec.clone();
    let expired = PeerToken { id: TokenId::from_uuid(uuid::Uuid::now_v7()), ..valid.clone() };
    let spec = PeerTokenSpec { expires_at: Timestamp(1), ..stored };
    east.propose(Command::create(Manifest::new(expired.id, "late".parse().unwrap(), spec)));
    assert_refused(add(&west, "east", &expired.to_string()), "has expired");

    east.call("DELETE", "/peer-tokens/west", None).expect(204);
    assert_refused(add(&west, "east", &valid.to_string()), "revoked");
    assert_eq!(east.state().peer_clusters().count() + west.state().peer_clusters().count(), 0);
}

#[test]
fn nobody_grants_a_peer_more_than_they_have() {
    let east = TestMember::start();
    let rules = json!([{ "verbs": ["read", "write"], "kinds": ["peers"] }]);
    east.post("/roles", json!({ "name": "networker", "spec": { "rules": rules } })).expect(201);
    let ann = east.cluster_user("ann", "networker");
    for (spec, status) in [
        (json!({ "projects": ["default"], "role": "viewer" }), 403),
        (json!({ "projects": [], "accept_migrations": true }), 403),
        (json!({ "projects": [] }), 201),
    ] {
        let body = json!({ "name": "west", "spec": spec });
        east.request("POST", "/peer-tokens").bearer(&ann).send(Some(body)).expect(status);
    }
}

#[test]
fn removed_peer_is_cut_off_and_refused() {
    let (east, west) = peered();
    let dial = || {
        let (addr, cluster) = (west.endpoint.local_addr(), west.cluster_id());
        east.runtime.block_on(east.endpoint.connect_foreign(addr, cluster, None, false))
    };
    let session = dial().unwrap();
    // The RPCs of a cluster's own members are closed even to a peer.
    let keys = east.runtime.block_on(session.call(TrafficClass::Command, &CallRequest::Keys));
    assert!(matches!(keys.unwrap().0, CallResponse::Rejected(CallRejection::Forbidden(_))));
    eventually(|| audit_log(&west).contains("peer east cannot make this request").then_some(()));

    west.call("DELETE", "/peers/east", None).expect(204);
    eventually(|| session.ended());
    let refused = dial();
    assert!(matches!(refused, Err(ConnectError::NotAccepted { .. })), "{refused:?}");
    east.get("/vms?cluster=west").expect(502);
    west.get("/vms?cluster=east").expect(404);
    eventually(|| {
        let error = east.get("/peers/west").json["error"].to_string();
        error.contains("may have removed this cluster").then_some(())
    });
}

#[test]
fn peer_learns_of_a_new_ca_and_rejects_another_clusters() {
    let (east, west) = peered();
    let (next, _) = east.authority.successor().unwrap();
    let rotating = east.authority.trust().clone().rotating_to(next).in_phase(CaPhase::Reissue);
    east.endpoint.identity().set_trust(&rotating).unwrap();
    let known = || west.state().peer_cluster(east.cluster_id()).unwrap().contact().unwrap();
    eventually(|| (known().trust == rotating).then_some(()));
    east.get("/vms?cluster=west").expect(200);

    let mut stolen = known();
    stolen.trust = west.authority.trust().clone();
    stolen.trust.epoch.generation = 9;
    let announce =
        east.federation.links.call(west.cluster_id(), FederationRequest::Announce(stolen));
    let error = east.runtime.block_on(announce).unwrap_err().to_string();
    assert!(error.contains("invalid announcement"), "{error}");
}

#[test]
fn cluster_of_the_first_version_peers_only_after_finalizing() {
    let (old, new) = (TestMember::with_version("old", Version::FIRST), TestMember::named("new"));
    let token = token(&new, "old");
    let rules = json!([{ "verbs": ["read"], "kinds": ["peers"] }]);
    for refused in [
        add(&old, "new", &token),
        old.post("/peer-tokens", json!({ "name": "new", "spec": { "projects": [] } })),
        old.post("/roles", json!({ "name": "reader", "spec": { "rules": rules } })),
    ] {
        let hint = refused.expect(409).problem().hint.unwrap();
        assert!(hint.contains("novacron upgrade finalize"), "{hint}");
    }
    assert_eq!(old.state().version(), Version::FIRST);
    old.call("POST", "/upgrade/finalize", None).expect(200);
    add(&old, "new", &token).expect(201);
}
