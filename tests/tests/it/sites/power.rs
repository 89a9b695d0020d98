//! A shop's hosts use each other's BMCs.

use std::fs;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::bmc::{IpmiSimulator, PASSWORD, USER};
use novacron_tests::lab::copies::CopyMonitor;
use novacron_tests::lab::shop::GATEWAY;
use novacron_tests::wait;

use super::{FAILED_OVER, LIMIT, TestSite, with_site};

/// Runs `change`, and waits until each host has got a new desired set.
fn deliver(site: &TestSite, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let counts = || -> Result<Vec<usize>> {
        site.lab.hosts.iter().map(|it| it.agent.count_in_log("accepted VM assignments")).collect()
    };
    let before = counts()?;
    change()?;
    wait::for_true("the hosts to hear of the change", LIMIT, || {
        Ok(counts()?.iter().zip(&before).all(|(now, before)| now > before))
    })
}

fn set_bmc(site: &TestSite, host: &str) -> Result<()> {
    let file = site.lab.dir().join("password");
    fs::write(&file, PASSWORD)?;
    let line = format!("host bmc {host} --ipmi {GATEWAY} --user {USER} --cipher-suite 3");
    let mut command = site.lab.cli().command(&Vec::from_iter(line.split(' ')));
    let output = command.stdin(fs::File::open(&file)?).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn two_hosts_fail_over_without_their_uplink_only_if_the_bmc_says_off() -> Result<()> {
    with_site("shopbmc", 2, |site| {
        let (cli, lost) = (site.lab.cli(), site.await_host(&site.till)?);
        let (name, other) = (site.lab.hosts[lost].name(), 1 - lost);
        let (entry, dir) = (site.shop.router.entry(), site.lab.dir().join("bmc"));
        let mut bmc = IpmiSimulator::start(entry, (GATEWAY, 623).into(), &dir)?;
        deliver(site, || set_bmc(site, &name))?;
        site.await_output(&format!("host power status {name}"), "is on")?;
        let refusal = cli.run_line(&format!("host fence {name}")).err();
        ensure!(refusal.context("a running host was fenced")?.to_string().contains("--force"));
        bmc.set_power("0")?;
        let refusal = set_bmc(site, &name).err().context("another machine's BMC was accepted")?;
        ensure!(refusal.to_string().contains("the running host is off"), "{refusal}");

        bmc.daemon.kill()?;
        let watch = site.watch();
        site.shop.set_uplink(false)?;
        site.expect_no_change(FAILED_OVER * 2 / 3)?;
        site.lab.hosts[lost].power_off()?;
        wait::for_true("the BMC to time out", LIMIT, || {
            Ok(site.lab.hosts[other].agent.count_in_log("cannot ask the BMC")? > 0)
        })?;
        ensure!(site.copies(&site.till)?.is_empty(), "a silent BMC was taken for off");
        bmc.daemon.start()?;
        ensure!(site.await_host(&site.till)? == other && bmc.switches().is_empty());

        site.shop.set_uplink(true)?;
        site.await_output("event list", &format!("the BMC of host {name} reported"))?;
        site.await_output(&format!("host power on {name}"), "is on")?;
        cli.run_line(&format!("host fence {name}"))?;
        ensure!(bmc.switches().ends_with("10"));
        site.await_output("event list", &format!("host {name} confirmed down"))?;
        site.await_output("audit list -o json", "/fence")?;
        for line in ["host list -o json", "event list -o json", "audit list -o json"] {
            ensure!(!cli.run_line(line)?.contains(PASSWORD), "{line}");
        }
        ensure!(site.lab.hosts[other].agent.count_in_log(PASSWORD)? == 0);
        watch.iter().try_for_each(CopyMonitor::check)
    })
}
