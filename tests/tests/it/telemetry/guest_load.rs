//! Compares the metrics of a real guest with a load that is known.

mod long {
    use std::fs;
    use std::time::Duration;

    use anyhow::{Result, ensure};
    use novacron_protocol::metrics::QueryResult;
    use novacron_tests::lab::Plan;
    use novacron_tests::lab::fleet::Fleet;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(240);
    const MIB: f64 = 1_048_576.0;
    const CPU: &str = "cpu_seconds_total";
    const MEMORY: &str = "memory_used_bytes";
    const WRITTEN: &str = "disk_written_bytes_total --match device=vda";

    /// The guest idles until its disk grows. It then fills 96 MiB of memory, writes 32 MiB to the
    /// disk and keeps its vCPU busy. After a restart, it idles again.
    const SPEC: &str = "name = 'load'
image = 'tiny'
cpus = 1
memory = '256MiB'
[cloud_init]
user_data = '''
#!/bin/sh
size=$(cat /sys/block/vda/size)
mkdir /ballast
mount -t tmpfs -o size=100% tmpfs /ballast
(
    while [ $(cat /sys/block/vda/size) = $size ]; do sleep 1; done
    dd if=/dev/zero of=/ballast/file bs=1M count=96
    dd if=/dev/zero of=/dev/vda bs=1M count=32 oflag=direct conv=fsync
    echo LOAD STARTED
    while :; do :; done
) &
echo LOAD WAITING
'''
[[disks]]
name = 'data'
";

    #[test]
    fn known_load_is_reported_within_five_percent_and_without_spikes() -> Result<()> {
        let plan = Plan { name: "usage".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let fleet = lab.fleet();
            fleet.import_linux("tiny", &lab.guest)?;
            let apply = |disk_mib: u32, marker: &str| -> Result<()> {
                let file = lab.dir().join("vm.toml");
                fs::write(&file, format!("{SPEC}size = '{disk_mib}MiB'\n"))?;
                fleet.cli.run(&["vm", "apply", "-f", &file.to_string_lossy()])?;
                wait::for_true(marker, LIMIT, || Ok(fleet.console("load")?.contains(marker)))?;
                wait_for_samples(&fleet)
            };
            apply(48, "LOAD WAITING")?;
            let idle_bytes = value(&fleet, MEMORY, "last")?;
            apply(64, "LOAD STARTED")?;
            assert_close("memory", value(&fleet, MEMORY, "last")? - idle_bytes, 96.0 * MIB);
            assert_close("disk writes", value(&fleet, WRITTEN, "last")?, 32.0 * MIB);
            // A busy vCPU either runs or waits for a host CPU, however loaded the host is.
            let steal = value(&fleet, "cpu_steal_seconds_total", "rate --since 30s")?;
            assert_close("CPU", value(&fleet, CPU, "rate --since 30s")? + steal, 1.0);

            for command in [
                "vm snapshot create load one",
                "vm snapshot revert load one",
                "vm snapshot delete load one",
                "vm migrate load",
                "vm restart load --force",
            ] {
                fleet.cli.run(&command.split(' ').collect::<Vec<_>>())?;
                wait_for_samples(&fleet)?;
            }
            let rates = points(&fleet, CPU, "rate --since 1h --step 2s --window 30s")?;
            let peak = rates.into_iter().fold(0.0, f64::max);
            println!("peak CPU rate: {peak}");
            ensure!(peak > 0.0 && peak <= 1.05, "one vCPU used {peak} CPUs");
            // Saving memory and copying disks are not writes of the guest.
            let written = points(&fleet, WRITTEN, "max --since 1h --group-by host")?;
            assert_eq!(written.len(), 2, "each host has reported the VM");
            assert_close("disk writes on both hosts", written.iter().sum(), 32.0 * MIB);
            Ok(())
        })
    }

    /// Waits for 18 more samples of the guest's memory, which takes over 30 s.
    fn wait_for_samples(fleet: &Fleet) -> Result<()> {
        let count =
            || -> Result<f64> { Ok(points(fleet, MEMORY, "count --since 1h")?.iter().sum()) };
        let wanted = count()? + 18.0;
        wait::for_true("new samples of guest memory", LIMIT, || Ok(count()? >= wanted))
    }

    /// Returns the points of all series. `metric` and `function` may be followed by options.
    fn points(fleet: &Fleet, metric: &str, function: &str) -> Result<Vec<f64>> {
        let command = format!("metrics query novacron_vm_{metric} --function {function}");
        let result: QueryResult = fleet.cli.json(&command.split(' ').collect::<Vec<_>>())?;
        Ok(result.series.into_iter().flat_map(|series| series.values).flatten().collect())
    }

    fn value(fleet: &Fleet, metric: &str, function: &str) -> Result<f64> {
        let points = points(fleet, metric, function)?;
        ensure!(points.len() == 1, "expected one value of {metric}, got {points:?}");
        Ok(points[0])
    }

    fn assert_close(what: &str, reported: f64, known: f64) {
        println!("{what}: reported {reported}, known {known}");
        assert!((reported / known - 1.0).abs() <= 0.05, "{what}: {reported} instead of {known}");
    }
}
