//! Follows "Recover after losing every machine" in `docs/how-to/backups/control-plane.md`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::backup::BackupView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, agent, process};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn repositories_and_the_recovery_key_bring_back_the_cluster_and_its_vms() -> Result<()> {
    let plan = Plan { name: "disaster".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let (fleet, cli) = (lab.fleet(), lab.cli());
        let nas = lab.add_repository()?.display().to_string();
        let [key, later, file, copy] = ["recovery.key", "later", "lab.backup", "copy.qcow2"]
            .map(|name| lab.dir().join(name).display().to_string());
        fleet.import_disk("sector", &lab.guest)?;
        cli.run_line("vm create db --image sector --memory 64MiB --stopped")?;
        let asks_for_key = || {
            anyhow::Ok(String::from_utf8(cli.output(&["doctor"])?.stdout)?.contains("recovery-key"))
        };
        ensure!(asks_for_key()?);
        cli.run_line(&format!("cluster recovery-key {key}"))?;
        ensure!(!asks_for_key()?);
        wait::for_true("the cluster to back itself up", LIMIT, || {
            Ok(cli.run_line("repository show default")?.contains("written"))
        })?;

        // The control-plane backup knows neither this repository nor its key.
        let id = fleet.vm("db")?.meta.id.to_string();
        let mut write = Command::new("qemu-io");
        process::output(write.args(["-c", "write -P 7 64k 64k"]).arg(lab.hosts[0].boot_disk(&id)))?;
        process::output(
            Command::new("qemu-img")
                .args(["convert", "-O", "qcow2"])
                .arg(lab.hosts[0].boot_disk(&id))
                .arg(&copy),
        )?;
        cli.run_line(&format!("repository create later {later}"))?;
        let backup: BackupView = cli.json(&["backup", "create", "db", "--repository", "later"])?;

        let (member, host) = (&mut lab.members[0], &mut lab.hosts[0]);
        member.daemon.kill()?;
        member.wipe()?;
        host.agent.kill()?;
        host.space.shell(&format!("virsh undefine --checkpoints-metadata {id}"))?;
        fs::remove_dir_all(host.data())?;

        cli.run_line(&format!("repository fetch-control-plane {nas} {file} --key-file {key}"))?;
        member.restore(file.as_ref(), &["--key-file", &key])?;
        member.daemon.start()?;
        wait::until("the API", LIMIT, || cli.run_line("cluster accept --force").map(Some))?;
        cli.run_line("repository scan default")?;
        cli.run_line(&format!("repository create later {later} --key-file {key}"))?;
        wait::until("the lease to end", LIMIT, || cli.run_line("host delete h1 --lost").map(Some))?;
        cli.run_line("vm delete db")?;
        host.join(&agent::host_token(&cli)?)?;
        host.agent.start()?;
        cli.run_line(&format!(
            "backup restore {} --as db --keep-identity --start",
            backup.meta.name
        ))?;
        fleet.wait_state("db", VmStatus::Running, LIMIT)?;
        let restored = host.vm_dir(&id).join("data-root.qcow2");
        process::output(Command::new("qemu-img").args(["compare", "-U", &copy]).arg(restored))
            .map(drop)
    })
}
