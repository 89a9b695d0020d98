//! A machine without libvirt is the third voter of two hosts.

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::Lab;
use novacron_tests::lab::copies::CopyMonitor;

use super::with_prepared_site;

/// The position of h3 among the lab's hosts.
const WITNESS: usize = 2;

#[test]
fn two_hosts_and_a_witness_host_fail_over_without_their_uplink() -> Result<()> {
    let prepare = |lab: &mut Lab| lab.hosts[WITNESS].set_witness();
    with_prepared_site("shopwit", 3, prepare, |site| {
        let (cli, watch) = (site.lab.cli(), site.watch());
        site.lab.hosts[WITNESS].setup("check", &[])?;
        for command in ["host list", "site show shop"] {
            let output = cli.run_line(command)?;
            let is_marked = |line: &str| line.starts_with("h3") && line.contains("(witness)");
            ensure!(output.lines().any(is_marked), "{output}");
        }
        let refusal = cli.run_line("vm migrate kiosk --to h3").err();
        let refusal = refusal.context("a VM migrated to the witness host")?;
        ensure!(refusal.to_string().contains("it is a witness host"), "{refusal}");

        site.lab.hosts[WITNESS].agent.kill()?;
        site.await_output("site show shop", "yes, while the uplink is up")?;
        site.lab.hosts[WITNESS].agent.start()?;
        site.await_protection()?;

        site.shop.set_uplink(false)?;
        let lost = site.lose_the_till()?;
        ensure!(site.await_host(&site.kiosk)? == 1 - lost);
        ensure!(site.lab.hosts[WITNESS].files_about(&site.till)?.is_empty());
        watch.iter().try_for_each(CopyMonitor::check)
    })
}
