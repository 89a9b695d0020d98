//! The federation demo: peers two clusters, places a VM globally, and migrates one between them.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::narrator::Narrator;
use super::{Ending, LIMIT, dashboard, seconds};
use crate::lab::counter::CounterVm;
use crate::lab::federation::{EAST, Federation, FederationPlan, WEST, lab_names};
use crate::lab::hypervisor::Driver;
use crate::lab::{Lab, binaries, privilege, teardown};
use crate::wait;

/// Prefix of the names of the demo's two labs.
const NAME: &str = "demofed";
const RTT: Duration = Duration::from_millis(100);
const RATE_MBPS: f64 = 100.0;

/// Runs the whole demo.
///
/// # Errors
/// If QEMU is not installed, or a step fails or times out.
pub fn run(ending: Ending) -> Result<()> {
    ensure!(Driver::best() == Driver::Qemu, "this demo needs QEMU and libvirt: run `make setup`");
    let started = Instant::now();
    let mut narrator = Narrator::new();
    narrator.title(&format!("two clusters, {} ms and {RATE_MBPS} Mbit/s apart", RTT.as_millis()));
    narrator.step("clusters", "starting two clusters and the link between them");
    let plan = FederationPlan::new(NAME, Driver::Qemu);
    let clusters =
        Federation::start(FederationPlan { rtt: RTT, rate_mbps: Some(RATE_MBPS), ..plan })?;
    narrator.done(&format!("{EAST} and {WEST} each have a member and a host"));

    narrator.step("peering", "exchanging trust with a one-time token");
    clusters.peer()?;
    narrator.done("the clusters are peers for the project `default`");

    narrator.step("guest", "starting a guest that fsyncs a counter");
    let db = CounterVm::create(&clusters.east, "")?;
    narrator.done(&format!("db runs in {EAST}"));

    place_globally(&mut narrator, &clusters)?;
    migrate(&mut narrator, &clusters, &db)?;
    end(&mut narrator, clusters, ending, started)
}

/// Removes both clusters.
pub(super) fn down() -> Result<()> {
    lab_names(NAME).iter().try_for_each(|name| teardown::down(name))
}

fn place_globally(narrator: &mut Narrator, clusters: &Federation) -> Result<()> {
    let east = &clusters.east;
    narrator.step("image", &format!("copying the image to {WEST}"));
    let copied = east.cli().run_line(&format!("image replicate os --to-cluster {WEST}"))?;
    narrator.done(copied.trim());

    narrator.step("placement", &format!("creating a VM while the host of {EAST} is cordoned"));
    east.cli().run_line("host cordon h1")?;
    let create = "vm create web --image os --memory 128MiB --cluster auto";
    let explain = format!("{create} --explain");
    let explained = east.cli().run_line(&explain)?;
    east.cli().run_line(create)?;
    east.cli().run_line("host uncordon h1")?;
    clusters.west.fleet().vm("web").context("the VM is not in the cluster that has room")?;
    narrator.done(&format!("the host of {EAST} was cordoned, so `--cluster auto` chose {WEST}"));
    narrator.shows(&format!("novacron {explain}"), &explained);
    show_vms(narrator, east, [("db", EAST), ("web", WEST)])?;
    narrator.shows("novacron peer overview", &east.cli().run_line("peer overview")?);
    Ok(())
}

fn migrate(narrator: &mut Narrator, clusters: &Federation, db: &CounterVm) -> Result<()> {
    let Federation { east, west, .. } = clusters;
    narrator.step("migration", &format!("migrating db to {WEST} while it writes"));
    let before = db.acknowledged(east, 0)?;
    east.cli().run_line(&format!("vm migrate db --to-cluster {WEST}"))?;
    narrator.done(&format!("db migrated live to {WEST}"));

    narrator.step("writes", "checking the guest's counter");
    let last = db.expect_unbroken(west, 0, before)?;
    narrator.done(&format!("no reboot, and writes {before} to {last} were all read back"));
    show_vms(narrator, east, [("db", WEST), ("web", WEST)])
}

/// Shows the combined VM list, once it lists the `running` VMs, each in its cluster.
fn show_vms(narrator: &mut Narrator, lab: &Lab, running: [(&str, &str); 2]) -> Result<()> {
    let command = "vm list --all-clusters";
    let list = wait::until("the combined view", LIMIT, || {
        let list = lab.cli().run_line(command)?;
        let has_row = |(vm, cluster): (&str, &str)| {
            list.lines().any(|row| [vm, cluster, "running"].iter().all(|word| row.contains(word)))
        };
        ensure!(running.into_iter().all(has_row), "{list}");
        Ok(Some(list))
    })?;
    narrator.shows(&format!("novacron {command}"), &list);
    Ok(())
}

fn end(
    narrator: &mut Narrator,
    clusters: Federation,
    ending: Ending,
    started: Instant,
) -> Result<()> {
    if ending == Ending::TakeDown {
        narrator.step("end", "tearing down both clusters");
        clusters.take_down()?;
        narrator.done("all processes, namespaces, mounts and files removed");
        narrator.closing(&format!("The demo passed in {}.", seconds(started.elapsed())));
        return Ok(());
    }
    let dir = binaries::target_dir()?.join(super::NAME);
    for lab in clusters.labs() {
        lab.cli().write_wrapper(&dir.join(lab.cluster_name))?;
    }
    privilege::give_back(&dir);
    privilege::give_back(&binaries::target_dir()?.join("lab"));
    let [east, west] = [EAST, WEST].map(|name| dir.join(name).display().to_string());
    let login = dashboard::publish(&clusters.east, &east)?;
    clusters.leave_running();
    narrator.closing(&format!(
        "Both clusters are running after {}. Each has a script that runs its CLI:\n\n    \
         {east} vm show db --cluster {WEST}\n    \
         {west} vm migrate db --to-cluster {EAST}\n    \
         {west} vm list --all-clusters\n\n\
         Remove them with `make demo-down`.\n\n{login}",
        seconds(started.elapsed()),
    ));
    Ok(())
}
