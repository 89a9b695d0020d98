//! Tests of "used by" and of the order of kinds.

use serde_json::json;

use crate::api::fixture::TestMember;

#[test]
fn network_of_an_empty_group_is_listed_as_used_and_cannot_be_deleted() {
    let member = TestMember::start();
    let network = json!({ "link": { "type": "nat" }, "subnets": [{ "cidr": "10.9.0.0/24" }] });
    member.post("/networks", json!({ "name": "lan", "spec": network })).expect(201);
    let image = member.image("debian");
    let template =
        json!({ "image": image, "cpus": 1, "memory": 1 << 28, "networks": [{ "network": "lan" }] });
    let group = json!({ "name": "web", "spec": { "template": template, "size": 0 } });
    member.post("/instance-groups", group).expect(201);

    let user = json!({ "kind": "instance-group", "project": "default", "name": "web", "blocks_deletion": true });
    assert_eq!(
        member.get("/networks/lan/used-by").expect(200).json,
        json!({ "items": [user], "omitted": 0 })
    );
    let refusal = member.call("DELETE", "/networks/lan", None).expect(409).json;
    assert_eq!(
        refusal["detail"],
        "cannot delete network lan: instance group web of project default uses it"
    );

    let rules = json!([{ "verbs": ["read"], "kinds": ["networks"] }]);
    member.post("/roles", json!({ "name": "cabling", "spec": { "rules": rules } })).expect(201);
    let token = member.cluster_user("ann", "cabling");
    assert_eq!(
        member.request("GET", "/networks/lan/used-by").bearer(&token).send(None).expect(200).json,
        json!({ "items": [], "omitted": 1 })
    );
}

#[test]
fn kinds_follow_those_that_they_refer_to() {
    let kinds = TestMember::start().get("/kinds").expect(200).json;
    let position = |name: &str| {
        kinds.as_array().unwrap().iter().position(|kind| kind["name"] == name).unwrap()
    };
    assert!(position("secret") < position("host"));
    assert!(position("network") < position("vm"));
}
