//! Draining a host migrates all its guests without interruption. `NOVACRON_GUESTS` sets their
//! number.

use std::collections::BTreeSet;
use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::vm::VmView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::{Fleet, SMALL};
use novacron_tests::lab::{guest, testing};
use novacron_tests::wait;

fn drain(default_guests: usize) -> Result<()> {
    let guests =
        env::var("NOVACRON_GUESTS").map_or(Ok(default_guests), |text| text.parse::<usize>())?;
    testing::THREE_HOSTS.run(|lab| {
        let fleet = lab.fleet();
        fleet.import_linux("tiny", &lab.guest)?;
        for away in ["h2", "h3"] {
            fleet.cli.run(&["host", "cordon", away])?;
        }
        let create = |vm: &str, more: &[&str]| {
            let create = ["vm", "create", vm, "--image", "tiny", "--detach"];
            fleet.cli.run(&[&create[..], &SMALL, more].concat()).map(drop)
        };
        (1..=guests).try_for_each(|number| create(&format!("guest-{number}"), &[]))?;
        let pinned = ["pinned-1", "pinned-2"];
        pinned.iter().try_for_each(|vm| create(vm, &["--host-label", "rack=r1", "--stopped"]))?;
        let vms = fleet.vms()?;
        ensure!(vms.len() == guests + pinned.len());
        wait::for_true("every guest to tick", LIMIT, || {
            Ok(vms.iter().filter_map(|vm| newest_tick(&fleet, vm)).count() == guests)
        })?;
        for away in ["h2", "h3"] {
            fleet.cli.run(&["host", "uncordon", away])?;
        }

        // The drain is rejected without side effects, and the error lists the blocked VMs with reasons.
        let refused =
            fleet.cli.run(&["host", "drain", "h1"]).err().context("drain was not rejected")?;
        let refused = format!("{refused:#}");
        for expected in
            [&format!("2 of {} VM(s) cannot be migrated", vms.len()), "rack", pinned[0], pinned[1]]
        {
            ensure!(refused.contains(expected), "{refused}: missing {expected}");
        }
        ensure!(fleet.host("h1")?.spec.cordon.is_none() && vm_count(&fleet, "h1")? == vms.len());
        for vm in pinned {
            fleet.cli.run(&["vm", "delete", vm])?;
        }

        let before = fleet.vms()?;
        let then: Vec<_> = before.iter().map(|vm| newest_tick(&fleet, vm)).collect();
        let began = Instant::now();
        fleet.cli.run(&["host", "drain", "h1", "--parallel", PARALLEL, "--detach"])?;
        let mut down = BTreeSet::new();
        wait::for_true("the host to be empty", DRAIN_LIMIT, || {
            let vms = fleet.vms()?.into_iter().filter(|vm| vm.state != VmStatus::Running);
            down.extend(vms.map(|vm| format!("{} {}", vm.meta.name, vm.state)));
            Ok(vm_count(&fleet, "h1")? == 0)
        })?;
        ensure!(down.is_empty(), "VMs left the running state: {down:?}");
        println!(
            "{guests} guests left their host in {:.1?}, {PARALLEL} at a time",
            began.elapsed()
        );
        // Wait until the drained host has no libvirt domains left. A source host removes a VM's
        // domain only after the migration is confirmed, so the last domain may still exist here.
        wait::for_true("no copy to be left", DRAIN_LIMIT, || {
            Ok(lab.host("h1")?.domains()?.is_empty())
        })?;
        for (vm, then) in before.iter().zip(then) {
            wait::for_true(&format!("{} to tick on", vm.meta.name), LIMIT, || {
                Ok(newest_tick(&fleet, vm) > then)
            })?;
            let boots =
                guest::boots(&fleet.console(vm.meta.name.as_str())?, &vm.meta.id.to_string());
            ensure!(boots <= 1, "{} was restarted", vm.meta.name);
        }
        Ok(())
    })
}

/// Counts the VMs placed on `host`.
fn vm_count(fleet: &Fleet, host: &str) -> Result<usize> {
    let is_there = |vm: &VmView| vm.host.as_ref().is_some_and(|it| it.name.as_str() == host);
    Ok(fleet.vms()?.iter().filter(|vm| is_there(vm)).count())
}

/// Returns the guest's latest heartbeat number, or `None` if it has no console output yet.
fn newest_tick(fleet: &Fleet, vm: &VmView) -> Option<u64> {
    guest::newest_tick(&fleet.console(vm.meta.name.as_str()).ok()?)
}

const PARALLEL: &str = "2";
const LIMIT: Duration = Duration::from_secs(300);
const DRAIN_LIMIT: Duration = Duration::from_secs(900);

mod long {
    #[test]
    fn drain_migrates_many_guests() -> anyhow::Result<()> {
        super::drain(12)
    }
}
