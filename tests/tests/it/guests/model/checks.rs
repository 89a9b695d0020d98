//! Compares the model with `vm show`, libvirt, the guest and the disk files.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_api::vm::VmView;
use novacron_protocol::vm::{DiskBus, VmStatus};
use novacron_tests::lab::process;
use novacron_tests::wait;

use super::state::{Model, ROOT, TIMEOUT, in_guest, macs};

/// Extra pause between comparisons, which take CPU time from a booting guest.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const LIBVIRT_QUERY: &str =
    "domstats box --block --balloon; domiflist box; domstate box; snapshot-list box --name";

impl Model<'_> {
    /// Waits until all views of the VM agree with the model. A guest needs time to boot and to
    /// notice new hardware.
    pub(super) fn check(&mut self) -> Result<()> {
        wait::until("the VM to match the model", TIMEOUT, || {
            self.compare().map(Some).inspect_err(|_| thread::sleep(RETRY_DELAY))
        })
    }

    fn compare(&mut self) -> Result<()> {
        let vm = self.lab.fleet().vm("box")?;
        self.check_view(&vm)?;
        if self.power != VmStatus::Running {
            self.check_libvirt(&vm, &self.virsh(LIBVIRT_QUERY)?)?;
            return self.check_files(&vm);
        }
        let output = self.virsh(&format!("{LIBVIRT_QUERY}; {}", in_guest("inspect")))?;
        let (libvirt, guest) = output.split_once(r#"{"return":""#).context("no guest reply")?;
        self.check_libvirt(&vm, libvirt)?;
        self.check_guest(guest)
    }

    fn check_view(&mut self, vm: &VmView) -> Result<()> {
        ensure!(vm.migration.is_none(), "the migration has not ended");
        same("state", vm.state, self.power)?;
        let host = vm.host.as_ref().map(|host| host.name.to_string());
        same("host", host, Some(self.lab.hosts[self.host].name()))?;
        same("memory in the spec", vm.spec.memory.0, self.spec.memory_bytes)?;
        same("MACs in the spec", &macs(vm), &self.spec.macs)?;
        let is_outdated = self.booted.revision != self.spec.revision;
        same("needs_restart", vm.needs_restart, is_outdated && self.power != VmStatus::Stopped)?;
        let data = vm.spec.disks.iter().map(|disk| (disk.name.as_str(), disk.size, disk.slot));
        let root = (ROOT, vm.spec.disk.unwrap_or_default(), vm.spec.root.slot);
        let mut sizes = BTreeMap::new();
        for (name, size, slot) in data.chain([root]) {
            sizes.insert(name, size.0);
            let target = DiskBus::Virtio.target(slot.context("a disk has no slot")?);
            let first = self.targets.entry(name.to_owned()).or_insert_with(|| target.clone());
            same("target in the spec", &target, &*first)?;
        }
        same("disks in the spec", sizes, self.sizes())
    }

    fn check_libvirt(&self, vm: &VmView, output: &str) -> Result<()> {
        let is_off = self.power == VmStatus::Stopped;
        let state = if is_off { "shut off".to_owned() } else { self.power.to_string() };
        let (devices, snapshots) =
            output.rsplit_once(&state).with_context(|| format!("not {state}: {output}"))?;
        let names: BTreeSet<_> = self.snapshots.iter().map(|it| it.name.as_str()).collect();
        same("snapshots in libvirt", snapshots.split_whitespace().collect(), names)?;
        if is_off {
            // The agent updates a stopped domain's definition when it next needs it.
            return Ok(());
        }
        let stats: BTreeMap<_, _> =
            devices.lines().filter_map(|line| line.trim().split_once('=')).collect();
        let stat = |key: &str| stats.get(key).copied().unwrap_or_default();
        let memory_kib: u64 = stat("balloon.maximum").parse()?;
        same("memory in libvirt", memory_kib << 10, self.booted.memory_bytes)?;
        let found = (0..stat("block.count").parse::<u32>()?)
            .map(|at| ["name", "capacity", "path"].map(|key| stat(&format!("block.{at}.{key}"))))
            .filter(|[.., path]| !path.ends_with("/seed.iso"))
            .map(|fields| fields.join(" "));
        let expected = self.sizes().into_iter().map(|(name, size)| {
            format!("{} {size} {}", self.targets[name], self.disk_file(vm, name).display())
        });
        same("disks in libvirt", found.collect::<BTreeSet<_>>(), expected.collect())?;
        self.check_macs("MACs in libvirt", devices)
    }

    /// Disks are matched by serial number, because Linux names them in the order it finds them.
    fn check_guest(&self, reply: &str) -> Result<()> {
        let mut sizes = BTreeMap::new();
        for item in reply.split(',') {
            if let ["disk", name, size, device] = item.split_whitespace().collect::<Vec<_>>()[..] {
                sizes.insert(name, size.parse()?);
                let sum = process::output(Command::new("md5sum").arg(self.expected_file(name)?))?;
                let expected = format!("{} {device} ", &sum[..32]);
                ensure!(reply.contains(&expected), "disk {name} is not {expected}: {reply}");
            }
        }
        same("disks in the guest", sizes, self.sizes())?;
        self.check_macs("MACs in the guest", reply)
    }

    fn check_macs(&self, subject: &str, text: &str) -> Result<()> {
        let found = text.split([' ', ',', '\n']).filter(|word| word.matches(':').count() == 5);
        let expected = self.booted.macs.iter().map(String::as_str);
        same(subject, found.collect::<BTreeSet<_>>(), expected.collect())
    }

    /// Compares the content of the disk files of `vm` with the model.
    pub(super) fn check_files(&self, vm: &VmView) -> Result<()> {
        for name in self.disks.keys() {
            let mut compare = self.lab.hosts[self.host].space.command("qemu-img", &[])?;
            compare.args(["compare", "--force-share", "-f", "qcow2", "-F", "raw"]);
            process::output(compare.arg(self.disk_file(vm, name)).arg(self.expected_file(name)?))?;
        }
        Ok(())
    }

    fn sizes(&self) -> BTreeMap<&str, u64> {
        self.disks.iter().map(|(name, content)| (name.as_str(), content.len() as u64)).collect()
    }

    fn disk_file(&self, vm: &VmView, name: &str) -> PathBuf {
        let file = if name == ROOT { "disk.qcow2".into() } else { format!("data-{name}.qcow2") };
        self.lab.hosts[self.host].space.dir().join(format!("agent/vms/{}/{file}", vm.meta.id))
    }

    /// Writes the model's content of a disk to a file.
    fn expected_file(&self, name: &str) -> Result<PathBuf> {
        let path = self.lab.dir().join("expected");
        fs::write(&path, self.disks.get(name).with_context(|| format!("unknown disk {name}"))?)?;
        Ok(path)
    }
}

fn same<T: PartialEq + Debug>(subject: &str, found: T, expected: T) -> Result<()> {
    ensure!(found == expected, "{subject}: found {found:?}, expected {expected:?}");
    Ok(())
}
