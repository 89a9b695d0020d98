//! Refuses requests that exceed a project's quota.

use std::fmt::Display;

use novacron_protocol::identity::project::{Quota, QuotaUsage};
use novacron_protocol::limits::VOLUMES_PER_HOST_AND_PROJECT_MAX;
use novacron_protocol::{ByteCount, Name};

use crate::apply::transaction::Transaction;
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::host::Host;
use crate::resources::identity::project::Project;
use crate::resources::vm::Vm;
use crate::state::quota::{Accounting, PlannedChange, excess};

impl Transaction<'_> {
    /// Checks that the quota allows storing the new or edited `vm`. `detaching` is the size of the
    /// disks that the edit turns into volumes.
    pub(crate) fn check_vm_quota(&self, vm: &Vm, detaching: ByteCount) -> Result<(), Rejection> {
        let change = PlannedChange { vm: Some(vm), volume: None };
        let added = QuotaUsage { disk: detaching, ..QuotaUsage::default() };
        self.check_quota(self.require_project(&vm.meta.project)?, change, added, vm)
    }

    /// Checks that the quota of `project` has room for something that is neither a VM nor a volume.
    pub(crate) fn check_room_for(
        &self,
        project: &Name,
        added: QuotaUsage,
        subject: &dyn Display,
    ) -> Result<(), Rejection> {
        let project = self.project(project.as_str()).filter(|_| !self.is_from_0_2);
        project.map_or(Ok(()), |it| self.check_quota(it, PlannedChange::default(), added, subject))
    }

    pub(crate) fn check_quota(
        &self,
        project: &Project,
        change: PlannedChange<'_>,
        added: QuotaUsage,
        subject: &dyn Display,
    ) -> Result<(), Rejection> {
        let quota = project.spec.quota;
        let accounting = match quota {
            _ if quota == Quota::default() => return Ok(()),
            Quota { disk: None, backups: None, objects: None, .. } => Accounting::Vms,
            _ if self.is_from_0_2 || self.is_recovering => Accounting::VmsAndVolumes,
            _ => Accounting::Everything,
        };
        let after = self.usage_after(project, change, accounting) + added;
        let before = || self.usage_after(project, PlannedChange::default(), accounting);
        let Some(excess) = excess(quota, after, before) else { return Ok(()) };
        let counts_trash = matches!(excess.resource, "disk" | "backup" | "object")
            && self.trash().entries().any(|it| it.project == project.meta.name && !it.is_purging);
        let hint =
            if counts_trash { "; its trash counts too, see `novacron trash list`" } else { "" };
        let message = format!("{subject} does not fit in {project}: {excess}{hint}");
        Err(Rejection::new(RejectionCode::QuotaExceeded, message))
    }

    /// Checks that `added` more volumes of a project with a quota leave `host` room for those of others.
    pub(crate) fn check_volume_share(
        &self,
        project: &Project,
        host: &Host,
        added: usize,
    ) -> Result<(), Rejection> {
        let listed = host
            .status
            .inventory
            .iter()
            .flat_map(|it| &it.volumes)
            .filter(|it| it.is_in(&project.meta.name));
        let pending = project
            .status
            .reservations
            .iter()
            .filter(|(id, it)| it.expires_at > self.clock && self.volume(**id).is_none());
        if self.is_from_0_2
            || listed.count() + pending.count() + added <= VOLUMES_PER_HOST_AND_PROJECT_MAX
        {
            return Ok(());
        }
        let message = format!(
            "{project} can have at most {VOLUMES_PER_HOST_AND_PROJECT_MAX} detached volumes on {host}; attach or delete some"
        );
        Err(Rejection::new(RejectionCode::QuotaExceeded, message))
    }
}
