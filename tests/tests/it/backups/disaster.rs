//! Follows "Recover after losing every machine" in `docs/how-to/backups/control-plane.md`, and
//! "Change a member's address" in `docs/how-to/members.md`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::backup::BackupView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::network::BRIDGE;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, process};
use novacron_tests::wait;

use crate::guests::safety::ensure_rejected;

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
        fleet.import_with_disk("tiny", &lab.guest, "")?;
        cli.run_line("vm create direct --image tiny --memory 128MiB --stopped")?;
        let direct: BackupView = cli.json(&["backup", "create", "direct"])?;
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
        cli.run_line("vm delete direct")?;
        host.join(&host.token(&cli)?)?;
        host.agent.start()?;
        cli.run_line(&format!(
            "backup restore {} --as db --keep-identity --start",
            backup.meta.name
        ))?;
        fleet.wait_state("db", VmStatus::Running, LIMIT)?;
        cli.run_line(&format!(
            "backup restore {} --as direct --keep-identity --start",
            direct.meta.name
        ))?;
        let restored = host.vm_dir(&id).join("data-root.qcow2");
        process::output(Command::new("qemu-img").args(["compare", "-U", &copy]).arg(restored))
            .map(drop)
    })
}

#[test]
fn only_member_moves_to_a_new_address() -> Result<()> {
    let plan = Plan { name: "readdr".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.fleet().import_disk("sector", &lab.guest)?;
        lab.cli().run_line("vm create db --image sector --memory 64MiB --stopped")?;
        let cli = lab.cli().with_context(&lab.members[0].admin_context());
        let [old, new] = [1, 2].map(|number| lab.network.subnet.member_address(number).to_string());
        let (member, host) = (&mut lab.members[0], &mut lab.hosts[0]);
        ensure_rejected(member.set_address(&old, &new), "must be stopped")?;
        member.daemon.kill()?;
        for (verb, address) in [("del", &old), ("add", &new)] {
            lab.network.net.ip(&["addr", verb, &format!("{address}/24"), "dev", BRIDGE])?;
        }
        member.set_address(&old, &new)?;
        member.daemon.start()?;
        host.setup("set-member-address", &[&format!("{new}:7410")])?;
        host.agent.stop(LIMIT)?;
        host.agent.start()?;
        wait::until("the API", LIMIT, || cli.run_line("vm start db").map(Some))?;
        ensure!(cli.run_line("member list")?.contains(&new));
        cli.run_line("audit verify").map(drop)
    })
}
