//! A shop behind NAT keeps its HA VMs running, and fails over, with and without its uplink.

mod backups;
mod page;
mod power;
mod recovery;
mod revocation;
mod rollout;
mod witness;

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::site::SiteView;
use novacron_protocol::site::status::{HostLossTolerance, SiteHealth};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::copies::CopyMonitor;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::shop::{SITE, Shop};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(120);
/// Time within which a site would have failed over.
const FAILED_OVER: Duration = Duration::from_secs(12);

/// A site whose VM `till` has a replica, and whose VM `kiosk` is recreated.
struct TestSite {
    lab: Lab,
    shop: Shop,
    till: String,
    kiosk: String,
}

fn with_site(name: &str, hosts: u8, test: fn(&mut TestSite) -> Result<()>) -> Result<()> {
    with_prepared_site(name, hosts, |_| Ok(()), test)
}

/// Like [`with_site`], and calls `prepare` before the hosts join.
fn with_prepared_site(
    name: &str,
    hosts: u8,
    prepare: fn(&mut Lab) -> Result<()>,
    test: fn(&mut TestSite) -> Result<()>,
) -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let mut lab = Lab::lay_out_for_test(Plan {
            name: name.to_owned(),
            members: 1,
            hosts,
            driver: Driver::Qemu,
        })?;
        let shop = Shop::create(&lab, &Vec::from_iter(1..=hosts))?;
        lab.start_hypervisors()?;
        lab.start_members()?;
        prepare(&mut lab)?;
        let fleet = lab.fleet();
        lab.hosts.iter().try_for_each(|host| host.set_site(SITE))?;
        lab.start_agents()?;
        fleet.wait_complete(1, hosts, LIMIT)?;
        fleet.import_disk("sector", &lab.guest)?;
        let create = |vm: &str, options: &str| {
            fleet.cli.run_line(&format!(
                "vm create {vm} --image sector --memory 64MiB --site {SITE} {options}"
            ))?;
            anyhow::Ok(fleet.vm(vm)?.meta.id.to_string())
        };
        let (till, kiosk) =
            (create("till", "--ha --replicate 1m")?, create("kiosk", "--ha=recreate")?);
        let mut site = TestSite { lab, shop, till, kiosk };
        site.await_protection()?;
        test(&mut site)?;
        site.lab.take_down()
    })
}

impl TestSite {
    /// Returns the host and process id of each running copy of a VM.
    fn copies(&self, vm: &str) -> Result<Vec<(usize, i32)>> {
        let mut found = Vec::new();
        for (at, host) in self.lab.hosts.iter().enumerate() {
            let is_its = |pid: &i32| {
                fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(vm))
            };
            found.extend(
                hypervisor::qemu_pids(&host.space)?.into_iter().filter(is_its).map(|pid| (at, pid)),
            );
        }
        Ok(found)
    }

    fn processes(&self) -> Result<[Vec<(usize, i32)>; 2]> {
        Ok([self.copies(&self.till)?, self.copies(&self.kiosk)?])
    }

    /// Waits until a VM runs on one host, and returns that host.
    fn await_host(&self, vm: &str) -> Result<usize> {
        wait::until("the VM to run", LIMIT, || {
            Ok(Some(self.copies(vm)?).filter(|it| it.len() == 1).map(|it| it[0].0))
        })
    }

    /// Waits until the site would survive the loss of any host, and the control plane knows where
    /// each VM runs.
    fn await_protection(&self) -> Result<()> {
        let expected = if self.lab.hosts.len() == 2 {
            HostLossTolerance::WithUplink
        } else {
            HostLossTolerance::Always
        };
        wait::for_true("the site to be protected", LIMIT, || {
            let SiteView { status, .. } = self.lab.cli().json(&["site", "show", SITE])?;
            ensure!(
                (status.health, status.survives_host_loss) == (SiteHealth::Healthy, expected),
                "{status:?}"
            );
            for id in [&self.till, &self.kiosk] {
                let (vm, host) =
                    (self.lab.fleet().vm(id)?, self.lab.hosts[self.await_host(id)?].name());
                let is_known = vm.state == VmStatus::Running
                    && vm.host.as_ref().is_some_and(|it| it.name.as_str() == host);
                ensure!(is_known && vm.standby.is_some() && vm.migration.is_none(), "{vm:?}");
            }
            Ok(true)
        })
    }

    /// Gives each of the two hosts one VM.
    fn spread(&self) -> Result<()> {
        if self.await_host(&self.till)? == self.await_host(&self.kiosk)? {
            self.lab.cli().run_line("vm migrate kiosk")?;
        }
        self.await_protection()
    }

    /// Checks that no QEMU process starts or ends for `time`.
    fn expect_no_change(&self, time: Duration) -> Result<()> {
        let (before, began) = (self.processes()?, Instant::now());
        wait::for_true("the time to pass", time * 2, || {
            Ok(began.elapsed() > time || self.processes()? != before)
        })?;
        ensure!(
            self.processes()? == before,
            "the VMs were {before:?}, and are {:?}",
            self.processes()?
        );
        Ok(())
    }

    fn watch(&self) -> [CopyMonitor; 2] {
        [&self.till, &self.kiosk].map(|vm| CopyMonitor::start(vm.clone()))
    }

    fn await_output(&self, command: &str, text: &str) -> Result<()> {
        wait::for_true(&format!("{text:?} in `{command}`"), LIMIT, || {
            Ok(self.lab.cli().run_line(command)?.contains(text))
        })
    }

    /// Cuts the power of the host of `till`, and returns it once the VM runs on another.
    fn lose_the_till(&mut self) -> Result<usize> {
        let lost = self.await_host(&self.till)?;
        self.lab.hosts[lost].power_off()?;
        let began = Instant::now();
        ensure!(self.await_host(&self.till)? != lost);
        println!("the VM ran again after {:.1?}", began.elapsed());
        Ok(lost)
    }
}

#[test]
fn two_hosts_survive_the_loss_of_their_lan_or_of_one_host() -> Result<()> {
    with_site("shop2", 2, |site| {
        site.spread()?;
        let watch = site.watch();
        site.shop.set_lan(false)?;
        site.await_output("site show shop", "degraded")?;
        let began = Instant::now();
        wait::for_true("a lease to pass", LIMIT, || Ok(began.elapsed() > FAILED_OVER))?;
        site.await_host(&site.till).and(site.await_host(&site.kiosk))?;
        site.shop.set_lan(true)?;
        site.await_protection()?;

        let lost = site.lose_the_till()?;
        site.await_output("event list", "or later: the site revoked the lease")?;
        site.lab.hosts[lost].power_on()?;
        site.await_protection()?;

        let host = site.await_host(&site.till)?;
        site.lab.hosts[host].agent.stop(LIMIT)?;
        site.expect_no_change(FAILED_OVER)?;
        site.lab.hosts[host].agent.start()?;
        site.await_protection()?;
        watch.iter().try_for_each(CopyMonitor::check)
    })
}

#[test]
fn two_hosts_work_on_without_their_uplink() -> Result<()> {
    with_site("shopoff", 2, |site| {
        site.spread()?;
        let (watch, lost) = (site.watch(), site.await_host(&site.till)?);
        let (name, other) = (site.lab.hosts[lost].name(), 1 - lost);
        site.shop.set_uplink(false)?;
        site.expect_no_change(Duration::from_secs(25))?;
        let refusal = site.lab.hosts[other].locally(&["host", "confirm-down", &name]).err();
        ensure!(
            refusal.context("a running host was declared off")?.to_string().contains("it answers")
        );

        site.lab.hosts[lost].power_off()?;
        site.expect_no_change(FAILED_OVER)?;
        ensure!(site.await_host(&site.kiosk)? == other);
        ensure!(site.lab.hosts[other].locally(&["host", "confirm-down", &name])?.contains("till"));
        ensure!(site.await_host(&site.till)? == other);

        // After a power cut, the host that knows nothing of the takeover boots first.
        site.lab.hosts[other].power_off()?;
        site.lab.hosts[lost].power_on()?;
        site.expect_no_change(FAILED_OVER)?;
        for verb in ["start", "restart"] {
            let refusal = site.lab.hosts[lost].locally(&["vm", verb, "till"]).err();
            let refusal = refusal.context("the start was promised")?.to_string();
            ensure!(refusal.contains("may be running on another host"), "{refusal}");
        }
        let listed = site.lab.hosts[lost].locally(&["vm", "list"])?;
        ensure!(!listed.contains("local override"), "{listed}");
        site.lab.hosts[other].power_on()?;
        ensure!([site.await_host(&site.till)?, site.await_host(&site.kiosk)?] == [other; 2]);

        site.shop.set_uplink(true)?;
        site.await_protection()?;
        site.await_output("event list", &format!("host {name} was declared to be off"))?;
        site.await_output("audit list", "host.local-request")?;
        watch.iter().try_for_each(CopyMonitor::check)
    })
}

#[test]
fn three_hosts_fail_over_without_their_uplink() -> Result<()> {
    with_site("shop3", 3, |site| {
        let watch = site.watch();
        site.shop.set_uplink(false)?;
        let lost = site.lose_the_till()?;
        site.await_host(&site.kiosk)?;
        site.lab.hosts[lost].power_on()?;
        let host = &site.lab.hosts[lost];
        wait::for_true("the old copy to be in the trash", LIMIT, || {
            Ok(!host.vm_dir(&site.till).exists())
        })?;
        site.shop.set_uplink(true)?;
        site.await_protection()?;
        site.await_output("audit list", "vm.failed-over")?;
        site.await_output("trash list", "till")?;
        watch.iter().try_for_each(CopyMonitor::check)?;
        drop(watch);
        take_over_by_mistake(site)
    })
}

/// Takes a VM over by hand while it runs on a host that is only cut off.
fn take_over_by_mistake(site: &mut TestSite) -> Result<()> {
    // With two hosts, each runs on alone once the uplink is gone.
    let (fleet, owner) = (site.lab.fleet(), site.await_host(&site.till)?);
    let standby = fleet.vm("till")?.standby.context("the VM has no standby host")?;
    let standby = site
        .lab
        .hosts
        .iter()
        .position(|it| it.name() == standby.as_str())
        .context("find the host")?;
    let third = 3 - owner - standby;
    site.shop.set_uplink(false)?;
    site.lab.hosts[third].power_off()?;
    site.await_host(&site.kiosk)?;
    site.expect_no_change(FAILED_OVER / 2)?;
    site.shop.set_lan(false)?;
    let name = site.lab.hosts[owner].name();
    wait::until("the takeover", LIMIT, || {
        site.lab.hosts[standby].locally(&["host", "confirm-down", &name]).map(Some)
    })?;
    wait::for_true("two copies", LIMIT, || Ok(site.copies(&site.till)?.len() == 2))?;
    site.shop.set_lan(true)?;
    ensure!(site.await_host(&site.till)? == standby);
    site.shop.set_uplink(true)?;
    site.await_output("event list", "was taken over by hand while it was still running")?;
    wait::for_true("both old copies in the trash", LIMIT, || {
        Ok(fleet
            .cli
            .run_line("trash list")?
            .lines()
            .any(|it| it.contains("till") && it.contains(&name)))
    })
}
