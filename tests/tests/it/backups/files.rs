//! Single-file restore, and reading a repository without a cluster.

use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, process};
use novacron_tests::wait;

use crate::backups::support::back_up;

const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn files_and_disks_of_a_deleted_vm_are_recovered() -> Result<()> {
    let plan = Plan { name: "files".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let (repository, dir) = (lab.add_repository()?, lab.dir().to_owned());
        lab.cli().write_wrapper(&dir.join("novacron"))?;
        let shell = |script: &str| {
            let script = format!("PATH=$PWD:$PATH\n{script}");
            let mut shell = Command::new("sh");
            process::output(shell.args(["-ec", &script]).current_dir(&dir).env("REPO", &repository))
        };
        let fails = |script: &str, cause: &str| {
            let stderr = shell(&format!("! {script} 2>&1")).unwrap();
            assert!(stderr.contains(cause), "{script}: {stderr}");
        };
        shell(
                "mkdir -p in/etc; head -c 5M /dev/urandom >'in/etc/a b+ü'; (cd in/etc; touch $(seq 250))
                mke2fs -t ext4 -d in disk 16M; novacron image import files --raw --disk $PWD/disk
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
