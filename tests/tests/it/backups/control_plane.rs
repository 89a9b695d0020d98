//! Restores the control plane from a stale backup after losing all members. Hosts reconnect and
//! resync without disturbing any VM, and ignore surviving members of the old cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_api::vm::VmView;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{TargetState, VmStatus};
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, guest};
use novacron_tests::wait;

#[test]
fn restore_resyncs_hosts_without_touching_vms() -> Result<()> {
    let plan = Plan { name: "restore".to_owned(), members: 3, hosts: 3, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        // Random data makes the backup span several encrypted chunks.
        let disk = lab.dir().join("random.raw");
        fs::write(&disk, rand::random_iter().take(512 << 10).collect::<Vec<u8>>())?;
        fleet.cli.run(&["image", "import", "tiny", "--raw", "--disk", &disk.to_string_lossy()])?;
        for vm in ["kept-1", "kept-2", "halted", "deleted"] {
            fleet.create(vm, "tiny")?;
        }

        // Take the backup while VMs are being created.
        let maker = fleet.clone();
        let load = thread::spawn(move || -> Result<()> {
            (1..=10).try_for_each(|n| maker.create_detached(&format!("busy-{n}"), "tiny"))
        });
        let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
        fs::write(&key, "a key of at least thirty-two characters\n")?;
        take_backup(&fleet, &backup, &key)?;
        load.join().ok().context("the load panicked")??;
        check_refusals(&fleet, &backup, &key)?;

        // The following VM changes are made after the backup, so the restored control plane can
        // learn them only from the hosts.
        fleet.create("late", "tiny")?;
        fleet.cli.run(&["vm", "stop", "halted", "--within", "10s"])?;
        fleet.cli.run(&["vm", "delete", "deleted"])?;
        fleet.create("deleted", "tiny")?;
        let before = settled(&fleet, 15)?;
        let domains = || -> Result<Vec<Vec<u8>>> {
            lab.hosts.iter().map(|host| Ok(fs::read(host.data().join("simulated.bin"))?)).collect()
        };
        let untouched = domains()?;

        for member in &mut lab.members {
            member.daemon.kill()?;
        }
        lab.members[0].wipe()?;
        let output = lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
        ensure!(
            output.contains("NO MEMBER OF THE LOST CLUSTER MAY RUN"),
            "restore output lacks the warning: {output}"
        );
        lab.members[0].daemon.start()?;

        let restored = fleet.via(1);
        wait::for_true("all hosts to be back", LIMIT, || all_connected(&restored))?;
        // The restored control plane lists outdated VM states from the backup until it has fetched
        // each host's current state.
        wait::for_true("all hosts to resync", LIMIT, || {
            let after = settled(&restored, 15)?;
            ensure!(after == before, "VMs differ after the restore:\n{before:?}\n{after:?}");
            Ok(true)
        })?;
        let differences = restored.cli.run_line("cluster differences")?;
        ensure!(differences.contains("VM late re-registered"), "{differences}");
        // The admin can tell only from these lists that a removed host is back.
        let hosts =
            String::from_iter(differences.lines().filter(|it| it.starts_with("Hosts that")));
        ensure!(["h1", "h2", "h3"].iter().all(|host| hosts.contains(host)), "{differences}");
        let notes = String::from_utf8(restored.cli.output(&["cluster", "status"])?.stderr)?;
        ensure!(notes.contains("recovery mode"), "{notes}");
        ensure!(restored.create("new", "tiny").is_err(), "a VM was created in recovery mode");
        restored.accept_restore(LIMIT)?;
        // Each of these ends only when the VM's host has acted on its new desired state.
        for vm in restored.vms()?.iter().filter(|vm| vm.state == VmStatus::Running) {
            restored.cli.run(&["vm", "start", vm.meta.name.as_str()])?;
        }
        let domains: Vec<Vec<u8>> = lab
            .hosts
            .iter()
            .map(|host| Ok(fs::read(host.data().join("simulated.bin"))?))
            .collect::<Result<_>>()?;
        ensure!(domains == untouched, "hypervisor state changed during the restore");
        restored.create("new", "tiny")?;

        // Restart two control-plane members of the old cluster, which the restored cluster
        // replaced. The two form a Raft quorum and elect a leader. The hosts must ignore them and
        // stay with the restored cluster.
        for member in &mut lab.members[1..] {
            member.daemon.start()?;
        }
        let lost = fleet.via(2);
        wait::for_true("the old members to elect a leader", LIMIT, || {
            Ok(lost.status()?.leader.is_some() && !lost.hosts()?.is_empty())
        })?;
        wait::for_true("the old members to mark all hosts disconnected", LIMIT, || {
            Ok(lost.hosts()?.iter().all(|host| host.connectivity != Connectivity::Connected))
        })?;
        restored.create("newer", "tiny")?;
        ensure!(all_connected(&restored)?, "a host follows the lost members");
        Ok(())
    })
}

fn take_backup(fleet: &Fleet, backup: &Path, key: &Path) -> Result<()> {
    let (backup, key) = (backup.to_string_lossy(), key.to_string_lossy());
    fleet.cli.run(&["cluster", "backup", "--key-file", &key, &backup])?;
    let output = fleet.cli.run(&["cluster", "verify", "--key-file", &key, &backup])?;
    ensure!(output.contains("the backup is valid"), "{output}");
    Ok(())
}

/// Checks that `cluster verify` reports a wrong key, a corrupted backup and a truncated backup.
fn check_refusals(fleet: &Fleet, backup: &Path, key: &Path) -> Result<()> {
    let verify = |backup: &Path, key: &Path| -> Result<String> {
        let (backup, key) = (backup.to_string_lossy(), key.to_string_lossy());
        let output = fleet.cli.output(&["cluster", "verify", "--key-file", &key, &backup])?;
        ensure!(!output.status.success(), "{backup} passed verification");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let beside = |name: &str| -> PathBuf { backup.with_file_name(name) };
    fs::write(beside("other.key"), "another key of at least thirty-two characters")?;
    let output = verify(backup, &beside("other.key"))?;
    ensure!(output.contains("wrong passphrase or key file"), "{output}");
    let mut bytes = fs::read(backup)?;
    let end = bytes.len() - 100_000;
    fs::write(beside("short.backup"), &bytes[..end])?;
    let output = verify(&beside("short.backup"), key)?;
    ensure!(output.contains("is truncated"), "{output}");
    bytes[end] ^= 1;
    fs::write(beside("changed.backup"), &bytes)?;
    let output = verify(&beside("changed.backup"), key)?;
    ensure!(output.contains("modified or damaged"), "{output}");
    Ok(())
}

fn all_connected(fleet: &Fleet) -> Result<bool> {
    let hosts = fleet.hosts()?;
    Ok(hosts.len() == 3 && hosts.iter().all(|host| host.connectivity == Connectivity::Connected))
}

/// Waits for `count` VMs in a steady state and returns their IDs, names, hosts and states.
fn settled(fleet: &Fleet, count: usize) -> Result<Vec<(String, String, String, VmStatus)>> {
    wait::until("all VMs to reach a steady state", LIMIT, || {
        let vms = fleet.vms()?;
        // Compare each VM's state with its target state, because a VM that is starting is also
        // reported as stopped.
        let rests = |vm: &VmView| match vm.target {
            TargetState::Stopped => vm.state == VmStatus::Stopped,
            _ => vm.state == VmStatus::Running,
        };
        let done = vms.len() == count && vms.iter().all(rests);
        let host =
            |vm: &VmView| vm.host.as_ref().map(|host| host.name.to_string()).unwrap_or_default();
        let all = vms
            .iter()
            .map(|vm| (vm.meta.id.to_string(), vm.meta.name.to_string(), host(vm), vm.state));
        Ok(done.then(|| all.collect()))
    })
}

const LIMIT: Duration = Duration::from_secs(240);

mod long {
    use super::*;

    #[test]
    fn a_real_guest_runs_on_while_its_control_plane_is_restored() -> Result<()> {
        let plan = Plan { name: "revive".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let fleet = lab.fleet();
            fleet.import_linux("tiny", &lab.guest)?;
            let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
            fs::write(&key, "a key of at least thirty-two characters\n")?;
            take_backup(&fleet, &backup, &key)?;
            // Create this VM after the backup. The restored control plane can then learn about the
            // VM only from its host.
            fleet.create("web", "tiny")?;
            fleet.wait_booted("web", LIMIT)?;
            let qemu = hypervisor::qemu_pids(&lab.hosts[0].space)?;
            let uuid = fleet.vm("web")?.meta.id.to_string();

            lab.members[0].daemon.kill()?;
            lab.members[0].wipe()?;
            lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
            lab.members[0].daemon.start()?;
            fleet.accept_restore(LIMIT)?;
            fleet.wait_state("web", VmStatus::Running, LIMIT)?;
            ensure!(
                hypervisor::qemu_pids(&lab.hosts[0].space)? == qemu,
                "the set of QEMU processes changed"
            );
            let console = fs::read_to_string(lab.hosts[0].console_file(&uuid)?)?;
            ensure!(guest::boots(&console, &uuid) == 1, "the guest was restarted");
            // Check that the restore also brought back the image `tiny`, by creating a VM from that
            // image.
            fleet.create("web-2", "tiny")?;
            Ok(())
        })
    }
}
