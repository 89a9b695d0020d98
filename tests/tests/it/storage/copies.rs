//! Every way to copy a disk gives the bytes that the guest saw. The image is full of data, so a zeroed or
//! discarded range that a copy omits reads as that data.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{CpuLoad, with_lab};
use novacron_tests::lab::{Lab, Plan, guest, process};
use novacron_tests::wait;

use crate::backups::support::back_up;

const KIB: usize = 1 << 10;
const DISK_BYTES: usize = 16 << 20;
const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn clones_exports_backups_moves_and_migrations_keep_every_byte() -> Result<()> {
    with_source("copies", "", |source| {
        let (lab, cli) = (source.lab, source.lab.cli());
        lab.add_repository()?;
        lab.add_shared_pool("shared")?;
        // The second backup is incremental.
        back_up(lab, "source")?;
        source.change()?;
        for state in ["running", "stopped"] {
            let export = lab.dir().join(format!("{state}.qcow2"));
            cli.run_line(&format!("vm export source {}", export.display()))?;
            source.compare(&export)?;
            cli.run_line(&format!("vm clone source clone-{state} --stopped"))?;
            source.compare_vm(&format!("clone-{state}"))?;
            let backup = back_up(lab, "source")?.meta.id;
            cli.run_line(&format!("backup restore {backup} --as restored-{state}"))?;
            source.compare_vm(&format!("restored-{state}"))?;
            // The second migration finds the cache that the first one left.
            for target in ["--pool shared", "--pool -", "", ""] {
                if state == "running" {
                    source.change()?;
                }
                source.migrate(target)?;
                source.compare_vm("source").with_context(|| format!("migrate {state} {target}"))?;
            }
            if state == "running" {
                cli.run_line("vm stop source --force")?;
            }
        }
        // A disk with snapshots migrates by another path.
        cli.run_line("vm snapshot create source before")?;
        let before = source.content.clone();
        cli.run_line("vm start source")?;
        source.change()?;
        source.migrate("")?;
        source.compare_vm("source").context("migrate with a snapshot")?;
        cli.run_line("vm stop source --force")?;
        cli.run_line("vm snapshot revert source before")?;
        source.content = before;
        source.compare_vm("source").context("revert after the migration")
    })
}

#[test]
fn replica_and_its_patches_keep_every_byte() -> Result<()> {
    with_source("patches", "ha = 'restart'\nreplicate = '1m'", |source| {
        let lab = source.lab;
        let compare = |source: &SourceVm<'_>| {
            wait::for_true("the replica to equal the disk", LIMIT, || {
                source.compare(&replica_disk(lab, "source")?).map(|()| true)
            })
        };
        compare(source)?;
        source.change()?;
        compare(source)?;
        wait::for_true("the update to be logged as a patch", LIMIT, || {
            let counts = lab.hosts.iter().map(|it| it.agent.count_in_log("incremental=true"));
            Ok(counts.sum::<Result<usize>>()? > 0)
        })
    })
}

/// Returns the committed replica of the root disk of `vm`.
pub(crate) fn replica_disk(lab: &Lab, vm: &str) -> Result<PathBuf> {
    let vm = lab.fleet().vm(vm)?;
    let host = vm.replica.and_then(|it| it.host).context("the VM has no replica")?;
    let dir = lab.host(host.name.as_str())?.data().join(format!("vms/replicas/{}", vm.meta.id));
    let is_committed = |name: &str| name.trim_end_matches(".disk.qcow2").parse::<u64>().is_ok();
    let file =
        fs::read_dir(dir)?.flatten().find(|it| is_committed(&it.file_name().to_string_lossy()));
    Ok(file.context("the replica has no disk")?.path())
}

/// The VM `source`, and what its disk must contain.
struct SourceVm<'a> {
    lab: &'a Lab,
    content: Vec<u8>,
    changes: usize,
}

fn with_source(
    name: &str,
    spec: &str,
    test: impl FnOnce(&mut SourceVm<'_>) -> Result<()>,
) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    with_lab(plan, CpuLoad::Low, |lab| {
        let mut source = SourceVm { lab, content: vec![7; DISK_BYTES], changes: 0 };
        // The import recognizes a raw disk by its boot signature.
        source.content[510..512].copy_from_slice(&[0x55, 0xaa]);
        let image = guest::Guest { blank: lab.dir().join("image.raw"), ..lab.guest.clone() };
        fs::write(&image.blank, &source.content)?;
        lab.fleet().import_with_disk("full", &image, "")?;
        lab.create_vm(&format!("name = 'source'\nimage = 'full'\nmemory = '128MiB'\n{spec}"))?;
        source.change()?;
        test(&mut source)
    })
}

impl SourceVm<'_> {
    /// Makes the guest write, zero and discard whole and partial clusters in the next MiB.
    fn change(&mut self) -> Result<()> {
        self.changes += 1;
        let start = self.changes * 1024;
        let mut script = Vec::new();
        for (at, kib, byte) in [(64, 64, 0), (132, 4, 0), (200, 4, 1), (508, 136, 0), (896, 128, 2)]
        {
            let at = start + at;
            self.content[at * KIB..][..kib * KIB].fill(byte);
            script.push(format!(
                "head -c {kib}k /dev/zero | tr '\\0' '\\{byte}' >/block
                 dd if=/block of=/dev/vda bs=4k seek={} conv=fsync",
                at / 4
            ));
        }
        // One cluster was never written, and the other one by the previous change.
        for at in [(start + 320) * KIB, (start - 64) * KIB] {
            self.content[at..][..64 * KIB].fill(0);
            script.push(format!("blkdiscard -o {at} -l 65536 /dev/vda"));
        }
        self.lab.guest_shell("source", &(script.join("\n") + "\nsync /dev/vda"))?;
        self.compare_vm("source").context("the original")
    }

    /// Migrates the VM, and waits until its old copy is gone, which the next migration requires.
    fn migrate(&self, options: &str) -> Result<()> {
        self.lab.cli().run_line(format!("vm migrate source {options}").trim())?;
        wait::for_true("the cleanup", LIMIT, || {
            Ok(self.lab.fleet().vm("source")?.migration.is_none())
        })
    }

    fn compare_vm(&self, name: &str) -> Result<()> {
        let vm = self.lab.fleet().vm(name)?;
        let host = self.lab.host(vm.host.context("the VM has no host")?.name.as_str())?;
        let disks = virsh(&host.space, &["domblklist", &vm.meta.id.to_string()])?;
        let root = disks.split_whitespace().nth(1).context("the domain has no disk")?;
        self.compare(Path::new(root)).with_context(|| format!("VM {name}"))
    }

    fn compare(&self, disk: &Path) -> Result<()> {
        let expected = self.lab.dir().join("expected.raw");
        fs::write(&expected, &self.content)?;
        process::output(Command::new("qemu-img").args(["compare", "-U"]).args([&expected, disk]))
            .map(drop)
    }
}
