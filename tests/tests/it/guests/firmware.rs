//! UEFI variables and TPM state follow a VM through snapshots, clones, migration and failover.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad, TWO_HOSTS};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;

use super::safety::ensure_rejected;

const LIMIT: Duration = Duration::from_secs(600);
const BASE: &str = "name = 'box'\nimage = 'boot'\nmemory = '256MiB'\n";

/// Runs each of `lines` as a `novacron vm` command.
fn run(lab: &Lab, lines: &[&str]) -> Result<()> {
    lines.iter().try_for_each(|line| {
        lab.cli().run(&["vm"].into_iter().chain(line.split(' ')).collect::<Vec<_>>()).map(drop)
    })
}

/// Returns the host and the id of `vm`.
fn locate<'a>(lab: &'a Lab, vm: &str) -> Result<(&'a Host, String)> {
    let vm = lab.fleet().vm(vm)?;
    Ok((lab.host(vm.host.context("the VM has no host")?.name.as_str())?, vm.meta.id.to_string()))
}

fn migrate(lab: &Lab) -> Result<()> {
    run(lab, &["migrate box"])?;
    wait::for_true("migration cleanup", LIMIT, || Ok(lab.fleet().vm("box")?.migration.is_none()))
}

/// Returns the paths of the VM's UEFI variables and TPM state.
fn state_files(lab: &Lab, vm: &str) -> Result<[PathBuf; 2]> {
    let (host, id) = locate(lab, vm)?;
    let tpm = host.space.dir().join(format!("lib/swtpm/{id}/tpm2/tpm2-00.permall"));
    Ok([host.vm_dir(&id).join("nvram.fd"), tpm])
}

fn state(lab: &Lab, vm: &str) -> Result<[Vec<u8>; 2]> {
    let [nvram, tpm] = state_files(lab, vm)?;
    Ok([fs::read(nvram)?, fs::read(tpm)?])
}

fn root_disk_info(lab: &Lab) -> Result<String> {
    let (host, id) = locate(lab, "box")?;
    process::run("qemu-img", &["info", "-U", &host.boot_disk(&id).to_string_lossy()])
}

#[test]
fn firmware_state_is_reverted_cloned_and_kept_with_the_disks() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        lab.fleet().import_disk("boot", &lab.guest)?;
        lab.create_vm(&format!("{BASE}firmware = 'uefi'\ntpm = true"))?;
        run(lab, &["pause box", "snapshot create box live", "snapshot create box spare"])?;
        let live = state(lab, "box")?;
        ensure!(root_disk_info(lab)?.contains("spare"));
        run(lab, &["snapshot delete box spare", "stop box --force", "snapshot create box off"])?;
        ensure!(!root_disk_info(lab)?.contains("spare"), "the deleted snapshot still uses space");
        let (off, source_files) = (state(lab, "box")?, state_files(lab, "box")?);

        migrate(lab)?;
        ensure!(!source_files.iter().any(|file| file.exists()), "the source kept firmware state");
        for (snapshot, saved) in [("off", &off), ("live", &live)] {
            state_files(lab, "box")?.iter().try_for_each(|file| fs::write(file, "later"))?;
            let again = run(lab, &[&format!("snapshot create box {snapshot}")]);
            ensure!(again.is_err(), "a snapshot's name was reused");
            run(lab, &[&format!("snapshot revert box {snapshot}")])?;
            ensure!(state(lab, "box")?.eq(saved), "snapshot {snapshot} lost firmware state");
        }
        run(lab, &["snapshot create box after", "clone box twin --stopped"])?;
        ensure!(state(lab, "twin")?.eq(&live), "the clone has other firmware state");
        let twin_files = state_files(lab, "twin")?;
        run(lab, &["start twin", "delete twin --purge"])?;
        ensure!(!twin_files.iter().any(|file| file.exists()), "a deleted VM left firmware state");

        let (host, id) = locate(lab, "box")?;
        virsh(&host.space, &["undefine", &id, "--keep-nvram", "--snapshots-metadata"])?;
        run(lab, &["delete box --keep-disks"])?;
        let kept = host.files_about(".tpm.state")?.pop().context("the TPM state is gone")?;
        ensure!(fs::read(kept)?.eq(&live[1]));
        wait::for_true("the kept disk to be deleted", LIMIT, || {
            Ok(lab.cli().run(&["volume", "delete", "box-root"]).is_ok())
        })
    })
}

#[test]
fn lost_tpm_state_is_not_replaced_silently() -> Result<()> {
    let plan = Plan { name: "notpm".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.add_repository()?;
        lab.fleet().import_disk("boot", &lab.guest)?;
        lab.create_vm(&format!("{BASE}tpm = true"))?;
        run(lab, &["stop box --force"])?;
        lab.cli().run_line("backup create box")?;
        let [_, tpm] = state_files(lab, "box")?;
        for from in ["backup", "empty"] {
            fs::remove_dir_all(tpm.ancestors().nth(2).context("no directory")?)?;
            for request in ["backup create box", "vm clone box twin", "vm start box"] {
                ensure_rejected(lab.cli().run_line(request), "TPM state is missing")?;
            }
            run(lab, &[&format!("recover box --from {from}"), "stop box --force"])?;
            ensure!(tpm.exists());
        }
        Ok(())
    })
}

#[test]
fn checkpoints_of_a_backup_tool_do_not_block_snapshots() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        lab.fleet().import_disk("boot", &lab.guest)?;
        lab.create_vm(&format!("{BASE}disks = [{{ name = 'data', size = '1MiB' }}]"))?;
        run(lab, &["snapshot create box live"])?;
        let (host, id) = locate(lab, "box")?;
        let cases: [&[&str]; 3] = [
            &["snapshot revert box live"],
            &["stop box --force", "snapshot create box off"],
            &["stop box --force", "snapshot revert box off"],
        ];
        for commands in cases {
            run(lab, &["start box"])?;
            virsh(&host.space, &["checkpoint-create-as", &id])?;
            run(lab, commands)?;
        }
        ensure!(virsh(&host.space, &["checkpoint-list", &id])?.trim().is_empty());
        Ok(())
    })
}

mod long {
    use std::io::Write as _;
    use std::os::unix::fs::OpenOptionsExt as _;

    use novacron_protocol::vm::VmStatus;
    use rustix::fs::OFlags;

    use super::*;

    const SCRIPT: &str = include_str!("../../../guest/firmware");

    fn create(lab: &Lab, more: &str) -> Result<()> {
        lab.fleet().import_with_disk("boot", &lab.guest, "")?;
        lab.create_vm(&format!(
            "{BASE}tpm = true\n{more}\n[cloud_init]\nuser_data = '''\n{SCRIPT}'''"
        ))
    }

    /// Makes the guest store `value`, unless it is empty. Returns what the guest then reads from
    /// its TPM, its UEFI variable and its disk. `tag` must be unique.
    fn ask(lab: &Lab, tag: &str, value: &str) -> Result<String> {
        lab.fleet().wait_state("box", VmStatus::Running, LIMIT)?;
        let (host, id) = locate(lab, "box")?;
        let log = host.vm_dir(&id).join("console.log");
        // Input during the boot could open the firmware's menu, so wait for a new heartbeat.
        let before = process::tail(&log, 24)?;
        wait::for_true("the guest to run", LIMIT, || {
            let now = process::tail(&log, 24)?;
            Ok(now != before && now.contains("TICK"))
        })?;
        let mut terminal = fs::File::options()
            .write(true)
            .custom_flags(OFlags::NOCTTY.bits().cast_signed())
            .open(virsh(&host.space, &["ttyconsole", &id])?.trim())?;
        writeln!(terminal, "{tag} {value}")?;
        wait::until("the guest's answer", LIMIT, || {
            let console = process::tail(&log, 4096)?;
            let rest = console.split_once(&format!("FOUND {tag} ")).map(|(_, rest)| rest);
            Ok(rest.and_then(|rest| rest.split_once(" .")).map(|(found, _)| found.to_owned()))
        })
    }

    #[test]
    fn secrets_survive_migration_revert_and_failover() -> Result<()> {
        let plan = Plan { name: "tpm".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        let everywhere = |value: &str| format!("tpm={value} uefi={value} disk={value}");
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let fleet = lab.fleet();
            create(lab, "firmware = 'uefi'\nha = 'restart'\nreplicate = '1m'")?;
            assert_eq!(ask(lab, "first", "1111")?, everywhere("1111"));
            run(lab, &["snapshot create box one"])?;
            ask(lab, "second", "2222")?;
            migrate(lab)?;
            assert_eq!(ask(lab, "live", "")?, everywhere("2222"));
            run(lab, &["snapshot revert box one"])?;
            assert_eq!(ask(lab, "reverted", "")?, everywhere("1111"));

            // The guest does not run between these migrations, so each must carry the state.
            ask(lab, "third", "3333")?;
            run(lab, &["pause box"])?;
            migrate(lab)?;
            run(lab, &["stop box --force"])?;
            migrate(lab)?;
            run(lab, &["start box"])?;
            assert_eq!(ask(lab, "cold", "")?, everywhere("3333"));

            let from = locate(lab, "box")?.0.name();
            wait::for_true("a replica on the other host", LIMIT, || {
                let replica = fleet.vm("box")?.replica.context("the VM is not replicated")?;
                Ok(replica.at.is_some() && replica.host.is_some_and(|it| it.name.as_str() != from))
            })?;
            fleet.wait_protected("box", LIMIT)?;
            let host =
                lab.hosts.iter_mut().find(|it| it.name() == from).context("find the host")?;
            host.power_off()?;
            wait::for_true("the failover", LIMIT, || Ok(locate(lab, "box")?.0.name() != from))?;
            assert_eq!(ask(lab, "failover", "")?, everywhere("3333"));
            Ok(())
        })
    }

    #[test]
    fn snapshot_with_memory_reverts_the_tpm() -> Result<()> {
        TWO_HOSTS.run(|lab| {
            create(lab, "")?;
            ask(lab, "first", "1111")?;
            run(lab, &["snapshot create box one"])?;
            assert_eq!(ask(lab, "second", "2222")?, "tpm=2222 uefi= disk=2222");
            run(lab, &["snapshot revert box one"])?;
            assert_eq!(ask(lab, "reverted", "")?, "tpm=1111 uefi= disk=1111");
            Ok(())
        })
    }
}
