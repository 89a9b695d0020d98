//! All members are lost, and the control plane comes back from a backup that is older than what was
//! done last. The hosts come back by themselves, with everything that they run as it is, and no VM is
//! touched. Members of the lost cluster that start again are left alone by every host.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::host::Connectivity;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

#[test]
fn a_lost_control_plane_comes_back_and_no_vm_is_touched() -> Result<()> {
    if acquire_for_test("a_lost_control_plane_comes_back_and_no_vm_is_touched")?
        == Privilege::Delegated
    {
        return Ok(());
    }
    let plan = Plan { name: "restore".to_owned(), members: 3, hosts: 3, driver: Driver::Simulated };
    let mut lab = Lab::for_test(plan)?;
    let fleet = lab.fleet();
    fleet.import_linux("tiny", &lab.guest)?;
    for vm in ["kept-1", "kept-2", "halted", "deleted"] {
        fleet.create(vm, "tiny")?;
    }

    // Taken while VMs are being made.
    let maker = fleet.clone();
    let load = thread::spawn(move || -> Result<()> {
        (1..=10).try_for_each(|n| maker.create_detached(&format!("busy-{n}"), "tiny"))
    });
    let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
    fs::write(&key, "a key of at least thirty-two characters\n")?;
    take(&fleet, &backup, &key)?;
    load.join().ok().context("the load panicked")??;
    check_refusals(&fleet, &backup, &key)?;

    // Nobody but the hosts will remember this.
    fleet.create("late", "tiny")?;
    fleet.cli.run(&["vm", "stop", "halted"])?;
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
    lab.members[0].lose()?;
    let said = lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
    ensure!(
        said.contains("NO MEMBER OF THE LOST CLUSTER MAY RUN"),
        "it says nothing of it: {said}"
    );
    lab.members[0].daemon.start()?;

    let restored = fleet.via(1);
    wait::for_true("all hosts to be back", LIMIT, || all_connected(&restored))?;
    let after = settled(&restored, 15)?;
    ensure!(after == before, "the fleet is another one:\n{before:?}\n{after:?}");
    let domains: Vec<Vec<u8>> = lab
        .hosts
        .iter()
        .map(|host| Ok(fs::read(host.data().join("simulated.bin"))?))
        .collect::<Result<_>>()?;
    ensure!(domains == untouched, "a hypervisor was told something");
    restored.create("new", "tiny")?;

    // Two of the lost three are a majority, and lead each other. No host follows them.
    for member in &mut lab.members[1..] {
        member.daemon.start()?;
    }
    let lost = fleet.via(2);
    wait::for_true("the lost members to lead themselves", LIMIT, || {
        Ok(lost.status()?.leader.is_some() && !lost.hosts()?.is_empty())
    })?;
    wait::for_true("the lost members to miss their hosts", LIMIT, || {
        Ok(lost.hosts()?.iter().all(|host| host.connectivity != Connectivity::Connected))
    })?;
    restored.create("newer", "tiny")?;
    ensure!(all_connected(&restored)?, "a host follows the lost members");
    lab.take_down()
}

#[test]
fn a_real_guest_runs_on_while_its_control_plane_is_restored() -> Result<()> {
    if acquire_for_test("a_real_guest_runs_on_while_its_control_plane_is_restored")?
        == Privilege::Delegated
    {
        return Ok(());
    }
    let plan = Plan { name: "revive".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    let mut lab = Lab::for_test(plan)?;
    let fleet = lab.fleet();
    fleet.import_linux("tiny", &lab.guest)?;
    let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
    fs::write(&key, "a key of at least thirty-two characters\n")?;
    take(&fleet, &backup, &key)?;
    // Made after the backup: only its host knows it.
    fleet.create("web", "tiny")?;
    fleet.wait_booted("web", LIMIT)?;
    let qemu = hypervisor::qemu_pids(&lab.hosts[0].space)?;
    let uuid = fleet.vm("web")?.id.to_string();

    lab.members[0].daemon.kill()?;
    lab.members[0].lose()?;
    lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
    lab.members[0].daemon.start()?;
    fleet.wait_state("web", VmStatus::Running, LIMIT)?;
    ensure!(hypervisor::qemu_pids(&lab.hosts[0].space)? == qemu, "a QEMU came or went");
    let console = fs::read_to_string(lab.hosts[0].console_file(&uuid)?)?;
    ensure!(guest::boots(&console, &uuid) == 1, "the guest was restarted");
    // Its image came back with the backup.
    fleet.create("web-2", "tiny")?;
    lab.take_down()
}

fn take(fleet: &Fleet, backup: &Path, key: &Path) -> Result<()> {
    let (backup, key) = (backup.to_string_lossy(), key.to_string_lossy());
    fleet.cli.run(&["cluster", "backup", "--key-file", &key, &backup])?;
    let said = fleet.cli.run(&["cluster", "verify", "--key-file", &key, &backup])?;
    ensure!(said.contains("the backup is whole"), "{said}");
    Ok(())
}

/// A wrong key, a changed byte and a missing end are each told.
fn check_refusals(fleet: &Fleet, backup: &Path, key: &Path) -> Result<()> {
    let verify = |backup: &Path, key: &Path| -> Result<String> {
        let (backup, key) = (backup.to_string_lossy(), key.to_string_lossy());
        let output = fleet.cli.output(&["cluster", "verify", "--key-file", &key, &backup])?;
        ensure!(!output.status.success(), "{backup} counts as whole");
        Ok(String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let beside = |name: &str| -> PathBuf { backup.with_file_name(name) };
    fs::write(beside("other.key"), "another key of at least thirty-two characters")?;
    let said = verify(backup, &beside("other.key"))?;
    ensure!(said.contains("another passphrase or key file"), "{said}");
    let mut bytes = fs::read(backup)?;
    let end = bytes.len() - 100_000;
    fs::write(beside("short.backup"), &bytes[..end])?;
    let said = verify(&beside("short.backup"), key)?;
    ensure!(said.contains("its end is missing"), "{said}");
    bytes[end] ^= 1;
    fs::write(beside("changed.backup"), &bytes)?;
    let said = verify(&beside("changed.backup"), key)?;
    ensure!(said.contains("changed or damaged"), "{said}");
    Ok(())
}

fn all_connected(fleet: &Fleet) -> Result<bool> {
    let hosts = fleet.hosts()?;
    Ok(hosts.len() == 3 && hosts.iter().all(|host| host.connectivity == Connectivity::Connected))
}

/// Id, name, host and state of each VM, once there are `count` and each is where it should be.
fn settled(fleet: &Fleet, count: usize) -> Result<Vec<(String, String, String, VmStatus)>> {
    wait::until("every VM to be as it should", LIMIT, || {
        let vms = fleet.vms()?;
        let rests = |state| matches!(state, VmStatus::Running | VmStatus::Stopped);
        let done = vms.len() == count && vms.iter().all(|vm| rests(vm.state));
        let host = |vm: &novacron_protocol::api::vm::VmView| {
            vm.host.as_ref().map(|host| host.name.to_string()).unwrap_or_default()
        };
        let all = vms.iter().map(|vm| (vm.id.to_string(), vm.name.to_string(), host(vm), vm.state));
        Ok(done.then(|| all.collect()))
    })
}

const LIMIT: Duration = Duration::from_secs(90);
