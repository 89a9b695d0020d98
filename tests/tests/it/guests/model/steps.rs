//! The operations of the model-based test, each applied to the real VM and to the model.

use std::fs;

use anyhow::{Context, Result, ensure};
use novacron_protocol::vm::Nic;
use novacron_protocol::vm::VmStatus::{Paused, Running, Stopped};
use novacron_tests::wait;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::state::{Model, ROOT, SECTOR, Snapshot, TIMEOUT, Volume, in_guest, macs};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verb {
    Write,
    ResizeDisk,
    ResizeMemory,
    Attach,
    Detach,
    EditNics,
    Snapshot,
    Revert,
    DeleteSnapshot,
    Clone,
    Pause,
    Resume,
    Stop,
    Start,
    Migrate,
    Backup,
    CancelMigration,
    KillQemu,
    KillLibvirtd,
    KillAgent,
}

/// Relative frequencies. A boot or a migration costs as much as ten other steps, so both are rare.
pub(super) const WEIGHTS: [(Verb, u32); 15] = [
    (Verb::Write, 26),
    (Verb::ResizeDisk, 14),
    (Verb::ResizeMemory, 6),
    (Verb::Attach, 7),
    (Verb::Detach, 7),
    (Verb::EditNics, 4),
    (Verb::Snapshot, 6),
    (Verb::Revert, 7),
    (Verb::DeleteSnapshot, 6),
    (Verb::Clone, 4),
    (Verb::Pause, 3),
    (Verb::Resume, 14),
    (Verb::Stop, 1),
    (Verb::Start, 10),
    (Verb::Migrate, 3),
];
/// Additional verbs of the sequences with backups.
pub(super) const FAULT_WEIGHTS: [(Verb, u32); 4] = [
    (Verb::CancelMigration, 5),
    (Verb::KillQemu, 5),
    (Verb::KillLibvirtd, 9),
    (Verb::KillAgent, 9),
];
const DISKS_MAX: usize = 3;
const SNAPSHOTS_MAX: usize = 2;

impl Model<'_> {
    pub(super) fn allows(&self, verb: Verb) -> bool {
        match verb {
            Verb::Write | Verb::Pause => self.power == Running,
            Verb::CancelMigration | Verb::KillQemu => self.power == Running,
            Verb::Backup | Verb::KillLibvirtd | Verb::KillAgent => true,
            Verb::Resume => self.power == Paused,
            Verb::Start | Verb::ResizeMemory => self.power == Stopped,
            Verb::Stop => self.power != Stopped,
            Verb::Attach => self.disks.len() < DISKS_MAX,
            // A paused guest cannot release a disk.
            Verb::Detach => self.disks.len() > 1 && self.power != Paused,
            Verb::Snapshot => self.snapshots.len() < SNAPSHOTS_MAX,
            Verb::Revert | Verb::DeleteSnapshot => !self.snapshots.is_empty(),
            Verb::ResizeDisk | Verb::EditNics | Verb::Clone | Verb::Migrate => true,
        }
    }

    pub(super) fn apply(&mut self, verb: Verb) -> Result<()> {
        let (line, power) = match verb {
            Verb::Write => return self.write(),
            Verb::ResizeDisk => return self.resize_disk(),
            Verb::ResizeMemory => return self.resize_memory(),
            Verb::Attach => return self.attach(),
            Verb::Detach => return self.detach(),
            Verb::EditNics => return self.edit_nics(),
            Verb::Snapshot => return self.snapshot(),
            Verb::Revert => return self.revert(),
            Verb::DeleteSnapshot => return self.delete_snapshot(),
            Verb::Clone => return self.clone_vm(),
            Verb::Backup => return self.back_up(),
            Verb::CancelMigration => return self.cancel_migration(),
            Verb::KillQemu => return self.interrupt_backup(Self::kill_qemu),
            Verb::KillLibvirtd => return self.interrupt_backup(Self::kill_libvirtd),
            Verb::KillAgent => return self.interrupt_backup(Self::kill_agent),
            Verb::Pause => ("vm pause box", Paused),
            Verb::Resume => ("vm resume box", Running),
            Verb::Stop => ("vm stop box --force", Stopped),
            Verb::Start => {
                self.booted = self.spec.clone();
                ("vm start box", Running)
            }
            Verb::Migrate => {
                self.host = 1 - self.host;
                ("vm migrate box", self.power)
            }
        };
        self.power = power;
        self.cli(line)
    }

    /// Makes the guest write to a random sector of every disk, and often to the last one.
    fn write(&mut self) -> Result<()> {
        let mut script = Vec::new();
        for (name, content) in &mut self.disks {
            let last = content.len() / SECTOR - 1;
            let sector = self.rng.random_range(0..last * 3 / 2).min(last);
            let line = format!("{name}-{}\n", self.step);
            content[sector * SECTOR..][..line.len()].copy_from_slice(line.as_bytes());
            script.push(format!("each_disk stamp {name} {sector} {}", line.trim()));
        }
        self.virsh(&in_guest(&script.join(";"))).map(drop)
    }

    /// Returns a size somewhat above `bytes` as a user may write it, and rounded up to sectors.
    fn odd_size(&mut self, bytes: usize) -> (String, usize) {
        let (unit, factor) = [("B", 1), ("KB", 1000), ("KiB", 1024)][self.rng.random_range(0..3)];
        let count = (bytes + self.rng.random_range(1..16_000_usize)).div_ceil(factor);
        (format!("{count}{unit}"), (count * factor).next_multiple_of(SECTOR))
    }

    /// Runs a command that changes disks, which needs no restart unless one was needed before.
    fn change_live(&mut self, line: &str) -> Result<()> {
        self.record_live_change();
        self.cli(line)
    }

    /// Every live change also plugs and unplugs NICs, unless the guest is paused.
    fn record_live_change(&mut self) {
        if self.power == Running {
            self.booted.macs.clone_from(&self.spec.macs);
        }
        if self.booted.revision == self.spec.revision && self.booted.macs == self.spec.macs {
            self.booted.revision = self.step;
        }
        self.spec.revision = self.step;
    }

    fn resize_disk(&mut self) -> Result<()> {
        let name = self.disks.keys().choose(&mut self.rng).context("no disk")?.clone();
        let (size, bytes) = self.odd_size(self.disks[&name].len());
        self.disks.entry(name.clone()).or_default().resize(bytes, 0);
        match name.as_str() {
            ROOT => self.change_live(&format!("vm resize box --disk {size}")),
            _ => self.change_live(&format!("vm disk resize box {name} {size}")),
        }
    }

    fn resize_memory(&mut self) -> Result<()> {
        let megabytes = self.rng.random_range(117..130_u64);
        let bytes = (megabytes * 1_000_000).next_multiple_of(1 << 20);
        if bytes != self.spec.memory_bytes {
            (self.spec.memory_bytes, self.spec.revision) = (bytes, self.step);
        }
        self.cli(&format!("vm resize box --memory {megabytes}MB"))
    }

    /// Attaches the last detached disk if it is on the VM's host, and otherwise a new disk.
    fn attach(&mut self) -> Result<()> {
        let (mut content, flag) = match self.volume.take_if(|volume| volume.host == self.host) {
            Some(volume) => (volume.content, format!(" --volume {}", volume.name)),
            None => (vec![0; 1 << 20], String::new()),
        };
        let (name, (size, bytes)) = (format!("d{}", self.step), self.odd_size(content.len()));
        content.resize(bytes, 0);
        self.disks.insert(name.clone(), content);
        self.change_live(&format!("vm disk attach box {name} --size {size}{flag}"))
    }

    fn detach(&mut self) -> Result<()> {
        let names = self.disks.keys().filter(|name| *name != ROOT);
        let disk = names.choose(&mut self.rng).context("no data disk")?.clone();
        self.change_live(&format!("vm disk detach box {disk}"))?;
        let (name, content) = (format!("box-{disk}"), self.disks.remove(&disk).context("no disk")?);
        wait::for_true("the volume", TIMEOUT, || {
            Ok(self.lab.cli().run(&["volume", "list"])?.contains(&name))
        })?;
        let older = self.volume.replace(Volume { name, host: self.host, content });
        older.map_or(Ok(()), |older| self.cli(&format!("volume delete {}", older.name)))
    }

    /// Adds a second NIC, or removes either of two.
    fn edit_nics(&mut self) -> Result<()> {
        let (fleet, file) = (self.lab.fleet(), self.lab.dir().join("box.toml"));
        let mut spec = fleet.vm("box")?.spec;
        if spec.networks.len() == 1 {
            spec.networks.push(Nic::default());
        } else {
            let at = self.rng.random_range(0..2);
            spec.networks.remove(at);
            self.spec.macs.remove(at);
        }
        fs::write(&file, toml::to_string(&spec)?)?;
        fleet.cli.run(&["vm", "edit", "box", "-f", &file.to_string_lossy()])?;
        if spec.networks.len() == 2 {
            let added = macs(&fleet.vm("box")?).pop().context("no NIC")?;
            ensure!(!self.spec.macs.contains(&added), "two NICs have the address {added}");
            self.spec.macs.push(added);
        }
        self.record_live_change();
        Ok(())
    }

    fn snapshot(&mut self) -> Result<()> {
        let name = format!("s{}", self.step);
        self.cli(&format!("vm snapshot create box {name}"))?;
        let booted = (self.power != Stopped).then(|| self.booted.clone());
        self.snapshots.push(Snapshot {
            name,
            disks: self.disks.clone(),
            booted,
            power: self.power,
        });
        Ok(())
    }

    /// A revert restores the content of the snapshot's disks. The spec and other disks stay.
    fn revert(&mut self) -> Result<()> {
        let snapshot = self.snapshots.iter().choose(&mut self.rng).context("no snapshot")?.clone();
        let reverted = self.cli(&format!("vm snapshot revert box {}", snapshot.name));
        if snapshot.disks.keys().any(|name| !self.disks.contains_key(name)) {
            let error = reverted.err().context("reverted without one of the snapshot's disks")?;
            ensure!(error.to_string().contains("detached since"), error);
            return Ok(());
        }
        reverted?;
        for (name, mut content) in snapshot.disks {
            content.resize(self.disks[&name].len(), 0);
            self.disks.insert(name, content);
        }
        if self.power == Paused && snapshot.booted.is_none() {
            // The snapshot has no guest that could stay paused.
            return self.apply(Verb::Stop);
        }
        self.booted = snapshot.booted.unwrap_or_else(|| self.spec.clone());
        if snapshot.power == Running {
            self.booted.macs.clone_from(&self.spec.macs);
        }
        Ok(())
    }

    fn delete_snapshot(&mut self) -> Result<()> {
        let snapshot = self.snapshots.remove(self.rng.random_range(0..self.snapshots.len()));
        self.cli(&format!("vm snapshot delete box {}", snapshot.name))
    }

    fn clone_vm(&self) -> Result<()> {
        self.cli("vm clone box copy --stopped")?;
        let copy = self.lab.fleet().vm("copy")?;
        ensure!(macs(&copy).iter().all(|mac| !self.spec.macs.contains(mac)), "a MAC was cloned");
        self.check_files(&copy)?;
        self.cli("vm delete copy")
    }
}
