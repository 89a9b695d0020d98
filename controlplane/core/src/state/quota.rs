//! What a project uses of its quota.
//!
//! Usage is summed on demand, so no counter can drift from the objects. A guest can fill a sparse disk
//! or rewrite it after a snapshot without asking, so each counts with the most that it can occupy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use novacron_protocol::identity::project::{Quota, QuotaUsage, unless_default};
use novacron_protocol::schedule::ScheduleAction;
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::{ByteCount, Name, VmId, VolumeId};

use super::State;
use crate::resources::backup::catalog::{Backup, BackupKey};
use crate::resources::backup::schedule::Schedule;
use crate::resources::host::Host;
use crate::resources::identity::project::Project;
use crate::resources::operation::OperationKind;
use crate::resources::pool::StoragePool;
use crate::resources::trash::TrashEntry;
use crate::resources::vm::{Vm, VmKey};

/// A VM or a volume as it would be after a request.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PlannedChange<'a> {
    pub(crate) vm: Option<&'a Vm>,
    pub(crate) volume: Option<(VolumeId, ByteCount)>,
}

/// What to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accounting {
    /// Only VMs. This avoids scanning all hosts for volumes.
    Vms,
    /// Only VMs and volumes, like release 0.2.0.
    VmsAndVolumes,
    Everything,
}

impl State {
    /// Sums the resources that count towards the quota of `project`.
    pub fn quota_usage(&self, project: &Project) -> QuotaUsage {
        self.usage_after(project, PlannedChange::default(), Accounting::Everything)
    }

    /// Counts the projects whose usage has reached one of their quotas.
    pub fn projects_at_quota(&self) -> usize {
        let one = ByteCount(1);
        let more =
            QuotaUsage { vms: 1, vcpus: 1, memory: one, disk: one, backups: one, objects: 1 };
        let is_full = |project: &&Project| {
            let usage = self.quota_usage(project);
            excess(project.spec.quota, usage + more, || usage).is_some()
        };
        let limited = self.resources.projects.iter().filter(|it| it.spec.quota != Quota::default());
        limited.filter(is_full).count()
    }

    pub(crate) fn usage_after(
        &self,
        project: &Project,
        change: PlannedChange<'_>,
        accounting: Accounting,
    ) -> QuotaUsage {
        let name = &project.meta.name;
        let mut volumes = if accounting == Accounting::Vms {
            BTreeMap::new()
        } else {
            self.volume_sizes(project)
        };
        volumes.extend(change.volume);
        let others = self
            .resources
            .vms
            .with_key(&VmKey::Project(name.clone()))
            .filter(|other| change.vm.is_none_or(|vm| vm.meta.id != other.meta.id));
        let vms = Vec::from_iter(others.chain(change.vm));
        let mut total = self.reserved_quota(name);
        if accounting == Accounting::Everything {
            total = total + self.trash_usage(name, &vms, &volumes) + self.stored_objects(name);
        }
        for vm in vms {
            let (cpus, memory) = vm.size();
            let held = if vm.needs_restart() { vm.status.held_vcpus } else { 0 };
            // A host lists a claimed volume until it has attached it. Count it only once.
            let data = vm.spec.disks.iter().map(|disk| {
                disk.size.max(disk.volume.and_then(|id| volumes.remove(&id)).unwrap_or_default())
            });
            let disk = vm.root_disk() + vm.detaching_size() + data.sum::<ByteCount>();
            total = total
                + QuotaUsage {
                    vms: 1,
                    vcpus: cpus.0.max(held),
                    memory,
                    disk,
                    ..QuotaUsage::default()
                };
            if accounting == Accounting::Everything {
                total = total + snapshot_usage(vm, self.snapshot_count(vm));
                total.disk += self.unused_snapshot_space(vm, u32::MAX);
                total.disk += vm.spec.replicate.map_or(ByteCount::ZERO, |_| disk_size(vm));
            }
        }
        total + volumes.into_values().map(QuotaUsage::object).sum()
    }

    /// Says why the quota of its project does not allow `schedule` to run, if it does not.
    pub(crate) fn schedule_excess(&self, schedule: &Schedule) -> Option<String> {
        let project = self.project(schedule.meta.project.as_str())?;
        let (Quota { disk, backups, objects, .. }, none) = (project.spec.quota, Quota::default());
        let (quota, keep) = match schedule.spec.settings.action {
            ScheduleAction::Snapshot { keep } => (Quota { disk, objects, ..none }, Some(keep)),
            ScheduleAction::Backup { .. } => (Quota { backups, objects, ..none }, None),
            _ => return None,
        };
        let mut usage = (quota != none).then(|| self.quota_usage(project))?;
        let targets =
            self.schedule_activity(schedule.meta.id).into_iter().flat_map(|it| it.targets.keys());
        for (vm, keep) in targets.filter_map(|id| self.vm(*id).zip(keep)) {
            // A run takes its snapshot before it deletes the oldest.
            let count = self.snapshot_count(vm);
            let surplus = snapshot_usage(vm, u32::from(count == keep + 1));
            usage = usage + snapshot_usage(vm, keep.saturating_sub(count));
            let reserved = self.unused_snapshot_space(vm, (keep + 1).saturating_sub(count));
            usage.disk = usage.disk.saturating_sub(surplus.disk + reserved);
            usage.objects = usage.objects.saturating_sub(surplus.objects);
        }
        let Excess { resource, limit, .. } = excess(quota, usage, QuotaUsage::default)?;
        Some(format!("it does not fit in the {resource} quota of {project}, which is {limit}"))
    }

    /// Returns the space that a SAN has kept from deleted snapshots of `vm`, for at most `count` new ones.
    pub(crate) fn unused_snapshot_space(&self, vm: &Vm, count: u32) -> ByteCount {
        match vm.status.snapshots_reserved.saturating_sub(self.snapshot_count(vm)).min(count) {
            0 => ByteCount::ZERO,
            count => ByteCount(self.size_on_san(vm).0.saturating_mul(count.into())),
        }
    }

    /// Returns the virtual size of the disks of `vm` that are in SAN pools.
    pub(crate) fn size_on_san(&self, vm: &Vm) -> ByteCount {
        let is_san = |name| self.pool(name).is_some_and(|it| it.spec.settings.backend.is_san());
        vm.disk_pools().filter(|(pool, _)| pool.is_some_and(is_san)).map(|(_, size)| size).sum()
    }

    /// Includes a snapshot that is being taken.
    fn snapshot_count(&self, vm: &Vm) -> u32 {
        let is_taking = self
            .open_operation_of(vm.meta.id)
            .is_some_and(|it| it.spec.kind == OperationKind::TakeSnapshot);
        vm.status
            .seen
            .as_ref()
            .map_or(0, |seen| seen.snapshots)
            .saturating_add(u32::from(is_taking))
    }

    /// A running backup counts with the size that it will have.
    fn backup_usage(&self, backup: &Backup) -> QuotaUsage {
        let backups = match (&backup.status.metadata, backup.status.job) {
            (Some(metadata), _) => metadata.disks.iter().map(|disk| disk.size).sum(),
            (None, Some(_)) => self.backup_size(backup.spec.origin.vm),
            (None, None) => return QuotaUsage::default(),
        };
        QuotaUsage { backups, objects: 1, ..QuotaUsage::default() }
    }

    /// The virtual size of a VM's disks, or of the volume with that id.
    pub(crate) fn backup_size(&self, id: VmId) -> ByteCount {
        let volume = || self.volume(VolumeId::from_uuid(id.as_uuid())).map(|(_, it)| it.size);
        self.vm(id).map(disk_size).or_else(volume).unwrap_or_default()
    }

    /// An entry that is being restored counts as the VM or volume that it becomes.
    fn trash_usage(
        &self,
        project: &Name,
        vms: &[&Vm],
        volumes: &BTreeMap<VolumeId, ByteCount>,
    ) -> QuotaUsage {
        let vms = BTreeSet::from_iter(vms.iter().map(|vm| vm.meta.id));
        let is_restored = |entry: &TrashEntry| match entry.kind {
            TrashKind::Vm => entry.vm.is_some_and(|vm| vms.contains(&vm)),
            TrashKind::Volume => volumes.contains_key(&VolumeId::from_uuid(entry.id.as_uuid())),
            _ => false,
        };
        let usage = |entry: &TrashEntry| match &entry.backup {
            Some(backup) => self.backup_usage(backup),
            None => QuotaUsage::object(entry.parts.values().map(|part| part.size).sum()),
        };
        let entries = self.trash().entries().filter(|it| it.project == *project && !it.is_purging);
        entries.filter(|entry| !is_restored(entry)).map(usage).sum()
    }

    fn stored_objects(&self, project: &Name) -> QuotaUsage {
        let all = &self.resources;
        let small = all.secrets.owned_by(project).count()
            + all.security_groups.owned_by(project).count()
            + all.schedules.owned_by(project).count()
            + all.instance_groups.owned_by(project).count()
            + all.recovery_plans.owned_by(project).count();
        let images = all.images.owned_by(project).map(|image| QuotaUsage::object(image.spec.size));
        let backups = all
            .backups
            .with_key(&BackupKey::Project(project.clone()))
            .map(|it| self.backup_usage(it));
        QuotaUsage { objects: small as u32, ..QuotaUsage::default() } + images.chain(backups).sum()
    }

    /// Returns the larger of the reported and the reserved size of each volume of `project`.
    pub(crate) fn volume_sizes(&self, project: &Project) -> BTreeMap<VolumeId, ByteCount> {
        let shared = self.pools().flat_map(StoragePool::volumes);
        let volumes = self.hosts().flat_map(Host::volumes).chain(shared);
        let own = volumes.filter(|volume| volume.is_in(&project.meta.name));
        let mut sizes: BTreeMap<VolumeId, ByteCount> = own.map(|it| (it.id, it.size)).collect();
        // The kept disks of a deleted VM count as one volume until they are listed.
        let owner = unless_default(&project.meta.name);
        for (vm, removal) in self.pools().flat_map(|pool| &pool.status.removals) {
            if removal.request.project == owner && removal.kept > ByteCount::ZERO {
                *sizes.entry(VolumeId::from_uuid(vm.as_uuid())).or_default() += removal.kept;
            }
        }
        for (id, reservation) in &project.status.reservations {
            if reservation.expires_at > self.clock {
                let size = sizes.entry(*id).or_default();
                *size = reservation.size.max(*size);
            }
        }
        sizes
    }
}

fn disk_size(vm: &Vm) -> ByteCount {
    vm.root_disk() + vm.spec.disks.iter().map(|disk| disk.size).sum::<ByteCount>()
}

/// A snapshot can come to hold all of the VM's disks and memory.
pub(crate) fn snapshot_usage(vm: &Vm, count: u32) -> QuotaUsage {
    let each = disk_size(vm) + vm.size().1;
    QuotaUsage {
        disk: ByteCount(each.0.saturating_mul(count.into())),
        objects: count,
        ..QuotaUsage::default()
    }
}

/// A resource whose usage would grow beyond its quota.
#[derive(Debug, derive_more::Display)]
#[display("its {resource} quota is {limit}, and usage would rise from {before} to {after}")]
pub(crate) struct Excess {
    pub(crate) resource: &'static str,
    limit: String,
    before: String,
    after: String,
}

/// Finds a resource that exceeds `quota` in the usage `after`, and has grown. A project that is
/// already above its quota can therefore still edit and shrink its VMs.
pub(crate) fn excess(
    quota: Quota,
    after: QuotaUsage,
    before: impl Fn() -> QuotaUsage,
) -> Option<Excess> {
    fn check<T: Copy + Ord + Display>(
        resource: &'static str,
        limit: Option<T>,
        after: T,
        before: impl FnOnce() -> T,
    ) -> Option<Excess> {
        let limit = limit.filter(|limit| after > *limit)?;
        let before = Some(before()).filter(|before| after > *before)?;
        let [limit, before, after] = [limit, before, after].map(|it| it.to_string());
        Some(Excess { resource, limit, before, after })
    }
    check("VM", quota.vms, after.vms, || before().vms)
        .or_else(|| check("vCPU", quota.vcpus, after.vcpus, || before().vcpus))
        .or_else(|| check("memory", quota.memory, after.memory, || before().memory))
        .or_else(|| check("disk", quota.disk, after.disk, || before().disk))
        .or_else(|| check("backup", quota.backups, after.backups, || before().backups))
        .or_else(|| check("object", quota.objects, after.objects, || before().objects))
}
