//! Tests of a member's responses to unclaimed machines and to forged TPM evidence.

use std::process::Command;

use novacron_controlplane_core::command::HostCommand;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::wire::claim::{ClaimCode, ClaimRequest, MachineFacts, TpmEvidence};
use novacron_protocol::wire::join::{ClaimResponse, JoinResponse};
use novacron_transport::KeyRequest;
use novacron_transport::join::{request_claim, tpm_key_hash};
use novacron_transport::pki::authority::key_digest;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse};

fn machine(tpm: Option<TpmEvidence>) -> (ClaimRequest, Value) {
    let csr = KeyRequest::generate().unwrap().csr().to_vec();
    let code = ClaimCode::of_key(key_digest(&csr).unwrap());
    (ClaimRequest { csr, facts: MachineFacts::default(), tpm }, json!({ "code": code }))
}

fn ask(member: &TestMember, request: &ClaimRequest) -> ClaimResponse {
    let contact = member.get("/unclaimed-hosts").json["contact"].as_str().unwrap().parse().unwrap();
    match member.runtime.block_on(request_claim(&contact, request)).unwrap() {
        JoinResponse::Claim(response) => response,
        other => panic!("{other:?}"),
    }
}

fn claim(member: &TestMember, body: Value) -> TestResponse {
    member.post("/unclaimed-hosts/claim", body)
}

#[test]
fn only_the_claimed_key_gets_in_and_the_others_learn_and_store_nothing() {
    let member = TestMember::named("shops");
    let [(ours, code), (stranger, _)] = [machine(None), machine(None)];
    let events = || member.state().events().iter().count();
    let before = events();
    assert_eq!(
        [ask(&member, &ours), ask(&member, &stranger)],
        [const { ClaimResponse::Unclaimed }; 2]
    );
    assert_eq!(events(), before);

    let body = json!({ "machine": code, "name": "h1" });
    let operator = member.user("olga", "operator");
    member
        .request("POST", "/unclaimed-hosts/claim")
        .bearer(&operator)
        .send(Some(body.clone()))
        .expect(403);
    let token = claim(&member, body.clone()).expect(201).json["id"].take();
    claim(&member, json!({ "machine": code, "name": "h2" })).expect(409);
    member.call("DELETE", &format!("/tokens/{}", token.as_str().unwrap()), None).expect(204);
    assert_eq!(ask(&member, &ours), ClaimResponse::Unclaimed);

    claim(&member, body).expect(201);
    assert_eq!(ask(&member, &stranger), ClaimResponse::Unclaimed);
    for _ in ["the first response", "one after a lost response"] {
        assert!(matches!(ask(&member, &ours), ClaimResponse::Claimed { .. }));
    }
    member.call("POST", "/hosts/h1/revoke", None).expect(200);
    assert_eq!(ask(&member, &ours), ClaimResponse::Unclaimed);
    assert_eq!(member.state().hosts().count(), 1);
}

#[test]
fn an_obstacle_is_shown_to_admins_and_not_to_the_machine() {
    let member = TestMember::named("shops");
    let (request, code) = machine(None);
    claim(&member, json!({ "machine": code, "name": "h1", "offline": true })).expect(201);
    member.host("h1");
    assert_eq!(ask(&member, &request), ClaimResponse::Unclaimed);
    let obstacle = member.get("/unclaimed-hosts").json["items"][0]["obstacle"].take();
    assert!(obstacle.as_str().unwrap().contains("host h1 exists"), "{obstacle}");
}

#[test]
fn a_host_that_returns_is_not_replaced_in_its_next_outage() {
    let member = TestMember::named("shops");
    let (host, (spare, code)) = (member.host("h1"), machine(None));
    let set =
        |link| member.propose(HostCommand::SetConnectivity { hosts: vec![(host, link)] }.into());
    set(Connectivity::Disconnected);
    claim(&member, json!({ "machine": code, "replaces": host, "offline": true })).expect(201);
    set(Connectivity::Connected);
    set(Connectivity::Disconnected);
    assert_eq!(ask(&member, &spare), ClaimResponse::Unclaimed);
}

#[test]
fn knowing_a_registered_tpm_key_admits_nobody() {
    let member = TestMember::named("shops");
    let script = "openssl genrsa 2048 | openssl pkey -pubout -outform der";
    let endorsement_key = Command::new("sh").args(["-c", script]).output().unwrap().stdout;
    let hash = tpm_key_hash(&endorsement_key);
    claim(&member, json!({ "machine": { "tpm_key": hash }, "name": "h1" })).expect(201);
    let mut key_name = [7; 34];
    key_name[..2].copy_from_slice(&[0, 0x0b]);
    for answer in [None, Some(Secret([0; 32]))] {
        let (request, _) = machine(Some(TpmEvidence {
            endorsement_key: endorsement_key.clone(),
            key_name,
            answer,
        }));
        assert!(matches!(ask(&member, &request), ClaimResponse::TpmChallenge(_)));
    }
    assert_eq!(member.state().hosts().count(), 0);
}
