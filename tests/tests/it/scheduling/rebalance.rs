//! The rebalancer with real guests and their measured load.

mod long {
    use std::fs;
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_api::scheduling::rebalance::RebalancerView;
    use novacron_protocol::scheduling::rebalance::{MoveReason, RebalancePlan};
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Plan, guest};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(420);
    const BUSY_GUEST: &str = "image = 'tiny'
cpus = 1
memory = '128MiB'
[cloud_init]
user_data = '''
#!/bin/sh
while :; do :; done &
'''
";

    #[test]
    fn hot_host_is_relieved_by_one_live_migration() -> Result<()> {
        let plan = Plan { name: "rebal".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            for member in &mut lab.members {
                member.daemon.kill()?;
                member.append_config("[telemetry]\nforecast_step_ms = 5000\n")?;
                member.daemon.start()?;
            }
            let fleet = lab.fleet();
            let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
            fleet.wait_complete(1, 2, LIMIT)?;
            fleet.import_linux("tiny", &lab.guest)?;
            run("host cordon h2")?;
            for name in ["a", "b"] {
                lab.create_vm(&format!("name = '{name}'\n{BUSY_GUEST}"))?;
            }
            let boots = |name: &str| -> Result<_> {
                Ok(guest::boots(&fleet.console(name)?, &fleet.vm(name)?.meta.id.to_string()))
            };
            wait::for_true("both guests to boot", LIMIT, || Ok(boots("a")? + boots("b")? == 2))?;
            run("host uncordon h2")?;

            // Each host has all CPUs of this machine. The threshold is 1.5 of them.
            let cpus = fs::read_to_string("/proc/stat")?.matches("\ncpu").count();
            run(&format!("rebalance set --cpu-percent {}", (150 / cpus).clamp(1, 100)))?;
            wait::for_true("a recommendation", LIMIT, || {
                let plan: RebalancePlan = fleet.cli.json(&["rebalance", "plan"])?;
                ensure!(plan.moves.len() == 1, "{plan:?}");
                Ok(plan.moves[0].reason == MoveReason::Contention)
            })?;
            println!("{}", run("rebalance plan")?);
            assert_eq!(fleet.vm("a")?.host, fleet.vm("b")?.host);

            println!("{}", run("rebalance set --mode automatic --moves-per-hour 5")?);
            let status = || fleet.cli.json::<RebalancerView>(&["rebalance", "status"]);
            wait::for_true("the plan to finish", LIMIT, || {
                Ok(fleet.vm("a")?.host != fleet.vm("b")?.host && status()?.started.is_empty())
            })?;
            assert_eq!((status()?.moves_left, status()?.stopped_because), (4, None));
            ensure!(boots("a")? <= 1 && boots("b")? <= 1, "a guest was restarted");
            let plan: RebalancePlan = fleet.cli.json(&["rebalance", "plan"])?;
            ensure!(plan.moves.is_empty(), "{plan:?}");
            Ok(())
        })
    }
}
