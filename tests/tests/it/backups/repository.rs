//! Repository maintenance and control-plane backups, through the CLI.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::backup::BackupView;
use novacron_protocol::backup::catalog::BackupState;
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(60);
/// MinIO's default credentials.
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "minioadmin"), ("AWS_SECRET_ACCESS_KEY", "minioadmin")];

/// Runs a command line, and checks its exit status and that it prints `text`.
fn check(cli: &Cli, line: &str, succeeds: bool, text: &str) -> Result<()> {
    let output = cli.command(&Vec::from_iter(line.split(' '))).envs(CREDENTIALS).output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success() == succeeds && printed.contains(text), "{line}: {printed}");
    Ok(())
}

fn succeeds(lab: &Lab, line: &str, text: &str) -> Result<()> {
    check(&lab.cli(), line, true, text)
}

fn fails(lab: &Lab, line: &str, text: &str) -> Result<()> {
    check(&lab.cli(), line, false, text)
}

/// Saves a repository's key in a file, and returns the file's path.
fn export_key(lab: &Lab, repository: &str) -> Result<String> {
    let path = format!("{}/{repository}.key", lab.dir().display());
    fs::write(&path, lab.cli().run(&["repository", "key", repository])?)?;
    Ok(path)
}

/// Creates the VM `web`, whose disk holds 2 MiB of random data.
fn create_vm(lab: &Lab) -> Result<()> {
    let disk = lab.dir().join("random.raw");
    fs::write(&disk, rand::random_iter().take(2 << 20).collect::<Vec<u8>>())?;
    succeeds(lab, &format!("image import tiny --raw --disk {}", disk.display()), "")?;
    lab.fleet().create("web", "tiny")
}

fn back_up(lab: &Lab) -> Result<BackupView> {
    lab.cli().json(&["backup", "create", "web"])
}

fn show(lab: &Lab, backup: &BackupView) -> Result<BackupView> {
    lab.cli().json(&["backup", "show", &backup.meta.id.to_string()])
}

#[test]
fn damage_that_a_restore_or_full_backup_meets_is_recorded_and_healed() -> Result<()> {
    let plan = Plan { name: "heal".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let dir = lab.add_repository()?;
        create_vm(lab)?;
        succeeds(lab, "vm stop web --force", "")?;
        for (copy, is_restored_first) in [("one", true), ("two", false)] {
            let damaged = [back_up(lab)?, back_up(lab)?];
            let script =
                "for pack in packs/*/*/*; do echo damage | dd of=$pack seek=999 conv=notrunc; done";
            process::output(Command::new("sh").args(["-ec", script]).current_dir(&dir))?;
            let healed: BackupView = if is_restored_first {
                fails(lab, &format!("backup restore {} --as bad", damaged[0].meta.id), "damaged")?;
                back_up(lab)?
            } else {
                lab.cli().json(&["backup", "create", "web", "--full"])?
            };
            for backup in &damaged {
                wait::for_true("the mark", LIMIT, || {
                    Ok(show(lab, backup)?.state == BackupState::Damaged)
                })?;
            }
            succeeds(lab, &format!("backup restore {} --as {copy}", healed.meta.id), "")?;
        }
        Ok(())
    })
}

#[test]
fn retention_and_protection_survive_a_sync_and_the_loss_of_the_catalog() -> Result<()> {
    let plan = Plan { name: "prune".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.add_repository()?;
        create_vm(lab)?;
        let [protected, old, new] = [back_up(lab)?, back_up(lab)?, back_up(lab)?];
        succeeds(lab, &format!("backup protect {}", protected.meta.id), "")?;
        let create = format!("repository create copy {}/copy", lab.dir().display());
        succeeds(lab, &format!("{create} --host h1"), "is ready")?;
        succeeds(lab, "repository sync default --to copy", "3 backup(s) copied")?;
        succeeds(lab, "repository edit default --keep-last 1", "")?;
        succeeds(lab, "repository prune default --immediate", "0 backup(s) deleted")?;
        succeeds(lab, "repository edit default --min-age-hours 0", "")?;
        succeeds(lab, "repository prune default", "1 backup(s) deleted")?;
        ensure!([&protected, &old, &new].map(|it| show(lab, it).is_ok()) == [true, false, true]);

        fails(lab, "repository delete copy", "the only copy of its key")?;
        let (key, other) = (export_key(lab, "copy")?, export_key(lab, "default")?);
        succeeds(lab, "repository delete copy", "")?;
        succeeds(lab, "repository delete default", "")?;
        fails(lab, &format!("{create} --key-file {other}"), "wrong key")?;
        succeeds(
            lab,
            &format!("repository edit copy --key-file {key} --min-age-hours 0 --keep-last 1"),
            "",
        )?;
        succeeds(lab, "repository check copy", "3 backup(s) found, 3 added")?;
        succeeds(lab, "repository prune copy", "1 backup(s) deleted")
    })
}

mod long {
    use super::*;

    #[test]
    fn unshared_full_and_damaged_directories_are_named() -> Result<()> {
        let plan = Plan { name: "stores".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let dir = lab.add_repository()?.display().to_string();
            let on_host = |script: &str| lab.hosts[0].space.shell(&script.replace("DIR", &dir));
            create_vm(lab)?;
            succeeds(lab, "repository edit default --direct", "")?;
            on_host("cp -a DIR DIR.copy && mount -t tmpfs -o size=1m none DIR")?;
            succeeds(lab, "repository check default", "host h1: directory")?;
            fails(lab, "backup create web", "not mounted")?;
            on_host("cp -a DIR.copy/. DIR")?;
            succeeds(lab, "repository check default", "a separate copy")?;
            fails(lab, "backup create web", "the repository is full")?;
            on_host("umount --lazy DIR")?;

            let first = back_up(lab)?;
            succeeds(lab, "repository verify default", "1 backup(s) are intact")?;
            let pack = on_host("find DIR/packs -type f -size +200k | head -n 1")?;
            let mut bytes = fs::read(pack.trim())?;
            bytes[100_000] ^= 1;
            fs::write(pack.trim(), bytes)?;
            fails(lab, "repository verify default", first.meta.name.as_str())?;
            ensure!(show(lab, &first)?.state == BackupState::Damaged);
            let second = back_up(lab)?;
            succeeds(lab, &format!("backup delete {} --purge", first.meta.id), "")?;
            succeeds(lab, "repository prune default --immediate", "0 backup(s) deleted")?;
            ensure!(!fs::exists(pack.trim())?, "the damaged pack remains");
            succeeds(lab, "repository verify default", "1 backup(s) are intact")?;

            on_host("rm DIR/backups/*/*")?;
            fails(lab, "repository verify default", "its manifest is missing")?;
            succeeds(lab, "repository scan default", "1 missing")?;
            ensure!(show(lab, &second).is_err());
            Ok(())
        })
    }

    #[test]
    fn lost_control_plane_is_restored_from_a_repository() -> Result<()> {
        let plan =
            Plan { name: "fetch".to_owned(), members: 3, hosts: 1, driver: Driver::Simulated };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let dir = lab.add_repository()?.display().to_string();
            let (identity, file) = (format!("{dir}.age"), format!("{dir}.backup"));
            create_vm(lab)?;
            succeeds(lab, "repository check default", "the repository is ready\n")?;
            fails(lab, "repository back-up-control-plane default", "cluster recovery-key")?;
            process::run("age-keygen", &["-o", &identity])?;
            let public = process::run("age-keygen", &["-y", &identity])?;
            let update =
                "repository edit default --min-age-hours 0 --keep-last 1 --control-plane-key";
            succeeds(lab, &format!("{update} {}", public.trim()), "")?;
            succeeds(lab, "repository back-up-control-plane default", "written")?;
            succeeds(lab, "key rotate", "")?;
            succeeds(lab, "repository back-up-control-plane default --images", "written")?;
            succeeds(lab, "repository prune default", "1 backup(s) deleted")?;
            let (key, later) = (export_key(lab, "default")?, back_up(lab)?);

            for member in &mut lab.members {
                member.daemon.kill()?;
            }
            lab.members[0].wipe()?;
            let fetch = format!("repository fetch-control-plane {dir} {file} --key-file {key}");
            succeeds(lab, &fetch, "taken")?;
            lab.members[0].restore(file.as_ref(), &["--key-file", &identity])?;
            lab.members[0].daemon.start()?;
            wait::for_true("the API", LIMIT, || lab.fleet().vm("web").map(|_| true))?;
            succeeds(lab, "repository scan default", "2 backup(s) found, 1 added")?;
            succeeds(lab, "backup list", later.meta.name.as_str())
        })
    }
}

mod integrations {
    use novacron_protocol::backup::repository::RepositorySecrets;
    use novacron_tests::lab::network::member_address;
    use novacron_tests::lab::process::Daemon;

    use super::*;
    use crate::backups::stolen_host::with_stolen_host;

    /// Starts a server with a bucket that has Object Lock, and returns the bucket's URL too.
    fn start_minio(lab: &Lab) -> Result<(Daemon, String)> {
        // The lab has its own network namespace, so MinIO's default port is free.
        let (dir, url) = (lab.dir().display(), format!("http://{}:9000/vms", member_address(1)));
        let mut argv = lab.network.net.entry();
        let server = format!("env MINIO_BROWSER=off minio server -S {dir}/certs {dir}/s3");
        argv.extend(server.split(' ').map(str::to_owned));
        let mut minio = Daemon::new("minio", argv, &lab.dir().join("minio.log"));
        minio.start()?;
        let create_bucket = format!(
            "curl -sf --noproxy '*' -XPUT --aws-sigv4 aws:amz:us-east-1:s3 -u \
                 minioadmin:minioadmin -Hx-amz-bucket-object-lock-enabled:true {url}"
        );
        wait::for_true("MinIO", LIMIT, || lab.hosts[0].space.shell(&create_bucket).map(|_| true))?;
        Ok((minio, url))
    }

    #[test]
    fn bucket_behind_a_member_gives_a_thief_only_the_past_of_one_site() -> Result<()> {
        let mut server = None;
        with_stolen_host("stolen3", |lab| {
            let (_, url) = server.insert(start_minio(lab)?);
            succeeds(lab, &format!("repository create default {url}/lab"), "is ready")?;
            let [access_key_id, secret_access_key] = CREDENTIALS.map(|it| Some(it.1.to_owned()));
            Ok(RepositorySecrets { key: None, access_key_id, secret_access_key })
        })
    }

    #[test]
    fn backup_to_s3_outlasts_an_outage_and_is_locked() -> Result<()> {
        let plan = Plan { name: "minio".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let (mut minio, url) = start_minio(lab)?;
            succeeds(lab, &format!("repository create s3 {url}/lab --lock-days 1"), "is ready")?;
            create_vm(lab)?;
            let first = back_up(lab)?;

            minio.kill()?;
            let operation = lab.cli().run(&["backup", "create", "web", "--detach"])?;
            fails(lab, "repository verify s3", "the repository is unreachable")?;
            ensure!(show(lab, &first)?.state == BackupState::Complete);
            minio.start()?;
            succeeds(lab, &format!("operation wait {}", operation.trim()), "")?;

            fails(lab, &format!("backup delete {} --purge", first.meta.id), "Object Lock")?;
            succeeds(lab, "repository edit s3 --min-age-hours 0 --keep-last 1", "")?;
            succeeds(lab, "repository prune s3 --immediate", "0 backup(s) deleted")?;
            succeeds(lab, "repository verify s3", "2 backup(s) are intact")?;
            lab.add_repository()?;
            succeeds(lab, "repository sync s3 --to default", "2 backup(s) copied")?;
            succeeds(lab, &format!("backup restore {} --as copy", first.meta.id), "")?;
            minio.kill()
        })
    }
}
