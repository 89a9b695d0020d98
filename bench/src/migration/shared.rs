//! Migrates an idle guest with 4 GiB of disk data: with its disk in a shared pool, by NovaCron and
//! by libvirt alone, and then with a local disk.
//!
//! Every migration goes to a host that has none of the guest's pages in its migration cache.

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_tests::lab::agent::BOOT_DISK;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::{Lab, Plan, guest, network, process};
use novacron_tests::wait;
use serde_json::json;

use super::peer;
use crate::harness::report::Report;
use crate::harness::samples::median;
use crate::harness::{plain, progress};

const DISK_MIB: u64 = 4096;
const SHARED: &str = "novacron, shared pool";
const LOCAL: &str = "novacron, local disk";
/// libvirt's transports, with their options for `virsh migrate`.
const PEERS: [(&str, &str); 2] = [("libvirt-tcp", ""), ("libvirt-tls", "--tls")];
/// Pause before each migration, so that all start with the same state of the machine.
const REST: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(300);

/// Adds the medians of `runs` migrations of each kind to `report`. The local disk migrates once.
pub(super) fn run(report: &mut Report, runs: usize) -> Result<()> {
    progress("shared pool: starting hosts");
    let plan = Plan { name: "benchpool".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    let lab = Lab::for_test(plan)?;
    start_guests(&lab)?;
    let mut seconds = BTreeMap::<&str, Vec<f64>>::new();
    let mut note = |system, took: f64| {
        progress(&format!("{system}: {took:.2} s"));
        seconds.entry(system).or_default().push(took);
    };
    // The first migration also downloads the kernel to the second host.
    migrate(&lab)?;
    for _ in 0..runs {
        note(SHARED, migrate(&lab)?);
        for (from, (system, option)) in PEERS.into_iter().enumerate() {
            note(system, migrate_by_libvirt(&lab, from, option)?);
        }
    }
    cli(&lab, "vm migrate bench --pool -")?;
    note(LOCAL, migrate(&lab)?);
    let case = json!({ "name": "shared pool", "disk_mib": DISK_MIB });
    for (system, all) in &seconds {
        report.section(system, case.clone()).add("time_p50", median(all), "s");
    }
    let mut section = report.section(SHARED, case);
    for (system, goal) in [(LOCAL, 0.2), (PEERS[0].0, 1.2), (PEERS[1].0, 1.2)] {
        let ratio = median(&seconds[SHARED]) / median(&seconds[system]);
        section.add_with_goal(&format!("time_p50, of {system}"), ratio, "x", goal);
    }
    lab.take_down()
}

/// Starts a VM and an identical libvirt domain on the first host. Each has 96 MiB of random data in
/// memory, and a disk full of it.
fn start_guests(lab: &Lab) -> Result<()> {
    let (fleet, first, pool) = (lab.fleet(), &lab.hosts[0], lab.add_shared_pool("shared")?);
    let dirs: Vec<_> = lab.hosts.iter().map(|host| host.space.dir().join("etc")).collect();
    peer::write_certificates(&dirs, &[1, 2].map(network::host_address))?;
    fleet.import_with_disk("bench", &lab.guest, "fill=96")?;
    cli(lab, "host cordon h2")?;
    let size = format!("--memory 256MiB --disk {DISK_MIB}MiB");
    cli(lab, &format!("vm create bench --image bench --pool shared --stopped {size}"))?;
    cli(lab, "host uncordon h2")?;
    let id = fleet.vm("bench")?.meta.id.to_string();
    let [own, shared, plain] = [first.vm_dir(&id), pool.join(&id), lab.dir().join(plain::NAME)]
        .map(|dir| dir.display().to_string());
    let script = format!(
        "cp -r {own} {plain}; cd {plain}; head -c {DISK_MIB}M /dev/urandom >noise
         qemu-img convert -n -f raw -O qcow2 noise {shared}/{BOOT_DISK}; rm noise
         cp {shared}/{BOOT_DISK} ."
    );
    process::run("sh", &["-ec", &script])?;
    let xml = plain::domain(&fleet, &first.space, "bench")?;
    let file = format!("{plain}/domain.xml");
    fs::write(&file, xml.replace(&own, &plain).replace(&shared, &plain))?;
    virsh(&first.space, &["create", &file])?;
    cli(lab, "vm start bench")?;
    wait::for_true("the guests to fill their memory", LIMIT, || {
        let consoles =
            [fleet.console("bench")?, fs::read_to_string(format!("{plain}/console.log"))?];
        Ok(consoles.iter().all(|console| console.contains(guest::FILLED)))
    })
}

/// Returns the seconds that `novacron vm migrate` takes.
fn migrate(lab: &Lab) -> Result<f64> {
    let (fleet, vm) = (lab.fleet(), lab.fleet().vm("bench")?);
    let source = lab.host(vm.host.context("the VM has no host")?.name.as_str())?;
    let took = timed(|| cli(lab, "vm migrate bench"))?;
    wait::for_true("the cleanup", LIMIT, || Ok(fleet.vm("bench")?.migration.is_none()))?;
    if vm.spec.root.pool.is_some() {
        let cache = source.data().join("migration-cache").join(vm.meta.id.to_string());
        wait::until("the cache entry", LIMIT, || Ok(fs::remove_file(&cache).ok()))?;
    }
    Ok(took)
}

/// Returns the seconds that `virsh migrate` takes from the host with index `from` to the other.
fn migrate_by_libvirt(lab: &Lab, from: usize, option: &str) -> Result<f64> {
    let address = network::host_address(lab.hosts[1 - from].number);
    let line = format!(
        "migrate {} --live --p2p --unsafe {option} --desturi qemu+tcp://{address}/system \
         --migrateuri tcp://{address}:49200",
        plain::NAME
    );
    timed(|| virsh(&lab.hosts[from].space, &Vec::from_iter(line.split_whitespace())))
}

fn timed(work: impl FnOnce() -> Result<String>) -> Result<f64> {
    rustix::fs::sync();
    thread::sleep(REST);
    let began = Instant::now();
    work().map(|_| began.elapsed().as_secs_f64())
}

fn cli(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&Vec::from_iter(line.split_whitespace()))
}
