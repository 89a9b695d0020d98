//! Live and cold migration between clusters.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::vm::VmView;
use novacron_protocol::host::ResourceAmounts;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::counter::CounterVm;
use novacron_tests::lab::federation::{Federation, FederationPlan, with_federation};
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::CpuLoad;
use novacron_tests::lab::{Lab, guest};
use novacron_tests::wait;

pub(super) const LIMIT: Duration = Duration::from_secs(180);

/// Returns the only VM, after checking that `owner` has it and that `other` has no record,
/// reservation or domain.
pub(super) fn sole_copy(owner: &Lab, other: &Lab) -> Result<VmView> {
    let (mut vms, left) = (owner.fleet().vms()?, other.fleet().vms()?);
    ensure!(vms.len() == 1 && left.is_empty(), "{vms:?} and {left:?}");
    let vm = vms.remove(0);
    ensure!(vm.cluster_migration.is_none() && vm.migration.is_none(), "{vm:?}");
    ensure!(vm.operation.is_none(), "{vm:?}");
    let (used, unused) = (owner.fleet().host("h1")?.allocated, other.fleet().host("h1")?.allocated);
    ensure!(used.cpus == vm.spec.cpus, "the owner has reserved {used:?}");
    ensure!(unused == ResourceAmounts::default(), "{} has reserved {unused:?}", other.cluster_name);
    let domains = other.hosts[0].domains()?;
    ensure!(domains.is_empty(), "{} has {domains:?}", other.cluster_name);
    Ok(vm)
}

/// Migrates the VM `db`, and waits until the source has released it and removed its disks.
fn migrate(source: &Lab, destination: &Lab, options: &str) -> Result<VmView> {
    let id = source.fleet().vm("db")?.meta.id;
    let to = destination.cluster_name;
    print!("{}", source.cli().run_line(&format!("vm migrate db --to-cluster {to} {options}"))?);
    let vm = wait::until("one copy", LIMIT, || sole_copy(destination, source).map(Some))?;
    ensure!(vm.meta.id == id, "the VM has a new id");
    wait::for_true("the source to remove the disks", LIMIT, || {
        Ok(!source.hosts[0].vm_dir(&id.to_string()).exists())
    })?;
    Ok(vm)
}

#[test]
fn stopped_vm_migrates_with_its_disk_and_user_data() -> Result<()> {
    let plan = FederationPlan::new("fedcold", Driver::Qemu);
    with_federation(plan, CpuLoad::High, |Federation { east, west, .. }| {
        // The image travels with the VM, although its name is taken at the destination.
        west.fleet().import_disk("os", &west.guest)?;
        let db = CounterVm::create(east, "")?;
        for (source, destination) in [(&*east, &*west), (&*west, &*east)] {
            source.cli().run_line("vm stop db --force")?;
            let acknowledged = db.acknowledged(source, 0)?;
            let vm = migrate(source, destination, "")?;
            ensure!(vm.state == VmStatus::Stopped, "{vm:?}");
            destination.cli().run_line("vm start db")?;
            db.expect_boot(destination, 0, acknowledged)?;
        }
        ensure!(west.fleet().images()?.len() == 2 && east.fleet().images()?.len() == 1);
        Ok(())
    })
}

mod long {
    use super::*;

    /// The guest verifies each MiB of its disk and memory once in this many rounds.
    const ROUNDS_PER_PASS: u64 = 32;

    /// Waits until the guest has verified all of its data again.
    fn verify_everything(lab: &Lab) -> Result<String> {
        let worked = || Ok(guest::worked(&lab.fleet().console("db")?));
        let start = wait::until("the guest to work", LIMIT, || {
            worked().map(|rounds: u64| (rounds > 0).then_some(rounds))
        })?;
        wait::for_true("a full pass", LIMIT, || Ok(worked()? > start + ROUNDS_PER_PASS))?;
        let console = lab.fleet().console("db")?;
        ensure!(!console.contains(guest::DAMAGED), "{console}");
        Ok(console)
    }

    #[test]
    fn writing_guest_migrates_there_and_back_without_losing_data() -> Result<()> {
        let plan = FederationPlan::new("fedlive", Driver::Qemu);
        let plan = FederationPlan { rtt: Duration::from_millis(100), ..plan };
        with_federation(plan, CpuLoad::High, |Federation { east, west, .. }| {
            east.fleet().import_worker("worker", &east.guest)?;
            east.cli().run_line("vm create db --image worker --memory 256MiB --disk 32MiB")?;
            verify_everything(east)?;
            for (source, destination) in [(&*east, &*west), (&*west, &*east)] {
                let before = guest::worked(&source.fleet().console("db")?);
                let vm = migrate(source, destination, "--auto-converge")?;
                ensure!(vm.state == VmStatus::Running, "{vm:?}");
                let console = verify_everything(destination)?;
                ensure!(guest::worked(&console) > before + ROUNDS_PER_PASS, "{console}");
                ensure!(guest::boots(&console, &vm.meta.id.to_string()) == 1, "{console}");
            }
            Ok(())
        })
    }

    #[test]
    fn snapshot_migrates_with_its_vm_and_reverts_in_the_other_cluster() -> Result<()> {
        let plan = FederationPlan::new("fedsnap", Driver::Qemu);
        with_federation(plan, CpuLoad::High, |Federation { east, west, .. }| {
            let db = CounterVm::create(east, "")?;
            east.cli().run_line("vm stop db --force")?;
            let saved = db.acknowledged(east, 0)?;
            east.cli().run_line("vm snapshot create db saved")?;
            east.cli().run_line("vm start db")?;
            wait::for_true("later writes", LIMIT, || Ok(db.acknowledged(east, 0)? > saved + 3))?;
            migrate(east, west, "")?;
            for line in ["vm stop db --force", "vm snapshot revert db saved", "vm start db"] {
                west.cli().run_line(line)?;
            }
            let found = wait::until("a boot", LIMIT, || Ok(db.values(west, 0, "FOUND")?.pop()))?;
            // A value is on the disk before it is printed.
            ensure!((saved..=saved + 1).contains(&found), "saved {saved}, found {found}");
            Ok(())
        })
    }

    #[test]
    fn mappings_choose_the_network_and_the_pool() -> Result<()> {
        let plan = FederationPlan::new("fedmap", Driver::Qemu);
        with_federation(plan, CpuLoad::High, |Federation { east, west, .. }| {
            for (lab, name) in [(&mut *east, "blue"), (&mut *west, "green")] {
                lab.start_network_services()?;
                lab.cli()
                    .run_line(&format!("network create {name} --nat --subnet 10.20.0.0/24"))?;
                lab.cli().run_line(&format!("pool create {name} --dir {name}"))?;
                lab.fleet().wait_network(name, 1, LIMIT)?;
            }
            let db = CounterVm::create(east, "--network blue=10.20.0.20 --pool blue")?;
            let (old, acknowledged) = (east.fleet().vm("db")?, db.acknowledged(east, 0)?);

            let refused = east.cli().run_line("vm migrate db --to-cluster west");
            let refusal = format!("{:#}", refused.err().context("no mapping was needed")?);
            ensure!(refusal.contains("blue"), "{refusal}");
            wait::until("the VM to stay", LIMIT, || sole_copy(east, west).map(Some))?;

            let new = migrate(east, west, "--map-network blue=green --map-pool blue=green")?;
            db.expect_unbroken(west, 0, acknowledged)?;
            let (old_port, port) = (&old.ports[0], &new.ports[0]);
            ensure!((port.mac, &port.addresses) == (old_port.mac, &old_port.addresses), "{port:?}");
            let disks = virsh(&west.hosts[0].space, &["domblklist", &db.id])?;
            ensure!(disks.contains("/green/"), "{disks}");
            // Only the destination's network can answer the guest now.
            let ping = "for it in failover net_failover virtio_net; do insmod /lib/$it.ko; done
                ip link set eth0 up; ip addr add 10.20.0.20/24 dev eth0; ping -c 1 -w 30 10.20.0.1";
            west.guest_shell("db", ping).map(drop)
        })
    }
}
