//! Queries on projects, and quota accounting.
//!
//! Usage is summed on demand, so no counter can drift from the objects.

use std::collections::BTreeMap;
use std::fmt::Display;

use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::{Quota, QuotaUsage, unless_default};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, Name, VolumeId};

use super::State;
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::ResourceId;
use crate::resources::event::{Event, EventKind};
use crate::resources::host::Host;
use crate::resources::identity::access::{Permissions, Principal};
use crate::resources::identity::project::{DEFAULT_PROJECT_ID, Project};
use crate::resources::pool::StoragePool;
use crate::resources::vm::{Vm, VmKey};
use crate::store::DEFAULT_PROJECT;

impl State {
    /// Finds a project by name.
    pub fn project(&self, name: &str) -> Option<&Project> {
        match name {
            DEFAULT_PROJECT => self.resources.projects.get(DEFAULT_PROJECT_ID),
            _ => self.resources.projects.by_name(DEFAULT_PROJECT, &name.parse().ok()?),
        }
    }

    pub(crate) fn require_project(&self, name: &Name) -> Result<&Project, Rejection> {
        self.project(name.as_str()).ok_or_else(|| Rejection::not_found(format!("project {name}")))
    }

    /// Returns the project of a resource. `None` if it is missing or the cluster owns it.
    pub fn project_of(&self, id: ResourceId) -> Option<&Name> {
        self.resources.project_of(id)
    }

    /// Finds a detached volume of `project`, and its host.
    pub fn volume_in(&self, project: &Name, id: VolumeId) -> Option<(&Host, &Volume)> {
        self.volume(id).filter(|(_, volume)| volume.is_in(project))
    }

    /// Sums the resources that count towards the quota of `project`.
    pub fn quota_usage(&self, project: &Project) -> QuotaUsage {
        let used = sum(self.vms_in(project), self.volume_sizes(project));
        self.with_reservations(&project.meta.name, used)
    }

    /// Counts the projects whose usage has reached one of their quotas.
    pub fn projects_at_quota(&self) -> usize {
        let is_full = |project: &&Project| {
            let (quota, usage) = (project.spec.quota, self.quota_usage(project));
            quota.vms.is_some_and(|limit| usage.vms >= limit)
                || quota.vcpus.is_some_and(|limit| usage.vcpus >= limit)
                || quota.memory.is_some_and(|limit| usage.memory >= limit)
                || quota.disk.is_some_and(|limit| usage.disk >= limit)
        };
        let limited = self.resources.projects.iter().filter(|it| it.spec.quota != Quota::default());
        limited.filter(is_full).count()
    }

    /// Whether `who` may see `event`. That needs the right to read both events and the kind of
    /// object that the event describes.
    pub fn shows_event(&self, who: &Principal, event: &Event) -> bool {
        // The events of a deleted project belong to the cluster, even if its name is reused.
        let project = event.project.as_ref().filter(|name| {
            self.project(name.as_str()).is_some_and(|it| it.status.created <= event.index)
        });
        let kind = match event.kind {
            EventKind::VolumeChanged => AccessKind::Volumes,
            // An alert for a deleted VM or a group of VMs can name any project's VMs.
            EventKind::AlertFired | EventKind::AlertResolved if project.is_none() => {
                AccessKind::Alerts
            }
            _ => event.object.map_or(AccessKind::Events, |id| id.kind().access()),
        };
        let may_name_any_vm = project.is_none()
            && matches!(
                event.kind,
                EventKind::AccessRefused | EventKind::HostDrainStopped | EventKind::OperationEnded
            );
        let suffices = |permissions: Permissions, kind: AccessKind| {
            let reads = |kind| permissions.contains(Verb::Read, kind);
            reads(AccessKind::Events) && reads(kind) && (!may_name_any_vm || reads(AccessKind::Vms))
        };
        let suffices_in_site = |object: ResourceId| {
            let held = self.site_permissions(who, object);
            match kind {
                // No role in a site has `read alerts`. The alert can name any VM of the site.
                AccessKind::Alerts => {
                    suffices(held, AccessKind::Hosts) && suffices(held, AccessKind::Vms)
                }
                _ => suffices(held, kind),
            }
        };
        suffices(self.permissions(who, project), kind) || event.object.is_some_and(suffices_in_site)
    }

    /// Checks that the quota allows storing the new or edited `vm`. `detaching` is the size of the
    /// disks that the edit turns into volumes.
    pub(crate) fn check_vm_quota(&self, vm: &Vm, detaching: ByteCount) -> Result<(), Rejection> {
        let project = self.require_project(&vm.meta.project)?;
        let quota = project.spec.quota;
        if quota == Quota::default() {
            return Ok(());
        }
        // Finding the volumes scans all hosts.
        let volumes = quota.disk.map(|_| self.volume_sizes(project)).unwrap_or_default();
        let others = self.vms_in(project).filter(|other| other.meta.id != vm.meta.id);
        let mut after = sum(others.chain([vm]), volumes);
        after.disk += detaching;
        self.check_quota(project, after, vm)
    }

    /// Checks that the quota allows volume `id` to have `size`.
    pub(crate) fn check_volume_quota(
        &self,
        project: &Project,
        id: VolumeId,
        size: ByteCount,
    ) -> Result<(), Rejection> {
        let mut volumes = self.volume_sizes(project);
        volumes.insert(id, size);
        self.check_quota(project, sum(self.vms_in(project), volumes), &"the volume")
    }

    /// Rejects the usage `after` if it raises a resource to above its quota. A project that is
    /// already above its quota can therefore still edit and shrink its VMs.
    fn check_quota(
        &self,
        project: &Project,
        after: QuotaUsage,
        subject: &dyn Display,
    ) -> Result<(), Rejection> {
        let after = self.with_reservations(&project.meta.name, after);
        let (quota, before) = (project.spec.quota, || self.quota_usage(project));
        let first = excess("VM", quota.vms, after.vms, || before().vms)
            .or_else(|| excess("vCPU", quota.vcpus, after.vcpus, || before().vcpus))
            .or_else(|| excess("memory", quota.memory, after.memory, || before().memory))
            .or_else(|| excess("disk", quota.disk, after.disk, || before().disk));
        let Some(cause) = first else { return Ok(()) };
        let message = format!("{subject} does not fit in {project}: {cause}");
        Err(Rejection::new(RejectionCode::QuotaExceeded, message))
    }

    fn vms_in<'a>(&'a self, project: &Project) -> impl Iterator<Item = &'a Vm> + use<'a> {
        self.resources.vms.with_key(&VmKey::Project(project.meta.name.clone()))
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

fn sum<'a>(
    vms: impl Iterator<Item = &'a Vm>,
    mut volumes: BTreeMap<VolumeId, ByteCount>,
) -> QuotaUsage {
    let mut total = QuotaUsage::default();
    for vm in vms {
        let (cpus, memory) = vm.size();
        total.vms += 1;
        let held = if vm.needs_restart() { vm.status.held_vcpus } else { 0 };
        total.vcpus = total.vcpus.saturating_add(cpus.0.max(held));
        total.memory += memory;
        total.disk += vm.root_disk() + vm.detaching_size();
        for disk in &vm.spec.disks {
            // A host lists a claimed volume until it has attached it. Count it only once.
            let claimed = disk.volume.and_then(|id| volumes.remove(&id));
            total.disk += disk.size.max(claimed.unwrap_or_default());
        }
    }
    total.disk += volumes.into_values().sum::<ByteCount>();
    total
}

/// Describes how the usage `after` exceeds `limit`, if it does and has grown.
fn excess<T: Copy + Ord + Display>(
    resource: &str,
    limit: Option<T>,
    after: T,
    before: impl FnOnce() -> T,
) -> Option<String> {
    let limit = limit.filter(|limit| after > *limit)?;
    let before = before();
    (after > before).then(|| {
        format!("its {resource} quota is {limit}, and usage would rise from {before} to {after}")
    })
}
