//! Tests that a host reports all its bridges and storage pools, and that VM placement takes them
//! into account.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn host_with_100_bridges_and_20_pools_reports_all_and_placement_checks_them() -> Result<()> {
    let plan = Plan { name: "inventory".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        for number in 1..=20 {
            let dir = lab.dir().join(format!("pool{number}"));
            fs::create_dir(&dir)?;
            let name = format!("pool{number}");
            fleet.cli.run(&["pool", "create", &name, "--dir", &dir.to_string_lossy()])?;
        }
        let host = &mut lab.hosts[0];
        host.space.show_own_interfaces()?;
        host.space.shell("seq -f 'link add br%g type bridge' 100 | ip -batch -")?;
        host.agent.kill()?;
        host.agent.start()?;
        wait::for_true("the host to report all bridges and pools", LIMIT, || {
            let host = fleet.host("h1")?;
            Ok(host.pools.len() == 20 && host.networks.is_some_and(|all| all.bridges.len() == 100))
        })?;
        assert_eq!(fleet.host("h1")?.meta.labels.to_string(), "rack=r1", "only configured labels");
        assert!(fleet.cli.run(&["host", "show", "h1"])?.contains("br100"));

        fleet.import_disk("tiny", &lab.guest)?;
        let file = lab.dir().join("vm.toml").display().to_string();
        let create = |bridge: &str, pool: &str, flag: &str| -> Result<String> {
            let spec = format!(
                "name = 'vm1'\nimage = 'tiny'\nmemory = '128MiB'\ndescription = 'on {bridge}'\n\
                 networks = [{{ bridge = '{bridge}' }}]\nroot = {{ pool = '{pool}' }}"
            );
            fs::write(&file, spec)?;
            let output = fleet.cli.output(&["vm", "create", "-f", &file, flag])?;
            Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
        };
        let output = create("br101", "pool20", "--dry-run")?;
        assert!(output.contains("no bridge br101"), "{output}");
        let output = create("br100", "pool21", "--dry-run")?;
        assert!(output.contains("pool pool21"), "{output}");
        let output = create("br100", "pool20", "--stopped")?;
        let vm = fleet.vm("vm1")?;
        assert!(lab.dir().join(format!("pool20/{}", vm.meta.id)).exists(), "{output}");
        assert!(fleet.cli.run(&["vm", "show", "vm1"])?.contains("on br100"));
        Ok(())
    })
}
