//! A host with a fixed line and a metered modem.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::Shop;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, two_uplinks};
use novacron_tests::wait;

use super::LIMIT;

const UPLINKS: &str = "[{ interface = 'eth0' }, { interface = 'wwan0', metered = true }]";

fn await_transfer(uplink: &Shop) -> Result<()> {
    let before = uplink.uplink_bytes()?;
    wait::for_true("a megabyte", LIMIT, || Ok(uplink.uplink_bytes()? > before + 1_000_000))
}

fn await_line(lab: &Lab, text: &str) -> Result<()> {
    wait::for_true(text, LIMIT, || {
        let shown = lab.cli().run_line("site uplink shop")?;
        ensure!(shown.contains(text), "{shown}");
        Ok(true)
    })
}

#[test]
fn migration_and_console_move_to_the_second_uplink_and_back() -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let plan = Plan { name: "lte".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_for_test(plan)?;
        let ([line, modem], mut echo) = two_uplinks::start(&mut lab, UPLINKS, &["moved"])?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        cli.run_line("vm migrate moved --to h2 --detach")?;
        await_transfer(&line)?;
        ensure!(modem.uplink_bytes()? < 20_000, "{} bytes on the modem", modem.uplink_bytes()?);

        line.set_uplink(false)?;
        echo.round_trip()?;
        await_transfer(&modem)?;
        await_line(&lab, "h1 eth0: failed")?;
        line.set_uplink(true)?;
        await_transfer(&line)?;
        echo.round_trip()?;

        let lossy =
            "type filter hook forward priority -10; iifname lan numgen random mod 2 0 drop;";
        line.shell(&format!("nft 'table ip lossy {{ chain drops {{ {lossy} }}; }}'"))?;
        await_transfer(&modem)?;
        modem.shell("tc qdisc delete dev eth0 root")?;
        wait::for_true("the migration", LIMIT, || {
            let vm = fleet.vm("moved")?;
            Ok(vm.migration.is_none() && vm.host.is_some_and(|it| it.name.as_str() == "h2"))
        })?;

        // A backup waits for the line.
        lab.add_repository()?;
        lab.guest_shell("desk", "dd if=/dev/urandom of=/dev/vdb bs=1M count=4 conv=fsync")?;
        let before = modem.uplink_bytes()?;
        cli.run_line("backup create desk --detach")?;
        await_line(&lab, "default/desk")?;
        thread::sleep(Duration::from_secs(5));
        let used = modem.uplink_bytes()? - before;
        ensure!(used < 500_000, "{used} bytes on the modem");
        line.shell("nft delete table ip lossy")?;
        await_transfer(&line)?;
        await_line(&lab, "h1 wwan0: standby")?;
        echo.round_trip()?;
        drop(echo);
        lab.take_down()
    })
}
