//! Validation of volume attachments, and auditing of volume changes.
//!
//! Hosts own their volumes and list them in their inventory. A VM attaches a volume by naming it in
//! its spec.

use novacron_protocol::vm::{DataDisk, VmSpec};
use novacron_protocol::{ByteCount, Name, HostId, VolumeId};

use crate::resources::vm::Vm;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;

impl Transaction<'_> {
    /// Checks that each volume that `spec` newly attaches exists, is on the VM's `host` and is not
    /// claimed by another VM.
    pub(crate) fn check_volumes(
        &self,
        vm: &Vm,
        spec: &VmSpec,
        before: &[DataDisk],
        host: Option<HostId>,
    ) -> Result<(), Rejection> {
        for (at, disk) in spec.disks.iter().enumerate() {
            let is_new = !before.iter().any(|known| known.name == disk.name);
            let Some(wanted) = disk.volume.filter(|_| is_new) else { continue };
            let reject =
                |field, message| Err(Rejection::invalid(&format!("disks/{at}/{field}"), message));
            let Some((volume_host, volume)) = self.volume_in(&vm.meta.project, wanted) else {
                return reject("volume", format!("there is no volume {wanted}"));
            };
            let name = &volume.name;
            if volume_host.status.deleted.contains(&wanted) {
                return reject("volume", format!("volume {name} is being deleted"));
            }
            if let Some(user) = self.volume_user(wanted).filter(|user| user.meta.id != vm.meta.id) {
                return reject("volume", format!("{user} has claimed volume {name}"));
            }
            if host.is_some_and(|host| host != volume_host.meta.id) {
                let (there, here) = (&volume_host.meta.name, self.host_name(host));
                let message =
                    format!("volume {name} is on host {there}, but the VM is on host {here}");
                return reject("volume", message);
            }
            if disk.pool != volume.pool {
                let pool =
                    volume.pool.as_ref().map_or("no pool".to_owned(), |it| format!("pool {it}"));
                return reject("pool", format!("volume {name} is in {pool}"));
            }
            if disk.size < volume.size {
                return reject(
                    "size",
                    format!("a disk cannot shrink; the size of volume {name} is {}", volume.size),
                );
            }
        }
        Ok(())
    }

    /// Returns the total size of the volumes that detaching the disks `names` from `vm` creates.
    pub(crate) fn size_as_new_volumes(&self, vm: &Vm, names: &[Name]) -> ByteCount {
        let Some(host) = self.host_of(vm) else { return ByteCount::ZERO };
        let is_volume = |disk: &DataDisk| disk.volume.is_some_and(|id| host.volume(id).is_some());
        let disks = vm.spec.disks.iter().filter(|disk| names.contains(&disk.name) && !is_volume(disk));
        disks.map(|disk| disk.size).sum()
    }

    pub(crate) fn record_volume(
        &mut self,
        id: HostId,
        description: &str,
        deleted: Option<VolumeId>,
        reserved: Option<(VolumeId, ByteCount)>,
    ) -> ApplyResult {
        let project = self.target_project();
        self.require_host(id)?;
        if let Some((volume, size)) = reserved {
            self.reserve_volume(&project, volume, size)?;
        }
        if let Some(volume) = deleted {
            if let Some(user) = self.volume_user(volume) {
                let name = self.volume(volume).map_or("", |(_, volume)| volume.name.as_str());
                let message = format!("{user} has claimed volume {name}");
                return Err(conflict!("{message}; detach it first"));
            }
            let host = self.require_host(id)?;
            if host.volume(volume).is_some() && !host.status.deleted.contains(&volume) {
                self.update_host(id, |status| status.deleted.push(volume));
            }
        }
        self.emit_in(Some(project), EventKind::VolumeChanged, ResourceId::Host(id), description);
        Ok(Outcome::Done)
    }
}
