//! Tests of unattended cluster formation.

use super::fixture::{MemberFleet, eventually};

const SECRET: &str = "a shared secret of at least thirty-two characters";

fn wait_for_log(fleet: &MemberFleet, number: u8, text: &str) {
    eventually(text, || fleet.log_of(number).contains(text).then_some(()));
}

/// Waits until the cluster consists of three voters, of which the newest has the id `last`.
fn wait_for_voters(fleet: &MemberFleet, last: u64) {
    eventually("three voters", || {
        let members = fleet.members_seen();
        let is_settled = members.len() == 3 && members.iter().all(|it| it["role"] == "voter");
        (is_settled && members.iter().any(|it| it["id"] == last)).then_some(())
    });
}

#[test]
fn members_form_a_cluster_and_the_first_rejoins_after_losing_its_data() {
    let mut fleet = MemberFleet::form(SECRET);
    wait_for_voters(&fleet, 3);

    // Neither unreachable members nor those with another secret count as empty.
    fleet.kill(1);
    fleet.kill(2);
    fleet.erase(1);
    fleet.set_bootstrap_secret(1, &SECRET.to_uppercase());
    fleet.start(1);
    wait_for_log(&fleet, 1, "authentication failed");
    fleet.set_bootstrap_secret(1, SECRET);
    fleet.start(2);
    wait_for_voters(&fleet, 4);
    assert_eq!(fleet.id_of(1), Some(4));
    assert_eq!(fleet.log_of(1).matches("created a new cluster").count(), 1);
}
