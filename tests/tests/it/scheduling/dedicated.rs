//! Pinned CPUs, hugepages and preemption on real QEMU, checked in the kernel's view of its process.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::scheduling::dedicated::CpuSet;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const TIMEOUT: Duration = Duration::from_secs(180);
const BASE: &str = "image = 'sector'\nmemory = '64MiB'\nstop_timeout = '1s'\n";
const NODE: &str = "/sys/devices/system/node/node0";
const PAGES: &str = "hugepages/hugepages-2048kB/nr_hugepages";

/// Restores the machine's number of hugepages when dropped.
struct HugepageGuard(u64);

impl HugepageGuard {
    fn add(pages: u64) -> Result<Self> {
        let before: u64 = fs::read_to_string(format!("{NODE}/{PAGES}"))?.trim().parse()?;
        fs::write(format!("{NODE}/{PAGES}"), (before + pages).to_string())?;
        Ok(Self(before))
    }
}

impl Drop for HugepageGuard {
    fn drop(&mut self) {
        let _ = fs::write(format!("{NODE}/{PAGES}"), self.0.to_string());
    }
}

fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split(' ').collect::<Vec<_>>())
}

fn read_cpus(file: &str) -> Result<CpuSet> {
    Ok(fs::read_to_string(format!("{NODE}/{file}"))?.trim().parse()?)
}

/// Returns a `field` of the kernel's status of the first vCPU thread of `vm`.
fn vcpu_status(lab: &Lab, host: usize, vm: &str, field: &str) -> Result<String> {
    let query = ["qemu-monitor-command", vm, r#"{"execute": "query-cpus-fast"}"#];
    let cpus: serde_json::Value = serde_json::from_str(&virsh(&lab.hosts[host].space, &query)?)?;
    let status = fs::read_to_string(format!("/proc/{}/status", cpus["return"][0]["thread-id"]))?;
    let value = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    Ok(value.context("the status lacks the field")?.trim().to_owned())
}

fn dedicate(lab: &mut Lab, at: usize, core: &CpuSet) -> Result<()> {
    lab.hosts[at].configure(&format!("dedicated = {{ cpus = '{core}' }}"))?;
    wait::for_true("the dedicated CPUs", TIMEOUT, || {
        let pools = lab.fleet().host(&lab.hosts[at].name())?.dedicated;
        Ok(pools.iter().any(|pool| pool.resource == "cpus"))
    })
}

fn assert_bound(lab: &Lab, host: usize, core: &CpuSet) -> Result<()> {
    let allowed = |vm| vcpu_status(lab, host, vm, "Cpus_allowed_list");
    assert_eq!(allowed("fast")?.parse::<u16>().ok(), core.cpus().next());
    let shared: CpuSet = allowed("plain")?.parse()?;
    assert!(!core.cpus().any(|cpu| shared.contains(cpu)), "{shared} overlaps {core}");
    assert_eq!(vcpu_status(lab, host, "fast", "HugetlbPages")?, "65536 kB");
    Ok(())
}

#[test]
fn dedicated_cpu_is_pinned_and_taken_from_a_preemptible_vm() -> Result<()> {
    let plan = Plan { name: "pin".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let core = read_cpus("cpu0/topology/thread_siblings_list")?;
        dedicate(lab, 0, &core)?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        lab.create_vm(&format!(
            "{BASE}name = 'fast'\ndedicated.cpus = true\nplacement.preemptible = true"
        ))?;
        run(
            lab,
            "vm create urgent --image sector --memory 64MiB --priority 9 --preempt --dedicated-cpus",
        )?;
        assert!(lab.fleet().vm("fast")?.preempted);
        assert_eq!(vcpu_status(lab, 0, "urgent", "Cpus_allowed_list")?, "0");
        Ok(())
    })
}

mod long {
    use super::*;

    #[test]
    fn pinning_and_hugepages_survive_migration_and_preemption() -> Result<()> {
        let plan = Plan { name: "pinned".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let _pages = HugepageGuard::add(64)?;
            let core_of = |cpu| read_cpus(&format!("cpu{cpu}/topology/thread_siblings_list"));
            let first = core_of(0)?;
            let other = read_cpus("cpulist")?.cpus().find(|cpu| !first.contains(*cpu));
            let cores = [first, core_of(other.context("the test needs two cores")?)?];
            for (at, core) in cores.iter().enumerate() {
                dedicate(lab, at, core)?;
            }
            lab.fleet().wait_complete(1, 2, TIMEOUT)?;
            let (source, destination) = (lab.hosts[0].name(), lab.hosts[1].name());
            lab.fleet().import_disk("sector", &lab.guest)?;
            run(lab, &format!("host cordon {destination}"))?;
            lab.create_vm(&format!("{BASE}name = 'plain'"))?;
            let dedicated = "dedicated = { cpus = true, hugepages = '2MiB' }";
            lab.create_vm(&format!(
                "{BASE}name = 'fast'\n{dedicated}\nplacement.preemptible = true"
            ))?;
            assert_bound(lab, 0, &cores[0])?;
            run(lab, "vm snapshot create fast before")?;

            run(lab, &format!("host uncordon {destination}"))?;
            run(lab, &format!("host drain {source}"))?;
            assert_bound(lab, 1, &cores[1])?;
            run(lab, "vm snapshot revert fast before")?;
            assert_bound(lab, 1, &cores[1])?;

            let urgent = "vm create urgent --image sector --memory 64MiB --priority 9 --preempt";
            run(lab, &format!("{urgent} --dedicated-cpus --hugepages 2MiB"))?;
            let victim = lab.fleet().vm("fast")?;
            assert!(victim.preempted && victim.state == VmStatus::Stopped);
            assert!(run(lab, "vm start fast").is_err());
            run(lab, "vm delete urgent")?;
            wait::for_true("the restart of the victim", TIMEOUT, || {
                Ok(lab.fleet().vm("fast")?.state == VmStatus::Running)
            })?;
            assert_bound(lab, 1, &cores[1])?;
            assert!(run(lab, "vm snapshot list fast")?.contains("before"));
            Ok(())
        })
    }
}
