//! A running VM whose data disk NovaCron backs up and restores.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use novacron_api::backup::BackupView;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::{progress, usage};

const VM: &str = "bench";
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
/// The guest writes in blocks of 4 KiB.
const BLOCKS_PER_MIB: u64 = 256;

pub(super) struct BackupVm {
    pub(super) lab: Lab,
    pub(super) repository: PathBuf,
    /// The qcow2 file of the data disk.
    pub(super) disk: PathBuf,
    size_mib: u64,
    latest_backup: String,
}

impl BackupVm {
    /// Starts a fleet and a VM with a copy of the disk `raw`.
    pub(super) fn start(raw: &Path, size_mib: u64) -> Result<Self> {
        let plan = Plan { name: "benchbak".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        let mut lab = Lab::lay_out(plan)?;
        lab.start()?;
        let (repository, fleet) = (lab.add_repository()?, lab.fleet());
        fleet.import_linux(VM, &lab.guest)?;
        lab.create_vm(&format!(
            "name = '{VM}'\nimage = '{VM}'\nmemory = '128MiB'\n\
             disks = [{{ name = 'files', size = '{size_mib}MiB' }}]\ncloud_init.user_data = {}",
            json!(include_str!("../../../tests/guest/inspect"))
        ))?;
        fleet.cli.run(&["vm", "stop", VM, "--force"])?;
        let disk = data_disk(&lab, VM)?;
        convert("-n --target-is-zero -f raw -O qcow2", raw, &disk)?;
        fleet.cli.run(&["vm", "start", VM])?;
        let vm = Self { lab, repository, disk, size_mib, latest_backup: String::new() };
        wait::until("the guest agent", BOOT_TIMEOUT, || vm.in_guest("true").map(Some))?;
        Ok(vm)
    }

    pub(super) fn back_up(&mut self) -> Result<()> {
        let backup: BackupView = self.lab.cli().json(&["backup", "create", VM])?;
        progress(&format!("the agent reports {}", json!(backup.statistics)));
        self.latest_backup = backup.meta.id.to_string();
        Ok(())
    }

    /// Restores the latest backup as a new VM and returns its disk file.
    pub(super) fn restore(&self) -> Result<PathBuf> {
        self.lab.cli().run(&["backup", "restore", &self.latest_backup, "--as", "restored"])?;
        data_disk(&self.lab, "restored")
    }

    /// Makes the guest write 1 MiB of random data for every 100 MiB, and copies the disk to `raw`.
    pub(super) fn change_one_percent(&self, raw: &Path) -> Result<()> {
        let writes = self.size_mib.div_ceil(100);
        let stride = self.size_mib * BLOCKS_PER_MIB / writes;
        for at in 0..writes {
            // A prime step keeps the writes from being aligned with any system's chunks.
            let block = at * stride + (at + 1) * 7919 % (stride - BLOCKS_PER_MIB);
            self.in_guest(&format!(
                "pick() {{ [ $serial != files ] || target=$device; }}; each_disk pick; \
                 dd if=/dev/urandom of=$target bs=4k count={BLOCKS_PER_MIB} seek={block} \
                 conv=fsync,notrunc status=none"
            ))?;
        }
        convert("--force-share -f qcow2 -O raw", &self.disk, raw)
    }

    pub(super) fn agent_peak_mib(&self) -> Result<f64> {
        let pid = self.lab.hosts[0].agent.pid().context("the agent is not running")?;
        Ok(usage::peak_rss_bytes(pid)? as f64 / f64::from(1 << 20))
    }

    fn in_guest(&self, script: &str) -> Result<()> {
        let request = json!({ "execute": "run", "script": format!("{script} && echo succeeded") });
        let command = ["qemu-agent-command", VM, "--timeout", "60", &request.to_string()];
        let reply = virsh(&self.lab.hosts[0].space, &command)?;
        ensure!(reply.contains("succeeded"), "`{script}` failed in the guest: {reply}");
        Ok(())
    }
}

fn data_disk(lab: &Lab, vm: &str) -> Result<PathBuf> {
    Ok(lab.hosts[0].vm_dir(&lab.fleet().vm(vm)?.meta.id.to_string()).join("data-files.qcow2"))
}

fn convert(options: &str, from: &Path, to: &Path) -> Result<()> {
    let mut command = Command::new("qemu-img");
    process::output(command.arg("convert").args(options.split(' ')).args([from, to])).map(drop)
}
