//! A revoked host is locked out by the members and by its site, and so are its keys after a rejoin.

use std::fs;

use anyhow::{Result, ensure};
use novacron_api::token::TokenCreated;
use novacron_tests::lab::copies::CopyMonitor;
use novacron_tests::wait;

use super::{LIMIT, TestSite, with_site};

#[test]
fn revoked_host_loses_its_vms_and_its_key_stays_locked_out_after_a_rejoin() -> Result<()> {
    with_site("revoke", 2, |site| {
        let (cli, watch, stolen) = (site.lab.cli(), site.watch(), site.await_host(&site.till)?);
        let name = site.lab.hosts[stolen].name();
        let identity = site.lab.hosts[stolen].data().join("identity.pem");
        let stolen_key = fs::read(&identity)?;

        let report = cli.run_line(&format!("host revoke {name}"))?;
        ensure!(report.lines().any(|it| it.starts_with("vm") && it.contains("till")), "{report}");
        // The agent runs on, so the VM moves only if its peer has stopped granting it a lease.
        wait::for_true(
            "the VM to fail over",
            LIMIT,
            || Ok(site.await_host(&site.till)? != stolen),
        )?;
        await_refusals(site, stolen, 1)?;
        site.await_output("host list", "revoked")?;
        site.await_output("audit list -A", "/revoke")?;
        ensure!(cli.run_line(&format!("host revoke {name}"))?.contains("till"));

        let token = cli.json::<TokenCreated>(&["host", "replace", &name])?.text;
        site.lab.hosts[stolen].agent.kill()?;
        site.lab.hosts[stolen].join_again(&token)?;
        let new_key = fs::read(&identity)?;
        fs::write(&identity, stolen_key)?;
        site.lab.hosts[stolen].agent.start()?;
        await_refusals(site, stolen, 2)?;

        site.lab.hosts[stolen].agent.kill()?;
        fs::write(&identity, new_key)?;
        site.lab.hosts[stolen].agent.start()?;
        site.await_protection()?;
        watch.iter().try_for_each(CopyMonitor::check)
    })
}

/// Waits until `count` runs of the agent of `host` have been refused by the member.
fn await_refusals(site: &TestSite, host: usize, count: usize) -> Result<()> {
    wait::for_true("the agent to be refused", LIMIT, || {
        Ok(site.lab.hosts[host].agent.count_in_log("this host was revoked")? >= count)
    })
}
