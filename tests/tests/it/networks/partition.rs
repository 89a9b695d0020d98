//! A partitioned host keeps its VMs running, is reported as `disconnected` and never `down`, and
//! converges after the partition heals. `NOVACRON_CUTOFF_S` sets the partition's minimum duration.

use std::env;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_api::vm::ObservedView;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{VmState, VmStatus};
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

/// Whether both the control plane and libvirt report the desired state.
fn is_settled(lab: &Lab, fleet: &Fleet) -> Result<bool> {
    let states: Vec<(String, VmStatus)> =
        fleet.vms()?.into_iter().map(|vm| (vm.meta.name.to_string(), vm.state)).collect();
    let listed = |name: &str, state| states.contains(&(name.to_owned(), state));
    let domains = lab.hosts[0].domains()?;
    let runs = |name: &str| domains.iter().any(|d| d.name.contains(name) && d.is_running);
    Ok(states.len() == 3
        && listed(KEPT, VmStatus::Running)
        && listed(STOPPED, VmStatus::Stopped)
        && fleet.host("h1")?.connectivity == Connectivity::Connected
        && runs(KEPT)
        && !runs(STOPPED)
        && !domains.iter().any(|domain| domain.name.contains(DELETED)))
}

const KEPT: &str = "kept";
const STOPPED: &str = "stopped";
const DELETED: &str = "deleted";
const SMALL: [&str; 2] = ["--memory", "128MiB"];
const LIMIT: Duration = Duration::from_secs(240);

mod long {
    use super::*;

    #[test]
    fn partitioned_host_keeps_its_vms_and_catches_up() -> Result<()> {
        let cut_for = match env::var("NOVACRON_CUTOFF_S") {
            Ok(text) => Duration::from_secs(text.parse().context("read NOVACRON_CUTOFF_S")?),
            Err(_) => Duration::from_secs(20),
        };
        let plan = Plan { name: "cut".to_owned(), members: 3, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let fleet = lab.fleet();
            fleet.import_linux("tiny", &lab.guest)?;
            fleet.import_disk("sector", &lab.guest)?;
            for (vm, image) in [(KEPT, "tiny"), (STOPPED, "sector"), (DELETED, "sector")] {
                let on_first = [&["--host-label", "rack=r1"], SMALL.as_slice()].concat();
                fleet.cli.run(
                    &[&["vm", "create", vm, "--image", image], on_first.as_slice()].concat(),
                )?;
            }
            fleet.wait_booted(KEPT, LIMIT)?;

            let host = &lab.hosts[0];
            let qemu = hypervisor::qemu_pids(&host.space)?;
            let uuid = fleet.vm(KEPT)?.meta.id.to_string();
            let console = host.console_file(&uuid)?;
            let started = Instant::now();
            lab.network.cut(1)?;

            // The host is not declared dead, and the state of its VMs is reported as unknown.
            wait::for_true("h1 to be disconnected", LIMIT, || {
                let seen = fleet.host("h1")?.connectivity;
                assert_ne!(seen, Connectivity::Down);
                Ok(seen == Connectivity::Disconnected)
            })?;
            let noticed = started.elapsed();
            let kept = fleet.vm(KEPT)?;
            assert_eq!(kept.state, VmStatus::Unknown);
            let unknown =
                matches!(kept.observed, ObservedView::Unknown { last: Some(VmState::Running), .. });
            assert!(unknown, "{:?}", kept.observed);
            assert_eq!(fleet.host("h2")?.connectivity, Connectivity::Connected);

            // The control plane still accepts requests for VMs on the partitioned host. It places new
            // VMs on other hosts.
            fleet.cli.run(&["vm", "stop", "--force", STOPPED, "--detach"])?;
            fleet.cli.run(&["vm", "delete", DELETED, "--detach"])?;
            fleet.create("elsewhere", "sector")?;
            assert_eq!(fleet.vm("elsewhere")?.host.context("VM has no host")?.name.as_str(), "h2");

            // The guests keep running for the whole partition.
            let ticks =
                || -> Result<_> { Ok(guest::newest_tick(&std::fs::read_to_string(&console)?)) };
            let mut last = ticks()?;
            while started.elapsed() < cut_for {
                wait::for_true("the next tick of a cut-off guest", LIMIT, || Ok(ticks()? > last))?;
                last = ticks()?;
                assert_eq!(fleet.host("h1")?.connectivity, Connectivity::Disconnected);
            }
            assert_eq!(
                hypervisor::qemu_pids(&host.space)?,
                qemu,
                "the set of QEMU processes changed"
            );

            lab.network.heal(1)?;
            let healed = Instant::now();
            wait::for_true("observed to equal desired", LIMIT, || is_settled(lab, &fleet))?;
            let took = healed.elapsed();
            println!(
                "cut for {cut_for:?}: disconnected after {noticed:.1?}, settled {took:.1?} after healing"
            );
            let text = std::fs::read_to_string(&console)?;
            assert_eq!(guest::boots(&text, &uuid), 1, "{KEPT} was restarted");
            Ok(())
        })
    }
}
