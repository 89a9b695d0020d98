//! Forecasts of a real guest, across a migration and the loss of the leader.

mod long {
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_api::scheduling::forecast::{CapacityForecast, VmForecastView};
    use novacron_tests::lab::Plan;
    use novacron_tests::lab::fleet::Fleet;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::member::member_name;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(240);
    /// The guest keeps its vCPU busy for a minute, and then idles.
    const SPEC: &str = "name = 'job'
image = 'tiny'
cpus = 1
memory = '128MiB'
[cloud_init]
user_data = '''
#!/bin/sh
while :; do :; done &
job=$!
(sleep 60; kill $job) &
'''
";

    #[test]
    fn peak_is_remembered_after_a_migration_and_the_loss_of_the_leader() -> Result<()> {
        let plan = Plan { name: "fcast".to_owned(), members: 3, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            for member in &mut lab.members {
                member.daemon.kill()?;
                member.append_config("[telemetry]\nforecast_step_ms = 5000\n")?;
                member.daemon.start()?;
            }
            let fleet = lab.fleet();
            fleet.wait_complete(3, 2, LIMIT)?;
            fleet.import_linux("tiny", &lab.guest)?;
            lab.create_vm(SPEC)?;
            wait_for_idle_guest_with_peak(&fleet)?;
            fleet.cli.run(&["vm", "migrate", "job"])?;
            let leader = fleet.leader()?;
            lab.member_mut(&leader)?.daemon.kill()?;
            for number in (1..=3).filter(|number| member_name(*number) != leader) {
                wait_for_idle_guest_with_peak(&fleet.via(number))?;
            }

            let capacity: CapacityForecast = fleet.cli.json(&["forecast", "capacity"])?;
            ensure!(capacity.resources.len() == 4, "{capacity:?}");
            ensure!(capacity.resources.iter().all(|it| it.history_days == 1), "{capacity:?}");
            for (command, expected) in [
                ("forecast vm job", "hours of metrics"),
                ("forecast host h1", "online CPUs"),
                ("forecast capacity", "too little history"),
            ] {
                let text = fleet.cli.run(&command.split(' ').collect::<Vec<_>>())?;
                println!("{text}");
                ensure!(text.contains(expected), "{command} lacks {expected:?}");
            }
            Ok(())
        })
    }

    /// Waits for a forecast that is newer than the first one seen, so that no old copy counts.
    fn wait_for_idle_guest_with_peak(fleet: &Fleet) -> Result<()> {
        let mut first = None;
        wait::for_true("a forecast with the guest's earlier peak", LIMIT, || {
            let view: VmForecastView = fleet.cli.json(&["forecast", "vm", "job"])?;
            first = first.or(view.sampled_at);
            let (recent, peak) = (view.forecast.recent.cpu_cores, view.forecast.peak.cpu_cores);
            ensure!(recent < 0.6 && peak > 0.9, "{view:?}");
            Ok(view.sampled_at > first)
        })
    }
}
