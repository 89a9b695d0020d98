//! Encrypted VMs on hosts that have their own disk and TPM.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::storage::encryption::VmEncryption;
use novacron_protocol::storage::trash::TrashKind;
use novacron_tests::lab::agent::{Host, host_token, rejoin_token};
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;

use super::trash;
use crate::backups::support::back_up;

const LIMIT: Duration = Duration::from_secs(120);
const SECRET: &str = "confidential-7f3a9c";
/// Written before there is a policy, to show that the search finds unencrypted data.
const PUBLIC: &str = "public-51be02";

fn with_hosts(name: &str, test: fn(&mut Lab) -> Result<()>) -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let mut lab = Lab::lay_out_for_test(Plan {
            name: name.to_owned(),
            members: 1,
            hosts: 2,
            driver: Driver::Qemu,
        })?;
        for host in &mut lab.hosts {
            host.use_own_disk("8G")?;
            host.set_site("shop")?;
            host.set_tpm("swtpm:port=2321")?;
            host.start_tpm()?;
        }
        lab.start()?;
        lab.fleet().import_with_disk("os", &lab.guest, "")?;
        test(&mut lab)?;
        lab.take_down()
    })
}

fn run(lab: &Lab, lines: &str) -> Result<()> {
    lines.split(';').try_for_each(|line| lab.cli().run_line(line).map(drop))
}

/// Creates a VM whose user-data, memory and two disks contain `marker`, and returns its id.
fn create(lab: &Lab, vm: &str, marker: &str, more: &str) -> Result<String> {
    create_with_disk(
        lab,
        vm,
        marker,
        &format!("disks = [{{ name = 'data', size = '8MiB' }}]\n{more}"),
    )
}

/// Like [`create`], with the data disk in `more`.
fn create_with_disk(lab: &Lab, vm: &str, marker: &str, more: &str) -> Result<String> {
    lab.create_vm(&format!(
        "name = '{vm}'\nimage = 'os'\nmemory = '128MiB'\ncloud_init.user_data = '# {marker}'\n{more}"
    ))?;
    let script = format!(
        "test -b /dev/vdb; for d in a b; do echo {marker} | dd of=/dev/vd$d conv=fsync; done"
    );
    wait::until("the data disk", LIMIT, || lab.guest_shell(vm, &script).map(Some))?;
    Ok(lab.fleet().vm(vm)?.meta.id.to_string())
}

/// Waits until the guest runs on `host` with `marker` on its data disk. Needs no member.
fn await_data(host: &Host, vm: &str, marker: &str) -> Result<()> {
    wait::for_true("the guest's data", LIMIT, || {
        ensure!(host.domains()?.iter().any(|it| it.uuid == vm), "no domain");
        Ok(host.guest_shell(vm, "head -n 1 /dev/vdb")?.trim() == marker)
    })
}

fn await_encrypted(lab: &Lab, vm: &str) -> Result<()> {
    wait::for_true("encryption", LIMIT, || {
        Ok(lab.fleet().vm(vm)?.encryption == Some(VmEncryption::Encrypted))
    })
}

fn host_of<'a>(lab: &'a Lab, vm: &str) -> Result<&'a Host> {
    lab.host(lab.fleet().vm(vm)?.host.context("no host")?.name.as_str())
}

/// Whether the raw disk of `host` contains `text`, in a file or in its free space.
fn is_on_disk(host: &Host, text: &str) -> Result<bool> {
    host.space.shell("sync --file-system /var/lib/libvirt")?;
    let mut tar = Command::new("bash");
    let script = r#"tar --sparse --create --file=- "$0" 2>/dev/null | grep --text --quiet --fixed-strings -- "$1""#;
    Ok(tar
        .args(["-c", script])
        .arg(host.space.dir().join("disk.raw"))
        .arg(text)
        .status()?
        .success())
}

fn power_on(host: &mut Host) -> Result<()> {
    host.start_tpm()?;
    host.power_on()
}

#[test]
fn no_feature_leaves_plain_data_on_a_host() -> Result<()> {
    with_hosts("crypt", |lab| {
        lab.add_repository()?;
        let old = create(lab, "old", PUBLIC, "")?;
        ensure!(is_on_disk(host_of(lab, "old")?, PUBLIC)?);
        run(lab, "project edit default --encrypt")?;
        assert_eq!(lab.fleet().vm("old")?.encryption, Some(VmEncryption::Pending));
        let left = host_of(lab, "old")?.data().join("vms/novacron-converting-by-a-killed-agent");
        fs::create_dir_all(left.join("copy"))?;
        run(lab, "vm stop old --force; vm start old")?;
        await_encrypted(lab, "old")?;
        ensure!(!left.exists());
        await_data(host_of(lab, "old")?, &old, PUBLIC)?;

        let db = create(lab, "db", SECRET, "")?;
        let backup = back_up(lab, "db")?.meta.name;
        run(lab, "vm snapshot create db one; vm clone db twin")?;
        for _ in 0..2 {
            run(lab, "vm migrate db")?;
            wait::for_true("cleanup", LIMIT, || Ok(lab.fleet().vm("db")?.migration.is_none()))?;
        }
        run(lab, "vm snapshot revert db one; vm snapshot delete db one; vm stop db --force")?;
        run(lab, &format!("backup restore {backup} --in-place --start; vm delete db"))?;
        run(lab, &format!("trash restore {} --start", trash::entry(lab, "db", TrashKind::Vm)?.id))?;
        await_data(host_of(lab, "db")?, &db, SECRET)?;

        // A new volume is encrypted when it is attached, and stays so in another pool.
        let host = host_of(lab, "db")?;
        let (name, pool) = (host.name(), host.space.dir().join("agent/second"));
        run(
            lab,
            &format!(
                "pool create second --dir {} --host-label rack=r{}",
                pool.display(),
                host.number
            ),
        )?;
        run(
            lab,
            &format!(
                "volume create spare --size 9MiB --host {name}; vm disk attach db spare --volume spare"
            ),
        )?;
        let script = format!(
            "d=$(grep -lx 18432 /sys/block/vd*/size | cut -d/ -f4); test -b /dev/$d; echo {SECRET} | dd of=/dev/$d conv=fsync"
        );
        wait::until("the volume", LIMIT, || lab.guest_shell("db", &script).map(Some))?;
        run(lab, "vm disk detach db data")?;
        wait::until("the move", LIMIT, || run(lab, "volume move db-data --pool second").map(Some))?;

        create(lab, "till", SECRET, "replicate = '1m'")?;
        wait::for_true("the replica", LIMIT, || {
            Ok(lab.fleet().vm("till")?.replica.is_some_and(|it| it.at.is_some()))
        })?;
        await_encrypted(lab, "till")?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        lab.create_vm(
            "name = 'box'\nimage = 'sector'\nmemory = '128MiB'\nfirmware = 'uefi'\ntpm = true",
        )?;
        await_encrypted(lab, "box")?;
        let state = format!(
            "/var/lib/libvirt/swtpm/{}/tpm2/tpm2-00.permall",
            lab.fleet().vm("box")?.meta.id
        );
        ensure!(is_encrypted(host_of(lab, "box")?, Path::new(&state))?);

        for host in &lab.hosts {
            for text in [SECRET, "BEGIN PRIVATE KEY"] {
                ensure!(!is_on_disk(host, text)?, "the disk of {} contains {text}", host.name());
            }
        }
        Ok(())
    })
}

fn is_encrypted(host: &Host, file: &Path) -> Result<bool> {
    let attributes = host.space.shell(&format!("lsattr {}", file.display()))?;
    Ok(attributes.split(' ').next().is_some_and(|flags| flags.contains('E')))
}

#[test]
fn host_unlocks_with_its_own_tpm_and_in_a_strict_site_with_a_peer() -> Result<()> {
    with_hosts("unlock", |lab| {
        run(lab, "site edit shop --encryption on")?;
        let db = create(lab, "db", SECRET, "host_labels.rack = 'r1'")?;
        ensure!(lab.fleet().host("h1")?.has_sealed_keys);
        lab.members[0].daemon.kill()?;
        // The TPM would refuse an ordinary key after three power cuts.
        for start in 2..=5 {
            lab.hosts[0].power_off()?;
            power_on(&mut lab.hosts[0])?;
            await_log(&lab.hosts[0], "agent starting", start)?;
        }
        await_data(&lab.hosts[0], &db, SECRET)?;

        // A cleared TPM is as good as that of another machine.
        lab.members[0].daemon.start()?;
        lab.hosts[0].power_off()?;
        fs::remove_dir_all(lab.hosts[0].space.dir().join("tpm"))?;
        power_on(&mut lab.hosts[0])?;
        await_log(&lab.hosts[0], "cannot unseal", 1)?;
        ensure!(fs::read(lab.hosts[0].boot_disk(&db)).is_err());
        lab.hosts[0].agent.kill()?;
        wait::until("the member", LIMIT, || run(lab, "host revoke h1").map(Some))?;
        let refused = lab.hosts[0].join_again(&host_token(&lab.cli())?);
        ensure!(
            refused.is_err() && lab.hosts[0].data().join("storage.keys").exists(),
            "it became another host"
        );
        lab.hosts[0].join_again(&rejoin_token(&lab.cli(), "h1")?)?;
        lab.hosts[0].agent.start()?;
        await_data(&lab.hosts[0], &db, SECRET)?;

        // Planned work on the TPM needs no new join.
        for device in ["none", "swtpm:port=2321"] {
            lab.hosts[0].power_off()?;
            lab.hosts[0].set_tpm(device)?;
            power_on(&mut lab.hosts[0])?;
            await_data(&lab.hosts[0], &db, SECRET)?;
            assert_eq!(lab.hosts[0].data().join("host.key").exists(), device != "none");
        }

        run(lab, "site edit shop --encryption strict")?;
        wait::for_true("both hosts to be strict", LIMIT, || {
            Ok(lab.hosts.iter().all(|it| it.data().join("site.keys").exists()))
        })?;
        run(lab, "vm stop db --force; vm start db")?;
        lab.members[0].daemon.kill()?;
        lab.hosts.iter_mut().try_for_each(Host::power_off)?;
        power_on(&mut lab.hosts[0])?;
        await_log(&lab.hosts[0], "this host is locked", 2)?;
        ensure!(fs::read(lab.hosts[0].boot_disk(&db)).is_err());
        power_on(&mut lab.hosts[1])?;
        await_data(&lab.hosts[0], &db, SECRET)?;
        await_log(&lab.hosts[1], "agent starting", 2)?;

        // The revoked host stays locked, and a member unlocks the other one.
        lab.members[0].daemon.start()?;
        let accepted = lab.hosts[1].agent.count_in_log("accepted VM assignments")?;
        wait::until("the member", LIMIT, || run(lab, "host revoke h1").map(Some))?;
        await_log(&lab.hosts[1], "accepted VM assignments", accepted + 1)?;
        lab.hosts.iter_mut().try_for_each(Host::power_off)?;
        lab.hosts.iter_mut().try_for_each(power_on)?;
        await_log(&lab.hosts[1], "agent starting", 3)?;
        await_log(&lab.hosts[0], "this host is locked", 3)?;
        std::thread::sleep(Duration::from_secs(3));
        ensure!(fs::read(lab.hosts[0].boot_disk(&db)).is_err());

        // After a rejoin, both hosts have changed to the new unlock key.
        lab.hosts[0].agent.kill()?;
        lab.hosts[0].join_again(&rejoin_token(&lab.cli(), "h1")?)?;
        lab.hosts[0].agent.start()?;
        await_data(&lab.hosts[0], &db, SECRET)?;
        lab.members[0].daemon.kill()?;
        lab.hosts[0].power_off()?;
        power_on(&mut lab.hosts[0])?;
        await_data(&lab.hosts[0], &db, SECRET)?;
        ensure!(lab.hosts[0].agent.count_in_log("bad VM assignments")? == 0);
        Ok(())
    })
}

#[test]
fn restored_control_plane_recovers_a_key_that_is_newer_than_its_backup() -> Result<()> {
    with_hosts("recrypt", |lab| {
        run(lab, "site edit shop --encryption on")?;
        wait::for_true("both hosts to have storage keys", LIMIT, || {
            Ok(lab.hosts.iter().all(|it| it.data().join("storage.keys").exists()))
        })?;
        let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
        fs::write(&key, "a key of at least thirty-two characters")?;
        run(lab, &format!("cluster backup --key-file {} {}", key.display(), backup.display()))?;
        let rejoin = |lab: &mut Lab| {
            lab.hosts[0].agent.kill()?;
            let token =
                wait::until("the member", LIMIT, || rejoin_token(&lab.cli(), "h1").map(Some))?;
            lab.hosts[0].join_again(&token)?;
            lab.hosts[0].agent.start()
        };

        // A revocation starts a new generation of the host's key.
        run(lab, "host revoke h1")?;
        rejoin(lab)?;
        lab.fleet().wait_complete(1, 2, LIMIT)?;
        let db = create(lab, "db", SECRET, "host_labels.rack = 'r1'")?;
        lab.members[0].daemon.kill()?;
        lab.members[0].wipe()?;
        lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
        lab.members[0].daemon.start()?;
        rejoin(lab)?;
        lab.fleet().accept_restore(LIMIT)?;

        // With a cleared TPM, only the restored member can supply that key.
        lab.hosts[0].power_off()?;
        fs::remove_dir_all(lab.hosts[0].space.dir().join("tpm"))?;
        power_on(&mut lab.hosts[0])?;
        await_log(&lab.hosts[0], "cannot unseal", 1)?;
        rejoin(lab)?;
        await_data(&lab.hosts[0], &db, SECRET)
    })
}

#[test]
fn encrypted_vm_fails_over_to_its_replica() -> Result<()> {
    with_hosts("cryptha", |lab| {
        run(lab, "site edit shop --encryption on")?;
        let db = create(lab, "db", SECRET, "ha = 'restart'\nreplicate = '1m'")?;
        let replicated_at =
            || Ok::<_, anyhow::Error>(lab.fleet().vm("db")?.replica.and_then(|it| it.at));
        let first = wait::until("the replica", LIMIT, replicated_at)?;
        wait::for_true("a replica with the marker", LIMIT, || Ok(replicated_at()? > Some(first)))?;
        lab.fleet().wait_protected("db", LIMIT)?;

        let failed = usize::from(host_of(lab, "db")?.number != lab.hosts[0].number);
        lab.hosts[failed].power_off()?;
        let survivor = &lab.hosts[1 - failed];
        await_data(survivor, &db, SECRET)?;
        ensure!(is_encrypted(survivor, &survivor.boot_disk(&db))?);
        ensure!(!is_on_disk(survivor, SECRET)?);
        Ok(())
    })
}

mod long {
    use novacron_api::pool::StoragePoolView;

    use super::*;

    const PASSPHRASE: &str = "a-passphrase-of-32-characters-or-more";
    /// Hosts do not encrypt their copies of images.
    const IN_IMAGE: &str = "imported-90c4d1";

    fn is_below(dir: &Path, text: &str) -> Result<bool> {
        Ok(Command::new("grep").args(["-rqaF", text]).arg(dir).status()?.success())
    }

    fn fails(lab: &Lab, line: &str, cause: &str) -> Result<()> {
        let error = run(lab, line).err().with_context(|| format!("`{line}` succeeded"))?;
        ensure!(format!("{error:#}").contains(cause), "{error:#}");
        Ok(())
    }

    /// Returns the command that creates the shared pool `nas`, and its directory.
    fn pool_command(lab: &Lab, passphrase: &str) -> Result<(String, PathBuf)> {
        let (dir, file) = (lab.dir().join("nas"), lab.dir().join(passphrase));
        fs::create_dir_all(dir.join(".novacron"))?;
        fs::write(&file, passphrase)?;
        Ok((
            format!(
                "pool create nas --shared {} --passphrase-file {}",
                dir.display(),
                file.display()
            ),
            dir,
        ))
    }

    #[test]
    fn no_feature_leaves_plain_data_in_an_encrypted_shared_pool() -> Result<()> {
        with_hosts("cryptnas", |lab| {
            let (command, dir) = pool_command(lab, PASSPHRASE)?;
            lab.add_repository()?;
            lab.add_shared_pool("plain")?;
            run(lab, &format!("site edit shop --encryption on; {command}"))?;
            run(lab, "vm create other --image os --memory 128MiB --pool plain --detach")?;
            ensure!(lab.cli().run_line("vm explain other")?.contains("--passphrase-file"));

            let (image, plain) = (lab.dir().join("image.raw"), lab.dir().join("plain"));
            fs::write(&image, format!("{IN_IMAGE:<4096}"))?;
            run(lab, &format!("image import marked --disk {} --raw", image.display()))?;
            run(
                lab,
                "vm create copy --image marked --memory 64MiB --pool nas; vm stop copy --force",
            )?;
            // A disk reads no other file, whatever its header says.
            fs::write(&plain, format!("{PUBLIC:<4096}"))?;
            run(
                lab,
                "vm disk attach copy data --size 1MiB --pool nas; vm start copy; vm stop copy --force",
            )?;
            let disk = dir.join(format!("{}/data-data.qcow2", lab.fleet().vm("copy")?.meta.id));
            let (key, options) = (
                format!("--object=secret,id=key,data={PASSPHRASE}"),
                format!("driver=qcow2,encrypt.key-secret=key,file.filename={}", disk.display()),
            );
            let base = plain.to_string_lossy();
            process::run(
                "qemu-img",
                &["rebase", "-u", "-F", "raw", "-b", &base, &key, "--image-opts", &options],
            )?;
            run(lab, "vm start copy")?;
            let domain = hypervisor::virsh(&host_of(lab, "copy")?.space, &["dumpxml", "copy"])?;
            ensure!(domain.contains("data-data.qcow2") && !domain.contains(&*base), "{domain}");
            run(lab, "vm stop copy --force")?;
            let export = lab.dir().join("export.qcow2");
            run(lab, &format!("vm export copy {} --disk data", export.display()))?;
            ensure!(!is_below(&export, PUBLIC)?);

            let spec = "ha = 'restart'\nroot.pool = 'nas'\ndisks = [{ name = 'data', size = '8MiB', pool = 'nas' }]";
            let db = create_with_disk(lab, "db", SECRET, spec)?;
            await_encrypted(lab, "db")?;
            let backup = back_up(lab, "db")?.meta.name;
            run(lab, "vm snapshot create db one; vm clone db twin; vm migrate db")?;
            wait::for_true("cleanup", LIMIT, || Ok(lab.fleet().vm("db")?.migration.is_none()))?;
            create(lab, "mail", SECRET, "")?;
            run(
                lab,
                "vm migrate mail --pool nas; vm migrate mail --pool=-; vm migrate mail --pool nas",
            )?;
            for vm in ["twin", "mail"] {
                await_data(host_of(lab, vm)?, &lab.fleet().vm(vm)?.meta.id.to_string(), SECRET)?;
            }
            lab.guest_shell("db", "echo later | dd of=/dev/vdb conv=fsync")?;
            run(lab, "vm stop mail --force; vm disk detach mail data")?;
            let line =
                format!("volume move mail-data --pool=- --host {}", host_of(lab, "mail")?.name());
            wait::until("the move", LIMIT, || run(lab, &line).map(Some))?;
            ensure!(!is_on_disk(host_of(lab, "mail")?, SECRET)?);
            run(
                lab,
                "vm delete twin; vm delete mail; vm snapshot revert db one; vm start db; vm disk resize db data 16MiB",
            )?;
            await_data(host_of(lab, "db")?, &db, SECRET)?;

            run(lab, "vm stop db --force; vm snapshot create db two; vm snapshot delete db one")?;
            run(lab, &format!("vm export db {} --disk data --force", export.display()))?;
            ensure!(is_below(&export, SECRET)?);
            back_up(lab, "db")?;
            run(lab, &format!("backup restore {backup} --in-place; vm delete db"))?;
            run(
                lab,
                &format!("trash restore {} --start", trash::entry(lab, "db", TrashKind::Vm)?.id),
            )?;
            await_data(host_of(lab, "db")?, &db, SECRET)?;

            lab.fleet().wait_protected("db", LIMIT)?;
            let failed = usize::from(host_of(lab, "db")?.number != lab.hosts[0].number);
            lab.hosts[failed].power_off()?;
            await_data(&lab.hosts[1 - failed], &db, SECRET)?;
            ensure!(!is_below(&dir, IN_IMAGE)?);
            for text in [SECRET, PASSPHRASE] {
                ensure!(!is_below(&dir, text)?, "the pool contains {text}");
                ensure!(
                    !is_on_disk(&lab.hosts[1 - failed], text)?,
                    "the host's disk contains {text}"
                );
            }
            Ok(())
        })
    }

    #[test]
    fn encrypted_pool_serves_a_site_without_its_uplink_and_a_reinstalled_host() -> Result<()> {
        with_hosts("cryptsite", |lab| {
            let (command, _) = pool_command(lab, PASSPHRASE)?;
            run(lab, &format!("site edit shop --encryption on; {command}"))?;
            let spec = "ha = 'restart'\ntpm = true\nroot.pool = 'nas'\n\
                        disks = [{ name = 'data', size = '8MiB', pool = 'nas' }]";
            let db = create_with_disk(lab, "db", SECRET, spec)?;
            lab.fleet().wait_protected("db", LIMIT)?;
            let owner = usize::from(host_of(lab, "db")?.number != lab.hosts[0].number);

            lab.members[0].daemon.kill()?;
            for host in &mut lab.hosts {
                host.power_off()?;
                host.space.shell("rm -rf /run/novacron/*")?;
            }
            lab.hosts.iter_mut().try_for_each(power_on)?;
            await_data(&lab.hosts[owner], &db, SECRET)?;

            lab.members[0].daemon.start()?;
            let other = &mut lab.hosts[1 - owner];
            other.agent.stop(LIMIT)?;
            // libvirt's files are mounted from the same disk.
            other.space.shell(&format!(
                "find /run/novacron '{}/agent' -mindepth 1 -maxdepth 1 ! -name libvirt -exec rm -r {{}} +",
                other.space.dir().display()
            ))?;
            let name = other.name();
            wait::until("the host to join", LIMIT, || {
                lab.hosts[1 - owner].join(&rejoin_token(&lab.cli(), &name)?).map(Some)
            })?;
            lab.hosts[1 - owner].agent.start()?;
            wait::until("the migration", LIMIT, || run(lab, "vm migrate db").map(Some))?;
            await_data(&lab.hosts[1 - owner], &db, SECRET)
        })
    }

    #[test]
    fn encrypted_pool_outlasts_a_restored_control_plane_and_is_added_again_with_its_passphrase()
    -> Result<()> {
        with_hosts("cryptadd", |lab| {
            let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
            fs::write(&key, "a key of at least thirty-two characters")?;
            run(lab, &format!("cluster backup --key-file {} {}", key.display(), backup.display()))?;
            fails(lab, &pool_command(lab, "short")?.0, "32")?;
            let ((command, dir), (wrong, _)) =
                (pool_command(lab, PASSPHRASE)?, pool_command(lab, &"x".repeat(32))?);
            run(lab, &command)?;
            let edit = format!(
                "pool edit nas --passphrase-file {}",
                lab.dir().join("x".repeat(32)).display()
            );
            fails(lab, &edit, "cannot change the encryption")?;
            let db = create(lab, "db", SECRET, "")?;
            run(lab, "vm stop db --force; vm migrate db --pool nas")?;

            lab.members[0].daemon.kill()?;
            lab.members[0].wipe()?;
            lab.members[0].restore(&backup, &["--key-file", &key.to_string_lossy()])?;
            lab.members[0].daemon.start()?;
            lab.fleet().accept_restore(LIMIT)?;
            run(lab, "key rotate; pool edit nas --overcommit 200; vm start db")?;
            await_data(host_of(lab, "db")?, &db, SECRET)?;
            ensure!(!is_below(&lab.dir().join(lab.members[0].name()), PASSPHRASE)?);

            // A pool whose storage no host can reach is deleted with its trash in it.
            run(lab, "vm snapshot create db kept")?;
            lab.guest_shell("db", "echo later | dd of=/dev/vdb conv=fsync")?;
            run(lab, "vm delete db")?;
            fs::create_dir_all(dir.join("trash"))?;
            fs::write(dir.join(format!("trash/{}.entry", uuid::Uuid::max())), "damaged")?;
            wait::for_true("the removal", LIMIT, || {
                Ok(lab.cli().json::<StoragePoolView>(&["pool", "show", "nas"])?.pending_removals
                    == 0)
            })?;
            let away = lab.dir().join("away");
            fs::rename(&dir, &away)?;
            wait::until("the deletion", LIMIT, || run(lab, "pool delete nas").map(Some))?;
            fs::rename(&away, &dir)?;
            fails(
                lab,
                &format!("pool create nas --shared {}", dir.display()),
                "has no passphrase",
            )?;
            run(lab, "pool delete nas")?;
            fails(lab, &wrong, "another passphrase")?;
            run(
                lab,
                &format!(
                    "pool edit nas --passphrase-file {}",
                    lab.dir().join(PASSPHRASE).display()
                ),
            )?;
            let entry = trash::entry(lab, "db", TrashKind::Vm)?.id;
            run(lab, &format!("trash restore {entry}; vm snapshot revert db kept; vm start db"))?;
            await_data(host_of(lab, "db")?, &db, SECRET)?;

            // An exported spec keeps the passphrase of its pool, and makes no plain one.
            let (file, spec) =
                (lab.dir().join("pool.yaml"), lab.cli().run_line("get pool nas -o yaml")?);
            fs::write(&file, &spec)?;
            run(lab, &format!("apply -f {}", file.display()))?;
            fs::write(&file, spec.replace("nas", "second"))?;
            fails(lab, &format!("apply -f {}", file.display()), "no stored passphrase")
        })
    }
}

fn await_log(host: &Host, text: &str, count: usize) -> Result<()> {
    wait::for_true(text, LIMIT, || Ok(host.agent.count_in_log(text)? >= count))
}
