//! A shop whose hosts report one by one after the control plane was restored.

use std::fs;

use anyhow::{Context, Result, ensure};
use novacron_protocol::vm::VmStatus;
use novacron_tests::wait;

use super::{LIMIT, with_site};

#[test]
fn site_that_misses_a_restore_keeps_its_failover_and_its_replica() -> Result<()> {
    with_site("shoplate", 2, |site| {
        let (cli, fleet) = (site.lab.cli(), site.lab.fleet());
        let (backup, key) = (site.lab.dir().join("lab.backup"), site.lab.dir().join("backup.key"));
        fs::write(&key, "a key of at least thirty-two characters\n")?;
        let key = key.to_string_lossy();
        cli.run_line(&format!("cluster backup {} --key-file {key}", backup.display()))?;
        let former = site.lose_the_till()?;
        site.lab.hosts[former].power_on()?;
        site.await_protection()?;
        let (owner, guests, created_at) =
            (1 - former, site.processes()?, fleet.vm("till")?.meta.created_at);

        site.lab.hosts[owner].agent.stop(LIMIT)?;
        site.shop.set_uplink(false)?;
        let member = &mut site.lab.members[0];
        member.daemon.kill()?;
        member.wipe()?;
        member.restore(&backup, &["--key-file", &key])?;
        member.daemon.start()?;
        let accepted =
            wait::until("the API", LIMIT, || cli.run_line("cluster accept --force").map(Some))?;
        ensure!(accepted.contains("except in the sites of these hosts"), "{accepted}");

        site.shop.set_uplink(true)?;
        site.await_output("event list", "in the backup have left it")?;
        ensure!(fleet.vm("till")?.state == VmStatus::Unknown);
        let refusal = cli.run_line("vm delete till").err().context("the VM was deleted")?;
        ensure!(format!("{refusal:#}").contains("its site is in recovery mode"), "{refusal:#}");

        site.lab.hosts[owner].agent.start()?;
        site.await_protection()?;
        ensure!(site.processes()? == guests && fleet.vm("till")?.meta.created_at == created_at);
        let trash = cli.run_line("trash list")?;
        ensure!(!trash.contains("replica"), "{trash}");
        Ok(())
    })
}
