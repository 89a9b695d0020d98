//! Tests an instance group of real guests.

mod long {
    use std::fs;
    use std::process::Command;
    use std::time::Duration;

    use anyhow::Result;
    use novacron_api::group::InstanceGroupView;
    use novacron_tests::lab::fleet::Fleet;
    use novacron_tests::lab::guest::Guest;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::lab::{Plan, binaries, process};
    use novacron_tests::wait;

    const LIMIT: Duration = Duration::from_secs(420);

    /// The target is low, so that a busy guest exceeds it also on a crowded machine.
    const MANIFEST: &str = "
kind: instance-group
name: web
labels: {app: shop}
spec:
  size: 1
  template: {image: qga, memory: 192MiB, stop_timeout: 2s, labels: {app: shop}}
  spread: {topology: host, hard: true}
  health: {command: [sh, -c, 'test ! -e /broken'], ready_after_s: 0, unhealthy_after_s: 30}
  autoscale: {min: 1, max: 2, target: 12, scale_out_after_s: 5, scale_in_after_s: 5}
";

    #[test]
    fn group_follows_real_load_replaces_a_failing_guest_and_updates() -> Result<()> {
        let plan = Plan { name: "group".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (fleet, dir) = (lab.fleet(), lab.dir().join("qemu-ga"));
            let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
            let shell = |script| fleet.cli.run(&["vm", "exec", "web-1", "--", "sh", "-c", script]);
            let script = binaries::workspace().join("tests/scripts/qemu-ga-initrd.sh");
            process::output(Command::new(script).arg(&lab.guest.initrd).arg(&dir))?;
            let guest = Guest { initrd: dir.join("initrd.img"), ..lab.guest.clone() };
            fleet.import_with_disk("qga", &guest, "")?;
            let file = lab.dir().join("group.yaml").display().to_string();
            fs::write(&file, MANIFEST)?;
            let apply = ["apply", "-f", &file, "--prune", "--label", "app=shop"];
            fleet.cli.run(&apply)?;
            wait_for(&fleet, &["web-1"])?;
            assert_eq!(fleet.cli.run(&apply)?.trim(), "instance-group web is unchanged");

            shell("(while [ ! -e /idle ]; do :; done) </dev/null >/dev/null 2>&1 &")?;
            wait_for(&fleet, &["web-1", "web-2"])?;
            assert_ne!(fleet.vm("web-1")?.host, fleet.vm("web-2")?.host);
            shell(": >/idle")?;
            wait_for(&fleet, &["web-1"])?;

            run("group scale web 1")?;
            shell(": >/broken")?;
            wait_for(&fleet, &["web-3"])?;

            run("group edit web --memory 200MiB --delete-disks")?;
            wait_for(&fleet, &["web-4"])?;
            run("group delete web")?;
            wait::for_true("the instances to be deleted", LIMIT, || Ok(fleet.vms()?.is_empty()))?;
            let volumes = run("volume list")?;
            let kept = ["web-1", "web-2", "web-3", "web-4"].map(|vm| volumes.contains(vm));
            assert_eq!(kept, [true, true, false, false], "{volumes}");

            run("group create api --image qga --size 0 --spread rack --health-command true")?;
            run("group autoscale api --min 1 --max 3 --metric memory --target 70")?;
            assert!(run("group list")?.contains("1 to 3 at 70 % memory"));
            assert!(run("group list -A")?.contains("project default:"));
            Ok(())
        })
    }

    /// Waits until the VMs are exactly `names`, and all are available.
    fn wait_for(fleet: &Fleet, names: &[&str]) -> Result<()> {
        wait::for_true(&format!("the instances {names:?}"), LIMIT, || {
            let mut found: Vec<_> =
                fleet.vms()?.iter().map(|vm| vm.meta.name.to_string()).collect();
            found.sort();
            assert!(found.len() <= 2, "the group overshoots: {found:?}");
            let group: InstanceGroupView = fleet.cli.json(&["group", "show", "web"])?;
            Ok(found == names && group.available as usize == names.len())
        })?;
        println!("{}", fleet.cli.run(&["group", "show", "web"])?);
        Ok(())
    }
}
