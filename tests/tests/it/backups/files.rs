//! Single-file restore, and reading a repository without a cluster.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;

use crate::backups::support::back_up;

const LIMIT: Duration = Duration::from_secs(240);

/// Adds the repository `$REPO`, and returns a function that runs scripts with `novacron` in the lab's directory.
fn shell_in(lab: &Lab) -> Result<impl Fn(&str) -> Result<String> + use<>> {
    let (repository, dir) = (lab.add_repository()?, lab.dir().to_owned());
    lab.cli().write_wrapper(&dir.join("novacron"))?;
    Ok(move |script: &str| {
        let script = format!("PATH=$PWD:$PATH\n{script}");
        process::output(
            Command::new("sh").args(["-ec", &script]).current_dir(&dir).env("REPO", &repository),
        )
    })
}

#[test]
fn files_and_disks_of_a_deleted_vm_are_recovered() -> Result<()> {
    let plan = Plan { name: "files".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let shell = shell_in(lab)?;
        let fails = |script: &str, cause: &str| {
            let stderr = shell(&format!("! {script} 2>&1")).unwrap();
            assert!(stderr.contains(cause), "{script}: {stderr}");
        };
        shell(
                "mkdir -p in/etc; head -c 12M /dev/urandom >'in/etc/a b+ü'; (cd in/etc; touch $(seq 250))
                mke2fs -t ext4 -d in disk 32M; novacron image import files --raw --disk $PWD/disk
                novacron vm create web --image files --memory 128MiB
                novacron repository key default >key; printf %064d 1 >wrong-key",
            )?;
        let backup = back_up(lab, "web")?;
        let (name, id) = (backup.meta.name, backup.manifest);
        let extract = format!("novacron backup extract {name} /root/whole/etc");
        shell(&format!(
            "novacron vm delete web; novacron backup files {name} | grep '^root  *disk'
                [ $(novacron backup files {name} /root/whole/etc | grep -c ' file ') = 251 ]
                {extract}/'a b+ü' $PWD/one; cmp one in/etc/a*
                {extract} - | tar x; diff -r etc in/etc
                novacron audit list -o json | grep 'download /root/whole/etc'"
        ))?;
        fails(&format!("{extract}/1 $PWD/one"), "already exists");
        fails(&format!("{extract}/absent -"), "absent does not exist");

        // This command has no context file and no route to the fleet.
        let offline = format!("{} backup offline", lab.binaries.cli.display());
        shell(&format!(
            "{offline} list $REPO --key-file key | grep '{id}.* web '
                {offline} verify $REPO --key-file key | grep '1 of 1'
                {offline} export $REPO {id} web.qcow2 --key-file key
                qemu-img compare -F qcow2 disk web.qcow2
                {offline} export $REPO {id} all --key-file key
                qemu-img compare -F qcow2 disk all/root.qcow2; grep memory all/spec.toml"
        ))?;
        fails(&format!("{offline} list $REPO --key-file wrong-key"), "key");

        // The middle of the largest pack belongs to the large file, so the download starts.
        // It lies beyond the first 5 MiB of the disk, where Linux probes for signatures.
        shell(
            "pack=$(ls -S $(find $REPO/packs -type f) | head -1)
                echo damage | dd of=$pack bs=1 seek=$(($(wc -c <$pack) * 2 / 3)) conv=notrunc",
        )?;
        // The running VM has the file in its cache.
        lab.hosts[0].agent.stop(LIMIT)?;
        lab.hosts[0].agent.start()?;
        wait::until("the agent", LIMIT, || shell(&format!("{extract}/1 -")).map(Some))?;
        fails(&format!("{extract} $PWD/broken.tar"), "incomplete");
        fails(&format!("{offline} verify $REPO --key-file key"), "damaged");
        fails(&format!("{offline} export $REPO {id} broken.qcow2 --key-file key"), "damaged");
        shell("! ls -d broken*").map(drop)
    })
}

mod long {
    use super::*;

    /// Appends and renames without a pause, on each `DEVICE:TYPE` in `$devices`. The tiny guest's agent
    /// freezes no file system.
    const WORKLOAD: &str = "
        if [ -e /dev/vda3 ]; then
            mkdir /lib/modules; mount -t ext4 -o ro /dev/vda3 /lib/modules; modprobe -a xfs btrfs
        fi
        for device in $devices; do
            mkdir /$device; mount -t ${device#*:} /dev/${device%:*} /$device; cd /$device/data
            while :; do
                n=$((n + 1)); echo line $n >>log; seq $n $((n + 999)) >new; mv new file$((n % 7))
                dd if=/dev/null of=log conv=notrunc,fsync status=none
            done &
        done
        echo WORKING";

    /// Each disk costs a boot of the reader's VM. The captured disks therefore become the partitions of one
    /// more backup, and only the last is also read directly. This machine's kernel gives the expected files.
    const COMPARISON: &str = r#"
        novacron repository key default >key; truncate -s 1700M all; echo label: gpt >table; mkdir mnt
        for id in $IDS; do
            n=$((n + 1)); novacron backup offline export $REPO $id $PWD/$n.qcow2 --key-file $PWD/key
            qemu-img convert $n.qcow2 fs; dumpe2fs -h fs | grep needs_recovery
            echo $((n * 16))M,16M >>table; dd if=fs of=all bs=1M seek=$((n * 16)) conv=notrunc,sparse
            unshare -m sh -ec "mount -o loop fs mnt; cp -r mnt/data expected$n; umount mnt"
        done
        [ $(md5sum expected*/log | cut -c-32 | sort -u | wc -l) -gt $((n / 2)) ]
        novacron backup extract $id /root/whole/data - | tar x; diff -r data expected$n
        sfdisk -q --no-tell-kernel all <table; qemu-img convert -O qcow2 all all.qcow2
        novacron image import all --disk $PWD/all.qcow2; novacron vm create all --image all --memory 64MiB --stopped
        novacron backup create all; id=$(novacron backup list | grep -o '^all-[^ ]*')
        for n in $(seq $n); do
            rm -r data; novacron backup extract $id /root/part$n/data - | tar x; diff -r data expected$n
        done"#;

    /// Puts XFS and Btrfs on two partitions, and their kernel modules on a third.
    const OTHER_FILE_SYSTEMS: &str = r#"
        mkdir -p in/data modules; touch in/data/log; truncate -s 512M disk
        (cd $MODULES; cp -r --parents */modules.dep */kernel/crypto */kernel/lib */kernel/fs/xfs */kernel/fs/btrfs $OLDPWD/modules)
        printf 'none\n0 0\nd--755 0 0\ndata d--755 0 0\n$\n$\n' >proto; truncate -s 300M fs1; mkfs.xfs -p proto fs1
        truncate -s 128M fs2; mkfs.btrfs --rootdir in fs2; mke2fs -t ext4 -d modules fs3 64M
        printf '1M,300M\n301M,128M\n429M,64M\n' | sfdisk -q --no-tell-kernel disk
        for part in 1:1 2:301 3:429; do dd if=fs${part%:*} of=disk bs=1M seek=${part#*:} conv=notrunc,sparse; done"#;

    /// Btrfs would take copies of one file system for its devices, so each backup is read by itself.
    const OTHER_COMPARISON: &str = r#"
        novacron repository key default >key; mkdir mnt
        for id in $IDS; do
            n=$((n + 1)); novacron backup offline export $REPO $id $PWD/$n.qcow2 --key-file $PWD/key
            qemu-img convert $n.qcow2 fs; rm $n.qcow2
            for part in 1:1M 2:301M; do
                expected=expected${part%:*}.$n
                unshare -m sh -ec "mount -o loop,offset=${part#*:} fs mnt; cp -r mnt/data $expected; umount mnt"
                novacron backup extract $id /root/part${part%:*}/data - | tar x; diff -r data $expected; rm -r data
            done
        done
        for part in 1 2; do [ $(md5sum expected$part.*/log | cut -c-32 | sort -u | wc -l) -gt $((n / 2)) ]; done"#;

    /// Takes `count` backups of a VM that runs [`WORKLOAD`] on each device in `devices`, then runs
    /// `comparison` with their ids in `$IDS`. `disk` is a script that makes the VM's raw disk.
    fn compare_busy_backups(
        name: &str,
        (disk, devices): (&str, &str),
        count: usize,
        comparison: &str,
    ) -> Result<()> {
        let plan = Plan { name: name.to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let shell = shell_in(lab)?;
            let kernel = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab/kernel.sh");
            shell(&format!(
                "MODULES=$({kernel})/lib/modules; {disk}
                novacron image import busy --raw --disk $PWD/disk --kernel {} --initrd {} --cmdline '{}'",
                lab.guest.kernel.display(),
                lab.guest.initrd.display(),
                novacron_tests::lab::guest::CMDLINE
            ))?;
            let workload = format!("#!/bin/sh\nset -e; devices='{devices}'{WORKLOAD}");
            lab.create_vm(&format!("name = 'busy'\nimage = 'busy'\nmemory = '192MiB'\ncloud_init.user_data = {workload:?}"))?;
            wait::for_true("the workload", LIMIT, || {
                Ok(lab.cli().run_line("vm console busy")?.contains("WORKING"))
            })?;
            let ids = (0..count).map(|_| Ok(format!("{} ", back_up(lab, "busy")?.manifest)));
            let ids = ids.collect::<Result<String>>()?;
            shell(&format!("novacron vm stop busy --force; IDS='{ids}'{comparison}")).map(drop)
        })
    }

    #[test]
    fn files_in_100_backups_of_a_busy_file_system_equal_what_linux_mounts() -> Result<()> {
        let disk = "mkdir -p in/data; touch in/data/log; mke2fs -t ext4 -d in disk 16M";
        compare_busy_backups("busyfs", (disk, "vda:ext4"), 100, COMPARISON)
    }

    #[test]
    fn files_in_backups_of_busy_xfs_and_btrfs_equal_what_linux_mounts() -> Result<()> {
        let disk = (OTHER_FILE_SYSTEMS, "vda1:xfs vda2:btrfs");
        compare_busy_backups("busyxfs", disk, 8, OTHER_COMPARISON)
    }
}
