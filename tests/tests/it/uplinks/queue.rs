//! Transfers of several classes share the cap of one site.

use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};
use novacron_api::site::SiteUplinkView;
use novacron_protocol::site::transfer::TransferClass;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::Shop;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use super::LIMIT;

const CAP_BYTES_PER_S: f64 = 500_000.0;

#[test]
fn backup_replica_and_migration_stay_within_the_cap_and_are_listed() -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let plan = Plan { name: "queue".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_for_test(plan)?;
        let shop = Shop::create(&lab, &[1])?;
        shop.meter_uplink()?;
        lab.hosts[0].set_site("shop")?;
        lab.hosts[1].set_site("office")?;
        lab.start()?;
        lab.add_repository()?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.import_with_disk("os", &lab.guest, "")?;
        cli.run_line("host cordon h2")?;
        for (vm, replicate) in [("saved", ""), ("copied", "replicate = '1m'"), ("moved", "")] {
            lab.create_vm(&format!(
                "name = '{vm}'\nimage = 'os'\nmemory = '128MiB'\nplacement.across_sites = true\n\
                 disks = [{{ name = 'data', size = '64MiB' }}]\n{replicate}"
            ))?;
            let fill = "test -b /dev/vdb; dd if=/dev/urandom of=/dev/vdb bs=1M count=40 conv=fsync";
            wait::until("the data", LIMIT, || lab.guest_shell(vm, fill).map(Some))?;
        }
        cli.run_line("site edit shop --link-caps 4Mbit/s")?;
        cli.run_line("host uncordon h2")?;
        cli.run_line("backup create saved --detach")?;
        cli.run_line("vm migrate moved --to h2 --detach")?;

        let show = |site| cli.json::<SiteUplinkView>(&["site", "uplink", site]);
        let classes = [TransferClass::Backup, TransferClass::Migration, TransferClass::Replica];
        wait::for_true("all classes in the queue", LIMIT, || {
            let transfers = show("shop")?.queue.transfers;
            let is_planned =
                |class| transfers.iter().any(|it| it.class == class && it.ends_in_ms.is_some());
            ensure!(classes.into_iter().all(is_planned), "{transfers:?}");
            Ok(true)
        })?;
        ensure!(
            show("office")?.queue.transfers.iter().any(|it| it.class == TransferClass::Migration)
        );

        let (before, began) = (shop.upload_bytes()?, Instant::now());
        thread::sleep(Duration::from_secs(15));
        let rate = (shop.upload_bytes()? - before) as f64 / began.elapsed().as_secs_f64();
        ensure!(rate < CAP_BYTES_PER_S * 1.05, "{rate} bytes per second");
        println!("the site used {:.3} of its cap", rate / CAP_BYTES_PER_S);

        wait::for_true("the month's traffic", LIMIT, || {
            let traffic = show("shop")?.traffic;
            Ok(classes
                .iter()
                .all(|class| traffic.get(&class.to_string()).is_some_and(|it| it.0 > 0)))
        })?;
        ensure!(cli.run_line("site uplink shop")?.contains("default/moved"));

        cli.run_line("site edit shop --link-caps 1MB/month")?;
        wait::for_true("the transfers to end with the quota", LIMIT, || {
            let transfers = show("shop")?.queue.transfers;
            Ok(fleet.vm("moved")?.migration.is_none()
                && transfers.iter().all(|it| it.class == TransferClass::Backup))
        })?;
        lab.guest_shell("moved", "dd if=/dev/zero of=/dev/vdb bs=1M count=4 conv=fsync")?;

        let disk = lab.dir().join("new.raw");
        fs::write(&disk, vec![1; 1 << 20])?;
        cli.run_line(&format!("image import new --disk {} --raw", disk.display()))?;
        cli.run_line("vm create late --image new --memory 64MiB --site shop --detach")?;
        wait::for_true("the reason for the wait", LIMIT, || {
            Ok(cli.run_line("vm show late")?.contains("the site's data budget"))
        })?;
        cli.run_line("site edit shop --link-caps 4Mbit/s")?;
        wait::for_true("the start", LIMIT, || Ok(fleet.vm("late")?.state == VmStatus::Running))?;
        lab.take_down()
    })
}
