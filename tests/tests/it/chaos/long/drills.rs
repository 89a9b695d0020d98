//! Runs `novacron chaos` against a fleet like the demo's.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_api::cluster::DrillView;
use novacron_protocol::host::Connectivity;
use novacron_tests::lab::fleet::{Fleet, SMALL};
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::{demo, wait};
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(120);

fn with_demo_fleet(
    name: &str,
    driver: Driver,
    test: impl FnOnce(&mut Lab) -> Result<()>,
) -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let mut lab = Lab::lay_out(Plan { name: name.to_owned(), members: 3, hosts: 3, driver })?;
        lab.assign_sites()?;
        lab.enable_drills()?;
        lab.start()?;
        let fleet = lab.fleet();
        fleet.import_linux("tiny", &lab.guest)?;
        for vm in demo::VMS {
            let create = ["vm", "create", vm, "--image", "tiny", "--label", demo::VM_LABEL];
            fleet.cli.run(&[create.as_slice(), &SMALL].concat())?;
        }
        test(&mut lab)?;
        lab.take_down()
    })
}

fn examples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/how-to/availability/drills")
}

/// Writes a copy of an example in which each text is replaced.
fn edited(lab: &Lab, example: &str, edits: &[(&str, &str)]) -> Result<PathBuf> {
    let mut text = fs::read_to_string(examples().join(example))?;
    for (from, to) in edits {
        assert!(text.contains(from), "{example} has no `{from}`");
        text = text.replace(from, to);
    }
    let path = lab.dir().join("drill.yaml");
    fs::write(&path, text)?;
    Ok(path)
}

fn spawn(fleet: &Fleet, file: &Path) -> Result<Child> {
    let mut command = fleet.cli.command(&["chaos", "run", &file.to_string_lossy(), "-o", "json"]);
    Ok(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
}

/// Waits for a drill, checks its outcome and exit status, and returns its report.
fn expect(drill: Child, outcome: &str) -> Result<Value> {
    let Output { status, stdout, stderr } = drill.wait_with_output()?;
    let progress = String::from_utf8_lossy(&stderr).into_owned();
    println!("{progress}");
    let report: Value = serde_json::from_slice(&stdout).context(progress)?;
    assert_eq!(report["outcome"], outcome, "{report:#}");
    assert_eq!(status.code(), Some(i32::from(outcome != "passed")));
    Ok(report)
}

fn refusal(fleet: &Fleet, file: &Path) -> Result<String> {
    let output = spawn(fleet, file)?.wait_with_output()?;
    assert_eq!(output.status.code(), Some(1));
    Ok(String::from_utf8(output.stderr)?)
}

fn wait_h3(fleet: &Fleet, wanted: Connectivity) -> Result<()> {
    wait::for_true(&format!("h3 to be {wanted:?}"), LIMIT, || {
        Ok(fleet.host("h3")?.connectivity == wanted)
    })
}

#[test]
fn every_example_drill_passes_and_its_fault_is_real() -> Result<()> {
    with_demo_fleet("drills", Driver::Qemu, |lab| {
        let fleet = lab.fleet();
        for vm in demo::VMS {
            fleet.wait_booted(vm, LIMIT)?;
        }
        let mut files: Vec<_> = fs::read_dir(examples())?.flatten().map(|it| it.path()).collect();
        files.sort();
        for file in files {
            let leader = fleet.leader()?;
            let domain_id = || {
                let host = fleet.vm("web-1")?.host.context("web-1 has no host")?.name;
                hypervisor::virsh(&lab.host(host.as_str())?.space, &["domid", "web-1"])
            };
            let first_id = domain_id()?;
            let report = expect(spawn(&fleet, &file)?, "passed")?;
            let failures = |probe: usize| report["probes"][probe]["failures"].as_u64();
            let name = report["experiment"].as_str().context("the report has no name")?;
            assert_eq!(domain_id()? != first_id, name == "kill-vm", "{name}");
            match name {
                "stop-leader" => assert_ne!(fleet.leader()?, leader),
                "isolate-host" | "isolate-site" => assert!(failures(2) > Some(0), "{report:#}"),
                _ => {}
            }
        }
        Ok(())
    })
}

#[test]
fn drills_abort_and_their_faults_end() -> Result<()> {
    with_demo_fleet("aborts", Driver::LibvirtTest, |lab| {
        let fleet = lab.fleet();
        let drills = || fleet.cli.json::<Vec<DrillView>>(&["chaos", "list"]);
        // A fault of this length ends within the test only if the abort ends it.
        let long = ("duration: 25s", "duration: 20m");
        let tolerant = ("tolerance: 1m", "tolerance: 30m");

        let file = edited(lab, "isolate-host.yaml", &[("min: 2", "min: 4")])?;
        let report = expect(spawn(&fleet, &file)?, "aborted")?;
        let reason = "the hypothesis is false before the fault: probe `two hosts are connected` \
            failed: 3 of 3 hosts are connected, expected at least 4";
        assert_eq!(report["reason"], reason);
        let file = edited(lab, "isolate-site.yaml", &[("hosts: 2", "hosts: 1")])?;
        assert!(refusal(&fleet, &file)?.contains("it would affect 2 host(s)"));
        assert!(drills()?.is_empty());

        let file = edited(lab, "isolate-host.yaml", &[long, ("min: 2", "min: 3")])?;
        let report = expect(spawn(&fleet, &file)?, "aborted")?;
        let reason = "the hypothesis is false during the fault: probe `two hosts are connected` \
            exceeded its tolerance of 0s: 2 of 3 hosts are connected, expected at least 3; \
            h3 is disconnected";
        assert_eq!(report["reason"], reason);
        wait_h3(&fleet, Connectivity::Connected)?;
        assert!(fleet.cli.run(&["event", "list"])?.contains("drill isolate-host aborted"));
        assert!(fleet.cli.run(&["audit", "list", "-o", "json"])?.contains("/drills"));

        // Ctrl-C also reaches a stopped leader.
        let long_stop = [("duration: 20s", "duration: 20m"), tolerant];
        let drill = spawn(&fleet, &edited(lab, "stop-leader.yaml", &long_stop)?)?;
        wait::for_true("the leader to be unreachable", LIMIT, || {
            Ok(fleet.members()?.iter().any(|member| member.unreachable_since.is_some()))
        })?;
        assert!(refusal(&fleet, &examples().join("kill-vm.yaml"))?.contains("is still running"));
        assert!(Command::new("kill").args(["-INT", &drill.id().to_string()]).status()?.success());
        assert_eq!(expect(drill, "aborted")?["reason"], "interrupted by a signal");
        fleet.wait_complete(3, 3, LIMIT)?;

        // A fault does not survive a restart of its node.
        let drill = spawn(&fleet, &edited(lab, "isolate-host.yaml", &[long, tolerant])?)?;
        wait_h3(&fleet, Connectivity::Disconnected)?;
        lab.hosts[2].agent.kill()?;
        lab.hosts[2].agent.start()?;
        wait_h3(&fleet, Connectivity::Connected)?;
        fleet.cli.run(&["chaos", "abort"])?;
        assert_eq!(expect(drill, "aborted")?["reason"], "ended by `novacron chaos abort`");

        // A fault expires without its client.
        let unwatched = [("kind: vms-running, selector: { app: shop }", "kind: leader")];
        let mut drill = spawn(&fleet, &edited(lab, "isolate-host.yaml", &unwatched)?)?;
        wait_h3(&fleet, Connectivity::Disconnected)?;
        // The child is `timeout`, which cannot pass SIGKILL on to the CLI in its process group.
        let group = format!("-{}", drill.id());
        assert!(Command::new("kill").args(["-KILL", "--", &group]).status()?.success());
        drill.wait()?;
        wait_h3(&fleet, Connectivity::Connected)?;
        fleet.cli.run(&["chaos", "abort"])?;

        let leader = fleet.leader()?;
        let follower = lab.members.iter_mut().find(|member| member.name() != leader);
        follower.context("there is no follower")?.daemon.kill()?;
        let refused = refusal(&fleet, &examples().join("stop-leader.yaml"))?;
        assert!(refused.contains("1 of 3 voters would remain"), "{refused}");
        Ok(())
    })
}
