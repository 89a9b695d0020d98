//! A host whose certificate expired re-enrols by itself. With a rejoin token, even a host that lost
//! its disk gets its old ID back.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::host::Connectivity;
use novacron_tests::lab::agent;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use novacron_transport::{ClusterAuthority, KeyRequest, renew};

#[test]
fn host_rejoins_under_its_old_id() -> Result<()> {
    let plan = Plan { name: "rejoin".to_owned(), members: 1, hosts: 2, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        let before = fleet.host("h1")?;

        switch_off(lab)?;
        let identity = lab.hosts[0].data().join("identity.pem");
        let first = fs::read(&identity)?;
        let other = agent::host_token(&lab.cli())?;
        let refused =
            lab.hosts[0].join_again(&other).err().context("an ordinary join token was accepted")?;
        ensure!(
            format!("{refused:#}").contains("--host h1"),
            "error lacks the rejoin hint: {refused:#}"
        );
        ensure!(fs::read(&identity)? == first, "a rejected join changed the identity");

        let token = agent::rejoin_token(&lab.cli(), "h1")?;
        lab.hosts[0].join_again(&token)?;
        ensure!(fs::read(&identity)? != first, "the certificate is the old one");
        lab.hosts[0].agent.start()?;
        wait_for(lab, Connectivity::Connected)?;
        ensure!(fleet.host("h1")?.meta.id == before.meta.id && fleet.hosts()?.len() == 2);

        // A host that lost its data directory gets its old ID back by joining with a rejoin token.
        switch_off(lab)?;
        fs::remove_dir_all(lab.hosts[0].data())?;
        let token = agent::rejoin_token(&lab.cli(), "h1")?;
        lab.hosts[0].join(&token)?;
        lab.hosts[0].agent.start()?;
        wait_for(lab, Connectivity::Connected)?;
        ensure!(fleet.host("h1")?.meta.id == before.meta.id && fleet.hosts()?.len() == 2);
        Ok(())
    })
}

#[test]
fn host_with_an_expired_certificate_reenrols_unless_it_was_removed() -> Result<()> {
    let plan = Plan { name: "reenrol".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let id = lab.fleet().host("h1")?.meta.id;
        let context = lab.members[0].admin_context();
        let ca = ClusterAuthority::load(context.parent().context("no data directory")?)?;
        let key = KeyRequest::generate()?;
        let certificate = ca.sign_host(key.csr(), id, Duration::ZERO)?;
        let expired = key.into_identity(&certificate, ca.certificate())?;
        let data = lab.hosts[0].data().to_owned();

        // A host counts as disconnected after 10 s, which is past the certificate's last second.
        switch_off(lab)?;
        ensure!(renew::has_expired(&expired));
        expired.save(&data)?;
        lab.hosts[0].agent.start()?;
        wait_for(lab, Connectivity::Connected)?;
        ensure!(lab.cli().run(&["event", "list"])?.contains("h1 re-enrolled"));

        doctor_names_a_wrong_clock(lab)?;

        lab.hosts[0].agent.kill()?;
        lab.cli().run(&["host", "remove", "h1"])?;
        expired.save(&data)?;
        lab.hosts[0].agent.start()?;
        wait::for_true("the re-enrolment to be rejected", LIMIT, || {
            Ok(lab.hosts[0].agent.tail().contains(&format!("host {id} is revoked")))
        })
    })
}

fn doctor_names_a_wrong_clock(lab: &mut Lab) -> Result<()> {
    ensure!(!lab.cli().run_line("doctor")?.contains("the clock is wrong"));
    lab.hosts[0].agent.kill()?;
    lab.hosts[0].agent.shift_clock("-400d");
    lab.hosts[0].agent.start()?;
    lab.hosts[0].agent.shift_clock("+0");
    wait::for_true("doctor to name the clock", LIMIT, || {
        Ok(lab.cli().run_line("doctor")?.contains("the clock is wrong on host h1"))
    })
}

fn switch_off(lab: &mut Lab) -> Result<()> {
    lab.hosts[0].agent.kill()?;
    wait_for(lab, Connectivity::Disconnected)
}

fn wait_for(lab: &Lab, connectivity: Connectivity) -> Result<()> {
    let fleet = lab.fleet();
    wait::for_true(&format!("h1 to be {connectivity}"), LIMIT, || {
        Ok(fleet.host("h1")?.connectivity == connectivity)
    })
}

const LIMIT: Duration = Duration::from_secs(240);
