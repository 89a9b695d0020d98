//! Live migration on real libvirt and QEMU, with guests that verify their memory and disk contents.
//! `NOVACRON_MIGRATIONS` sets the number of repeated migrations.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use novacron_api::migration::MigrationPlan;
use novacron_api::vm::VmView;
use novacron_protocol::Bitrate;
use novacron_protocol::migration::MigrationProgress;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::fleet::{Fleet, SMALL};
use novacron_tests::lab::guest::{self, worked};
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use serde_json::Value;

const VM: &str = "mover";
/// Name of the stopped VM used for offline migration.
const OFF: &str = "sleeper";

fn migrate_repeatedly(default_rounds: usize) -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        start_worker(lab, 256)?;
        let fleet = lab.fleet();

        let rounds =
            env::var("NOVACRON_MIGRATIONS").map_or(Ok(default_rounds), |text| text.parse())?;
        let mut took = Vec::new();
        let (mut last_tick, mut gaps) = (0, 0);
        for round in 1..=rounds {
            let from = host_of(&fleet.vm(VM)?)?;
            let began = Instant::now();
            migrate(&fleet)?;
            took.push(began.elapsed());
            let vm = fleet.vm(VM)?;
            ensure!(host_of(&vm)? != from, "migration {round} ended on the same host");
            assert_runs_once(lab, &vm)?;
            // The source host transfers the VM's earlier console output at the very end of the
            // migration. Wait until the log has output from both hosts.
            let console = wait::until("the console of both hosts", LIMIT, || {
                let console = fleet.console(VM)?;
                let ticks = ticks(&console);
                let whole =
                    ticks.first() <= Some(&(last_tick + 1)) && ticks.last() > Some(&last_tick);
                Ok(whole.then_some(console))
            })?;
            assert!(!console.contains(guest::DAMAGED), "{console}");
            let ticks = ticks(&console);
            gaps += ticks.windows(2).filter(|pair| pair[1] != pair[0] + 1).count();
            last_tick = *ticks.last().context("console has no ticks")?;
        }
        assert_eq!(gaps, 0, "a tick was lost");
        let uuid = fleet.vm(VM)?.meta.id.to_string();
        assert!(guest::boots(&fleet.console(VM)?, &uuid) <= 1, "guest was restarted");
        let worked = worked(&fleet.console(VM)?);
        wait_worked(&fleet, worked + 2)?;

        let sent: Vec<String> = logged(lab, "sent_bytes=")?
            .iter()
            .map(|sent| format!("{:.1}", *sent as f64 / 1e6))
            .collect();
        println!("MB sent by h1, then by h2: {}", sent.join(", "));
        let mut downtimes = logged(lab, "downtime_ms=")?;
        println!("downtime in ms, in the same order: {downtimes:?}");
        ensure!(downtimes.len() == rounds, "{} of {rounds} downtimes", downtimes.len());
        println!("pause in ms while disk mirrors started: {:?}", logged(lab, "held_ms=")?);
        println!("libvirt prepare phase in ms: {:?}", logged(lab, "prepare_ms=")?);
        downtimes.sort_unstable();
        took.sort_unstable();
        println!(
            "{rounds} migrations: median downtime {} ms, longest {} ms; \
             median {:.1?}, longest {:.1?} each",
            downtimes[rounds / 2],
            downtimes[rounds - 1],
            took[rounds / 2],
            took[rounds - 1],
        );
        drained(lab, &fleet)?;
        fleet.cli.run(&["vm", "delete", VM])?;
        for host in &lab.hosts {
            assert_eq!(host.domains()?, [], "{}", host.name());
            // A host caches a VM's data after the VM migrates away. The host deletes this cache
            // asynchronously, so wait.
            wait::for_true(&format!("{} to remove the VM's files", host.name()), LIMIT, || {
                Ok(host.files_about(&uuid)?.is_empty())
            })?;
        }
        Ok(())
    })
}

/// Starts a guest that continuously writes and verifies its memory and disk.
fn start_worker(lab: &Lab, disk_mib: u64) -> Result<()> {
    let fleet = lab.fleet();
    fleet.import_worker("worker", &lab.guest)?;
    let disk = format!("{disk_mib}MiB");
    fleet
        .cli
        .run(&["vm", "create", VM, "--image", "worker", "--memory", "256MiB", "--disk", &disk])?;
    wait_worked(&fleet, 3)
}

/// Drains a host that has one running VM and one stopped VM. Checks that the running VM keeps
/// running and that the stopped VM keeps its disk contents.
fn drained(lab: &Lab, fleet: &Fleet) -> Result<()> {
    fleet.import_disk("sector", &lab.guest)?;
    fleet.cli.run(&["vm", "create", OFF, "--image", "sector", "--memory", "64MiB", "--stopped"])?;
    wait_settled(fleet, VM)?;
    let (from, away) = (host_of(&fleet.vm(VM)?)?, host_of(&fleet.vm(OFF)?)?);
    if away != from {
        fleet.cli.run(&["vm", "migrate", OFF, "--to", &from])?;
    }
    let off = fleet.vm(OFF)?;
    ensure!(off.state == VmStatus::Stopped && host_of(&off)? == from, "{off:?}");
    let io = |host: &str, command: &str| -> Result<String> {
        let host = lab.host(host)?;
        let file = host.boot_disk(&off.meta.id.to_string());
        let args = ["-c", command, &file.to_string_lossy()];
        process::output(&mut host.space.command("qemu-io", &args)?)
    };
    io(&from, "write -P 90 512k 64k")?;
    wait::for_true("earlier migrations to finish cleanup", LIMIT, || {
        Ok(fleet.vms()?.iter().all(|vm| vm.migration.is_none()))
    })?;
    let (ticks, boots) = (newest_tick(fleet)?, fleet.console(VM)?.matches(guest::READY).count());

    let plan = fleet.cli.run(&["host", "drain", &from, "--dry-run"])?;
    ensure!(plan.contains("live migration") && plan.contains("cold migration"), "{plan}");
    assert_eq!(fleet.host(&from)?.spec.cordon, None, "a dry run must not cordon the host");
    let output = fleet.cli.run(&["host", "maintenance", &from])?;
    ensure!(output.contains(&format!("{from} is drained")), "{output}");
    let (host, running, off) = (fleet.host(&from)?, fleet.vm(VM)?, fleet.vm(OFF)?);
    assert_eq!((host.vms, host.spec.cordon.as_deref()), (0, Some("maintenance")));
    assert_runs_once(lab, &running)?;
    ensure!(host_of(&running)? != from && host_of(&off)? != from);
    assert_eq!(off.state, VmStatus::Stopped);
    let read = io(&host_of(&off)?, "read -P 90 512k 64k")?;
    ensure!(!read.contains("failed"), "{read}");
    wait::for_true("the guest to tick on", LIMIT, || Ok(newest_tick(fleet)? > ticks))?;
    assert_eq!(fleet.console(VM)?.matches(guest::READY).count(), boots, "guest was restarted");

    // Draining is rejected, because the only other host is in maintenance.
    let refused = fleet
        .cli
        .run(&["host", "drain", &host_of(&off)?])
        .err()
        .context("drain was not rejected")?;
    ensure!(format!("{refused:#}").contains("2 of 2 VM(s) cannot be migrated"), "{refused:#}");
    fleet.cli.run(&["host", "maintenance", &from, "--end"])?;
    assert_eq!(fleet.host(&from)?.spec.cordon, None);
    fleet.cli.run(&["vm", "delete", OFF]).map(drop)
}

/// cloud-init user-data script that dirties tens of megabytes of guest memory per second.
const BUSY: &str = "#!/bin/sh
for file in a b; do dd if=/dev/urandom of=/$file bs=1M count=24 2>/dev/null; done
while :; do cat /a /b >/c; cat /b /a >/c; done &
echo NOVACRON BUSY
";

/// cloud-init user-data script that writes to consecutive unallocated qcow2 clusters.
const APPENDS: &str = "#!/bin/sh
while dd if=/bin/busybox of=/dev/vda bs=4k count=1 seek=$((16 * at)) oflag=direct conv=notrunc 2>/dev/null; do
    at=$((at + 1))
done &
echo NOVACRON APPENDS
";

/// Cancels the migration and checks that the guest keeps running on the source and the destination
/// has no domain.
fn cancel_migration(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let vm = fleet.vm(VM)?;
    let (uuid, home) = (vm.meta.id.to_string(), host_of(&vm)?);
    let boots = guest::boots(&fleet.console(VM)?, &uuid);
    let began = Instant::now();
    fleet.cli.run(&[
        "operation",
        "cancel",
        &vm.operation.context("no migration in progress")?.id.to_string(),
    ])?;
    wait_settled(fleet, VM)?;
    println!("cancelled in {:.1?}", began.elapsed());
    for host in &lab.hosts {
        let runs: Vec<bool> = host.domains()?.iter().map(|domain| domain.is_running).collect();
        ensure!(runs == vec![true; usize::from(host.name() == home)], "{}: {runs:?}", host.name());
    }
    let tick = newest_tick(fleet)?;
    wait::for_true("the guest to tick on", LIMIT, || Ok(newest_tick(fleet)? > tick))?;
    ensure!(guest::boots(&fleet.console(VM)?, &uuid) <= boots, "guest was restarted");
    Ok(())
}

/// Limits the egress bandwidth of `host`, in Mbit/s.
fn limit_bandwidth(lab: &Lab, host: &str, mbit: u32) -> Result<()> {
    tc(lab, host, &format!("qdisc add dev eth0 root tbf rate {mbit}mbit burst 128k latency 50ms"))
}

fn remove_bandwidth_limit(lab: &Lab, host: &str) -> Result<()> {
    tc(lab, host, "qdisc del dev eth0 root")
}

fn tc(lab: &Lab, host: &str, args: &str) -> Result<()> {
    let args: Vec<&str> = args.split(' ').collect();
    process::output(&mut lab.host(host)?.space.command("tc", &args)?).map(drop)
}

fn newest_tick(fleet: &Fleet) -> Result<u64> {
    Ok(guest::newest_tick(&fleet.console(VM)?).unwrap_or_default())
}

/// Waits for the previous migration's cleanup, then migrates the VM.
fn migrate(fleet: &Fleet) -> Result<()> {
    wait_settled(fleet, VM)?;
    fleet.cli.run(&["vm", "migrate", VM]).map(drop)
}

fn assert_runs_once(lab: &Lab, vm: &VmView) -> Result<()> {
    ensure!(runs_only_on_its_host(lab, vm)?, "{} runs elsewhere or nowhere: {vm:?}", vm.meta.name);
    Ok(())
}

fn runs_only_on_its_host(lab: &Lab, vm: &VmView) -> Result<bool> {
    let (uuid, home) = (vm.meta.id.to_string(), host_of(vm)?);
    for host in &lab.hosts {
        let runs = host.domains()?.iter().any(|domain| domain.uuid == uuid && domain.is_running);
        if runs != (host.name() == home) {
            return Ok(false);
        }
    }
    Ok(vm.state == VmStatus::Running)
}

/// Returns the space that a sparse file uses, or 0 if it does not exist.
fn allocated_bytes(file: &Path) -> u64 {
    fs::metadata(file).map_or(0, |metadata| metadata.blocks() * 512)
}

fn host_of(vm: &VmView) -> Result<String> {
    Ok(vm.host.as_ref().context("VM has no host")?.name.to_string())
}

/// Returns the counter values of the guest's once-per-second heartbeat lines in `console`, skipping
/// incomplete lines.
fn ticks(console: &str) -> Vec<u64> {
    let whole = console.rsplit_once('\n').map_or("", |(whole, _)| whole);
    // Skip the first line, which may be cut off because `console` is only the end of the log.
    let lines = whole.lines().skip(1);
    lines.filter_map(|line| line.trim().strip_prefix(guest::TICK)?.trim().parse().ok()).collect()
}

fn wait_worked(fleet: &Fleet, rounds: u64) -> Result<()> {
    wait::for_true(&format!("round {rounds} of work"), LIMIT, || {
        Ok(worked(&fleet.console(VM)?) >= rounds)
    })
}

/// Waits until the guest completes another iteration of its write-and-verify workload. Allows for a
/// guest restart, which resets the iteration counter.
fn wait_working(fleet: &Fleet) -> Result<()> {
    let before = worked(&fleet.console(VM)?);
    wait::for_true("another round of work", LIMIT, || {
        let rounds = worked(&fleet.console(VM)?);
        Ok(rounds > 0 && rounds != before)
    })
}

/// Returns all values of the numeric log field `field`, such as `sent_bytes=`, in the agents' logs.
fn logged(lab: &Lab, field: &str) -> Result<Vec<u64>> {
    let mut found = Vec::new();
    for host in &lab.hosts {
        let log = fs::read_to_string(lab.dir().join(host.name()).join("agent.log"))?;
        let fields = log.split_whitespace().filter_map(|word| word.strip_prefix(field));
        found.extend(fields.filter_map(|value| value.parse::<u64>().ok()));
    }
    Ok(found)
}

/// Timeout of each wait in these tests, long enough for an emulated guest on a loaded machine.
const LIMIT: Duration = Duration::from_secs(240);

const NOISE_BYTES: u64 = 64 << 20;

/// Component that fails during a migration.
#[derive(Debug, Clone, Copy)]
enum MigrationFault {
    Agent,
    Libvirtd,
    Partition,
}

/// `NOVACRON_KILLS` sets the number of injected faults. By default, each kind of fault hits the
/// migration source once and the destination once.
#[test]
fn exactly_one_copy_survives_faults_during_migration() -> Result<()> {
    migrate_under_faults(6)
}

fn migrate_under_faults(default_rounds: u32) -> Result<()> {
    let plan = Plan { name: "movekill".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        lab.hosts[1].configure("multifd = 2")?;
        start_worker(lab, 64)?;
        let fleet = lab.fleet();
        let victims = [MigrationFault::Agent, MigrationFault::Libvirtd, MigrationFault::Partition];
        let kills: u32 =
            env::var("NOVACRON_KILLS").map_or(Ok(default_rounds), |text| text.parse())?;
        let began = Instant::now();
        migrate(&fleet)?;
        let undisturbed = began.elapsed();
        let mut moved = 0;
        for kill in 0..kills {
            let victim = victims[kill as usize % victims.len()];
            let from = usize::from(host_of(&fleet.vm(VM)?)? == "h2");
            let at = if kill / 3 % 2 == 0 { from } else { 1 - from };
            wait_settled(&fleet, VM)?;
            fleet.wait_complete(1, 2, LIMIT)?;
            // The previous round's fault may still crash QEMU, and `vm migrate` can fail until the
            // guest has restarted, so retry it.
            wait::until("the VM to be sent", LIMIT, || {
                Ok(fleet.cli.run(&["vm", "migrate", VM, "--detach"]).ok())
            })?;
            let later = undisturbed.mul_f64(rand::random());
            assert_never_twice_for(lab, later)?;
            if matches!(victim, MigrationFault::Libvirtd) && at != from {
                // If libvirtd 9.0 dies while it launches the destination QEMU, it restarts with a
                // stale "migration in" job that blocks `destroy`. The agent cannot clear that job.
                wait::for_true("the destination QEMU to start", LIMIT, || {
                    let Some(migration) = fleet.vm(VM)?.migration else { return Ok(true) };
                    Ok(migration.progress.is_some_and(|progress| progress.disk_total.0 > 0))
                })?;
            }
            inject_fault(lab, at, victim)?;
            wait_settled(&fleet, VM)?;
            // QEMU may crash when it loses an NBD connection. The agent then restarts the guest.
            let vm = wait::until("one copy to run", LIMIT, || {
                let vm = fleet.vm(VM)?;
                Ok(runs_only_on_its_host(lab, &vm)?.then_some(vm))
            })?;
            moved += u32::from(host_of(&vm)? != lab.hosts[from].name());
            let console = fleet.console(VM)?;
            ensure!(!console.contains(guest::DAMAGED), "after {victim:?}: {console}");
            wait_working(&fleet)?;
            println!("{victim:?} of h{} after {later:.1?}: runs on {}", at + 1, host_of(&vm)?);
        }
        let uuid = fleet.vm(VM)?.meta.id.to_string();
        let boots = guest::boots(&fleet.console(VM)?, &uuid);
        println!(
            "{kills} kills, {moved} migrations done all the same, {boots} boots in the console"
        );
        // Stop the VM and inspect its disk file. A running guest does not prove that the file still
        // exists, because QEMU can keep using a deleted file.
        fleet.cli.run(&["vm", "stop", VM, "--force"])?;
        let home = lab.host(&host_of(&fleet.vm(VM)?)?)?;
        let disk = home.boot_disk(&uuid);
        process::output(&mut home.space.command("qemu-img", &["check", &disk.to_string_lossy()])?)?;
        ensure!(allocated_bytes(&disk) > 1 << 20, "disk lacks the guest's writes");
        Ok(())
    })
}

/// Kills the agent, kills libvirtd or cuts the network of the host with index `at`. Then restarts
/// the process or restores the network.
fn inject_fault(lab: &mut Lab, at: usize, victim: MigrationFault) -> Result<()> {
    let number = lab.hosts[at].number;
    match victim {
        MigrationFault::Agent => {
            lab.hosts[at].agent.kill()?;
            assert_never_twice(lab)?;
            lab.hosts[at].agent.start()
        }
        MigrationFault::Libvirtd => {
            lab.hosts[at].libvirtd.as_mut().context("libvirtd is not running")?.kill()?;
            lab.hosts[at].start_libvirtd()
        }
        MigrationFault::Partition => {
            lab.network.cut(number)?;
            assert_never_twice_for(lab, CUT)?;
            lab.network.heal(number)
        }
    }
}

/// Waits until the VM has no migration or operation in progress.
fn wait_settled(fleet: &Fleet, vm: &str) -> Result<()> {
    wait::for_true("the VM to be on one host only", LIMIT, || {
        Ok(fleet.vm(vm).is_ok_and(|vm| vm.migration.is_none() && vm.operation.is_none()))
    })
}

/// Checks repeatedly, for `duration`, that the VM never runs on both hosts at once.
fn assert_never_twice_for(lab: &Lab, duration: Duration) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < duration {
        assert_never_twice(lab)?;
        // Sleep between checks, so that this loop does not take CPU time from the migration.
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Fails if the VM is running on both the migration source and the destination.
fn assert_never_twice(lab: &Lab) -> Result<()> {
    let runs = |host: &novacron_tests::lab::agent::Host| -> Result<bool> {
        let list = ["-q", "-c", "qemu:///system", "list", "--state-running", "--uuid"];
        let listed = novacron_tests::lab::process::output(&mut host.space.command("virsh", &list)?);
        Ok(listed.is_ok_and(|text| !text.trim().is_empty()))
    };
    // The hosts are queried one after the other, so a VM that migrates between the queries appears
    // on both. Query the first host a second time to rule that out.
    let twice = runs(&lab.hosts[0])? && runs(&lab.hosts[1])? && runs(&lab.hosts[0])?;
    ensure!(!twice, "two copies run");
    Ok(())
}

/// Root on the source can use the tunnel and change the guest, but gets nothing of the destination.
#[test]
fn source_reaches_only_its_own_vm_on_the_destination() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        start_worker(lab, 32)?;
        let fleet = lab.fleet();
        let vm = fleet.vm(VM)?;
        let (from, uuid) = (host_of(&vm)?, vm.meta.id.to_string());
        let source = &lab.host(&from)?.space;

        // The file exists on both hosts, so libvirt itself would open it there.
        let file = lab.dir().join("private");
        fs::write(&file, [0; 512])?;
        virsh(
            source,
            &["attach-disk", &uuid, &file.to_string_lossy(), "vdq", "--mode", "readonly", "--live"],
        )?;
        let refused = migrate(&fleet).err().context("the destination opened the file")?;
        ensure!(
            format!("{refused:#}").contains("disk vdq, which is not in the VM's spec"),
            "{refused:#}"
        );
        fleet.cli.run(&["vm", "stop", VM, "--force"])?;
        fleet.cli.run(&["vm", "start", VM])?;

        limit_bandwidth(lab, &from, 2)?;
        fleet.cli.run(&["vm", "migrate", VM, "--auto-converge", "--detach"])?;
        wait::for_true("the transfer", LIMIT, || {
            Ok(fleet.vm(VM)?.migration.and_then(|it| it.progress).is_some())
        })?;
        for command in ["list --all", "capabilities", &format!("destroy {uuid}"), "secret-list"] {
            let socket = "$(ls /run/novacron/migrations/*/control)";
            let output = source
                .shell(&format!("! virsh -c qemu+unix:///system?socket={socket} {command} 2>&1"))?;
            // virsh replaces the error of a lookup with its own.
            let refusals = ["may only send its VM", "failed to get domain"];
            ensure!(refusals.iter().any(|it| output.contains(it)), "{command}: {output}");
        }
        remove_bandwidth_limit(lab, &from)?;
        wait::for_true("the migration", 2 * LIMIT, || Ok(host_of(&fleet.vm(VM)?)? != from))?;
        wait_settled(&fleet, VM)?;
        assert_runs_once(lab, &fleet.vm(VM)?)
    })
}

/// Partition duration, longer than the usual session idle timeout.
const CUT: Duration = Duration::from_secs(12);

mod long {
    use super::*;

    #[test]
    fn writes_during_disk_copy_startup_are_not_lost() -> Result<()> {
        testing::TWO_HOSTS.run(|lab| {
            let fleet = lab.fleet();
            fleet.import_with_disk("tiny", &lab.guest, "")?;
            let script = lab.dir().join("appends");
            fs::write(&script, APPENDS)?;
            let create = [
                "vm",
                "create",
                VM,
                "--image",
                "tiny",
                "--disk",
                "2GiB",
                "--stopped",
                "--user-data",
            ];
            fleet.cli.run(&[&create[..], &[&script.to_string_lossy()], &SMALL].concat())?;
            let on_disk = |vm: &str, program: &str, args: &[&str]| {
                let vm = fleet.vm(vm)?;
                let host = lab.host(&host_of(&vm)?)?;
                let disk = host.boot_disk(&vm.meta.id.to_string());
                process::output(host.space.command(program, args)?.arg(disk))
            };
            let info: Value =
                serde_json::from_str(&on_disk(VM, "qemu-img", &["info", "--output=json"])?)?;
            let image = info["backing-filename"].as_str().context("disk has no backing file")?;
            let (clone, migrate) =
                (["vm", "clone", VM, "clone", "--stopped"], ["vm", "migrate", VM]);
            for (boots, verb, copy) in [(1, clone.as_slice(), "clone"), (2, &migrate, VM)] {
                // Small qcow2 clusters create thousands of L2 tables, so QEMU's allocation scan at the
                // start of the disk copy is as slow as for a multi-terabyte disk.
                on_disk(
                    VM,
                    "qemu-img",
                    &["create", "-fqcow2", "-Fraw", "-b", image, "-osize=2G,cluster_size=1k"],
                )?;
                on_disk(VM, "qemu-io", &["-tunsafe", "-c", "write -z 1G 1G"])?;
                fleet.cli.run(&["vm", "start", VM])?;
                wait::for_true("the guest to write", LIMIT, || {
                    Ok(fleet.console(VM)?.matches("APPENDS").count() == boots)
                })?;
                fleet.cli.run(verb)?;
                fleet.cli.run(&["vm", "stop", VM, "--force"])?;
                let map = on_disk(copy, "qemu-img", &["map", "--output=json", "--max-length=1G"])?;
                let extents: Vec<Value> = serde_json::from_str(&map)?;
                let is_written = |extent: &Value| extent["depth"] == 0 && extent["present"] == true;
                // The guest writes at every multiple of 64 KiB. A copy need not allocate the rest.
                let writes_in = |extent: &Value| {
                    let [start, length] =
                        ["start", "length"].map(|key| extent[key].as_u64().unwrap());
                    start.div_ceil(64 << 10)..(start + length).div_ceil(64 << 10)
                };
                let writes = Vec::from_iter(
                    extents.iter().filter(|extent| is_written(extent)).flat_map(writes_in),
                );
                ensure!(
                    !writes.is_empty() && writes.iter().copied().eq(0..writes.len() as u64),
                    "{verb:?} has left a gap: {map}"
                );
            }
            Ok(())
        })
    }

    #[test]
    fn many_migrations_preserve_memory_and_disk() -> Result<()> {
        migrate_repeatedly(20)
    }

    #[test]
    fn exactly_one_copy_survives_many_faults() -> Result<()> {
        migrate_under_faults(24)
    }

    #[test]
    fn migration_converges_when_disk_writes_exceed_bandwidth() -> Result<()> {
        // Copying the full disk takes 17 s at the 16 Mbit/s limit set below.
        let disk_mib = 32;
        let plan = Plan { name: "mirror".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.hosts[1].configure("multifd = 2")?;
            start_worker(lab, disk_mib)?;
            let fleet = lab.fleet();
            let from = host_of(&fleet.vm(VM)?)?;
            limit_bandwidth(lab, &from, 16)?;
            let send_until = |description: &str, condition: fn(MigrationProgress) -> bool| {
                fleet.cli.run(&["vm", "migrate", VM, "--auto-converge", "--detach"])?;
                wait::for_true(description, 2 * LIMIT, || {
                    Ok(fleet.vm(VM)?.migration.and_then(|it| it.progress).is_some_and(condition))
                })
            };
            send_until("the disk mirror to start", |progress| progress.disk_total.0 > 0)?;
            cancel_migration(lab, &fleet)?;
            // After 6 s the disk mirror is in write-blocking mode, where guest writes wait for the
            // destination. Check that a partition does not stall those writes forever.
            send_until("the mirror to become write-blocking", |progress| {
                progress.elapsed.0 > 6_000
            })?;
            let destination = lab.hosts[usize::from(from == "h1")].number;
            lab.network.cut(destination)?;
            assert_never_twice_for(lab, CUT)?;
            // The migration aborts when the agents' QUIC connection times out. That can take longer
            // than `CUT`, because a slow handshake increases the idle timeout.
            wait::for_true("the migration to abort", LIMIT, || {
                Ok(fleet.vm(VM)?.operation.is_none())
            })?;
            lab.network.heal(destination)?;
            wait_settled(&fleet, VM)?;
            wait_working(&fleet)?;

            send_until("the memory transfer to start", |progress| progress.memory_sent.0 > 0)?;
            remove_bandwidth_limit(lab, &from)?;
            wait_settled(&fleet, VM)?;
            let to = host_of(&fleet.vm(VM)?)?;
            ensure!(to != from);
            // Migrate the VM back to its original host. This tests deduplication: a memory page is
            // not sent if the same data was already sent as a disk block.
            limit_bandwidth(lab, &to, 100)?;
            fleet.cli.run(&["vm", "migrate", VM, "--auto-converge"])?;
            wait_settled(&fleet, VM)?;
            ensure!(host_of(&fleet.vm(VM)?)? == from);
            // Wait for enough iterations of the guest's write-and-verify workload to cover its
            // whole disk.
            wait_worked(&fleet, worked(&fleet.console(VM)?).max(disk_mib) + disk_mib)?;
            let console = fleet.console(VM)?;
            ensure!(!console.contains(guest::DAMAGED), "{console}");
            Ok(())
        })
    }

    #[test]
    fn non_convergent_migration_requires_auto_converge() -> Result<()> {
        testing::TWO_HOSTS.run(|lab| {
            let fleet = lab.fleet();
            fleet.import_linux("tiny", &lab.guest)?;
            let script = lab.dir().join("busy");
            fs::write(&script, BUSY)?;
            let script = script.to_string_lossy();
            let options = ["--image", "tiny", "--memory", "256MiB", "--user-data", &script];
            fleet.cli.run(&[&["vm", "create", VM], options.as_slice()].concat())?;
            wait::for_true("the guest to be busy", LIMIT, || {
                Ok(fleet.console(VM)?.contains("BUSY"))
            })?;

            let from = host_of(&fleet.vm(VM)?)?;
            limit_bandwidth(lab, &from, 8)?;
            // Check the bandwidth estimate now, because later dry runs compete with probe data that
            // is still queued on the link. The lower bound is loose, since a busy machine may not
            // saturate the link.
            let plan: MigrationPlan = fleet.cli.json(&["vm", "migrate", VM, "--dry-run"])?;
            let link = plan.progress.bandwidth;
            ensure!(
                (Bitrate::mbit(2)..Bitrate::mbit(12)).contains(&link),
                "estimated bandwidth is {link}"
            );
            let plan = fleet.cli.run(&["vm", "migrate", VM, "--dry-run"])?;
            println!("{plan}");
            ensure!(plan.contains("--auto-converge") && !plan.contains(" 0 bit/s"), "{plan}");
            let refused = fleet
                .cli
                .run(&["vm", "migrate", VM])
                .err()
                .context("migration was not rejected")?;
            println!("{refused:#}");
            ensure!(format!("{refused:#}").contains("--auto-converge"), "{refused:#}");
            wait_settled(&fleet, VM)?;
            let stayed = fleet.vm(VM)?;
            ensure!(host_of(&stayed)? == from);
            assert_runs_once(lab, &stayed)?;

            let send = || {
                fleet.cli.run(&["vm", "migrate", VM, "--auto-converge", "--detach"])?;
                wait::until("a forecast", LIMIT, || {
                    Ok(fleet.vm(VM)?.migration.and_then(|migration| migration.forecast))
                })
            };
            send()?;
            cancel_migration(lab, &fleet)?;
            println!("{}", send()?);
            remove_bandwidth_limit(lab, &from)?;
            wait_settled(&fleet, VM)?;
            let moved = fleet.vm(VM)?;
            ensure!(host_of(&moved)? != from);
            assert_runs_once(lab, &moved)?;
            Ok(())
        })
    }

    /// After a partition interrupts a disk transfer, a retry sends only the missing data.
    #[test]
    fn interrupted_disk_transfer_resumes_from_cache() -> Result<()> {
        testing::TWO_HOSTS.run(|lab| {
            let fleet = lab.fleet();
            fleet.import_disk("sector", &lab.guest)?;
            fleet.cli.run(&[
                "vm",
                "create",
                OFF,
                "--image",
                "sector",
                "--disk",
                "1GiB",
                "--stopped",
            ])?;
            wait_settled(&fleet, OFF)?;
            let vm = fleet.vm(OFF)?;
            let (from, uuid) = (host_of(&vm)?, vm.meta.id.to_string());
            let (origin, destination) = match from == "h1" {
                true => (&lab.hosts[0], &lab.hosts[1]),
                false => (&lab.hosts[1], &lab.hosts[0]),
            };
            let noise = lab.dir().join("noise");
            let source = fs::File::open("/dev/urandom")?;
            std::io::copy(&mut source.take(NOISE_BYTES), &mut fs::File::create(&noise)?)?;
            let command = format!("write -s {} 1M {NOISE_BYTES}", noise.display());
            let file = origin.boot_disk(&uuid);
            let args = ["-c", &command, &file.to_string_lossy()];
            process::output(&mut origin.space.command("qemu-io", &args)?)?;

            // Limit the bandwidth, so that the test can cut the network in the middle of the disk
            // copy.
            limit_bandwidth(lab, &from, 64)?;
            fleet.cli.run(&["vm", "migrate", OFF, "--detach"])?;
            let has_half = || Ok(allocated_bytes(&destination.boot_disk(&uuid)) > NOISE_BYTES / 2);
            wait::for_true("half of the disk to arrive", LIMIT, has_half)?;
            lab.network.cut(destination.number)?;
            wait::for_true("the migration to abort", LIMIT, || {
                Ok(fleet.vm(OFF)?.operation.is_none())
            })?;
            remove_bandwidth_limit(lab, &from)?;
            lab.network.heal(destination.number)?;
            wait_settled(&fleet, OFF)?;
            fleet.wait_complete(1, 2, LIMIT)?;
            ensure!(host_of(&fleet.vm(OFF)?)? == from && logged(lab, "sent_bytes=")?.is_empty());
            wait::for_true("the received data to be cached", LIMIT, || {
                Ok(destination.data().join("migration-cache").join(&uuid).exists())
            })?;

            fleet.cli.run(&["vm", "migrate", OFF])?;
            // Poll the log, because `vm migrate` may return before the source agent logs the bytes
            // sent.
            let sent = wait::until("the source to log the bytes sent", LIMIT, || {
                Ok(Some(logged(lab, "sent_bytes=")?).filter(|sent| !sent.is_empty()))
            })?;
            println!("of {NOISE_BYTES} bytes, half of which had come before, {sent:?} were sent");
            ensure!(
                host_of(&fleet.vm(OFF)?)? != from && sent[0] < NOISE_BYTES * 6 / 10,
                "{sent:?}"
            );
            let file = destination.boot_disk(&uuid);
            let (noise, copy) =
                (noise.to_string_lossy(), lab.dir().join("copy").display().to_string());
            let convert = ["convert", "-O", "raw", &file.to_string_lossy(), &copy];
            process::output(&mut destination.space.command("qemu-img", &convert)?)?;
            let compare = [
                "--ignore-initial",
                "0:1048576",
                "--bytes",
                &NOISE_BYTES.to_string(),
                &noise,
                &copy,
            ];
            process::output(&mut destination.space.command("cmp", &compare)?)?;
            Ok(())
        })
    }
}
