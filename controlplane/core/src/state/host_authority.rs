//! Checks the ids in a host's messages against its [authority](novacron_protocol::wire::authority).
//!
//! The state machine ignores what a host says about VMs that are not its own. Within a site that also
//! happens in good faith, around a takeover, so only the ids of other sites count as an offence.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::backup::catalog::BackupOutcome;
use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ImageId, Name, VmId, VolumeId};

use super::State;
use crate::rejection::Rejection;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::store::default_project;

impl State {
    /// The images that `host` may download.
    pub fn images_for(&self, host: &Host) -> BTreeSet<ImageId> {
        let vms = self.vms_on(host.meta.id).chain(self.standby_vms(host.meta.id));
        let of_vms = vms.flat_map(Vm::wanted_images);
        let of_leftovers = host.status.leftovers.iter().flat_map(DesiredVm::images);
        let packages = self.open_upgrade().into_iter().flat_map(|it| &it.request.packages);
        let images = of_vms.chain(of_leftovers).map(|boot| boot.image);
        images.chain(packages.filter_map(|package| package.image)).collect()
    }

    /// Checks a call of `host` to a member, other than one for a blob.
    ///
    /// # Errors
    /// If the call names an image that the host does not need, or a VM or repository of another site.
    pub fn check_call(&self, host: &Host, request: &CallRequest) -> Result<(), Rejection> {
        match request {
            CallRequest::SitePeers { image } if !self.images_for(host).contains(image) => {
                Err(conflict!("no VM of the host uses image {image}"))
            }
            CallRequest::AutoConvergeAllowed { vm } | CallRequest::Evacuate { vm } => {
                self.check_vms(host, [*vm])
            }
            CallRequest::Relay { to } => {
                let mut vms = self.vms_on(host.meta.id);
                let is_paired = vms.any(|vm| {
                    vm.hosts()
                        .chain(vm.status.replicas.iter().map(|it| it.host))
                        .any(|it| it == *to)
                });
                match is_paired {
                    true => Ok(()),
                    false => Err(conflict!("the host sends no VM to host {to}")),
                }
            }
            CallRequest::RecordBackup(report) => {
                let (id, backup) = (host.meta.id, &report.request);
                // The host may have changed its site since it got the job.
                let has_job =
                    || self.backup_jobs_on(id).any(|it| it.spec.repository == backup.repository);
                if self.is_withheld_from(backup.repository, id) && !has_job() {
                    return Err(conflict!(
                        "repository {} belongs to another site",
                        backup.repository
                    ));
                }
                if let BackupOutcome::Complete { stored, .. } = &report.outcome
                    && !self.has_had_keys(host, stored.scope)
                {
                    return Err(conflict!("scope {} belongs to another site", stored.scope));
                }
                self.check_vms(host, [backup.origin.vm])
            }
            CallRequest::RepositoryObject(request) => {
                let repository = self.repository(request.repository).filter(|it| it.serves(host));
                let is_site_scope =
                    request.scope.site().is_some() && self.has_had_keys(host, request.scope);
                match repository {
                    None => {
                        Err(conflict!("the host may not use repository {}", request.repository))
                    }
                    Some(_) if request.is_write() && !is_site_scope => {
                        Err(conflict!("the host may not write to scope {}", request.scope))
                    }
                    Some(_) => Ok(()),
                }
            }
            CallRequest::RepositoryKey { repository, scope } => {
                let mut restores =
                    self.vms_on(host.meta.id).filter_map(|vm| vm.status.restore.as_ref());
                let is_needed =
                    restores.any(|it| (it.repository, it.stored.scope) == (*repository, *scope));
                match is_needed && !self.is_withheld_from(*repository, host.meta.id) {
                    true => Ok(()),
                    false => {
                        Err(conflict!("no VM of the host is being restored from scope {scope}"))
                    }
                }
            }
            CallRequest::ScheduleRuns(reports) => {
                self.check_vms(host, reports.iter().filter_map(|it| it.run.key.vm))
            }
            _ => Ok(()),
        }
    }

    /// Checks a report of `host`. One with an outdated desired set may name any VM that it once had.
    ///
    /// # Errors
    /// If the report names a VM or volume of another site, or a project that the host may not have.
    pub fn check_report(&self, host: &Host, message: &FromAgent) -> Result<(), Rejection> {
        let latest = host.status.generation;
        match message {
            FromAgent::Report(report) if report.generation == latest => {
                let vms = report.vms.iter().map(|vm| vm.id);
                let overrides = report.overrides.iter().map(|(vm, _)| *vm);
                let takeovers = report.site.takeovers.iter().map(|(vm, _)| *vm);
                self.check_vms(host, vms.chain(overrides).chain(takeovers))
            }
            FromAgent::Replicas(replicas) if host.status.accepted == latest => {
                self.check_vms(host, replicas.iter().map(|replica| replica.vm))
            }
            FromAgent::Inventory(inventory) => {
                self.foreign_volumes(host, inventory).into_values().next().map_or(Ok(()), Err)
            }
            _ => Ok(()),
        }
    }

    /// Returns `inventory` without the volumes that `host` may not list. It is borrowed if there
    /// are none.
    pub(crate) fn own_inventory<'a>(
        &self,
        host: &Host,
        inventory: &'a HostInventory,
    ) -> Cow<'a, HostInventory> {
        let (foreign, mut own) = (self.foreign_volumes(host, inventory), Cow::Borrowed(inventory));
        if !foreign.is_empty() {
            own.to_mut().volumes.retain(|volume| !foreign.contains_key(&volume.id));
        }
        own
    }

    /// Finds the new volumes in `inventory` that would displace those of another site, or that
    /// belong to a project which the host does not admit.
    fn foreign_volumes(
        &self,
        host: &Host,
        inventory: &HostInventory,
    ) -> BTreeMap<VolumeId, Rejection> {
        let recorded = host.status.inventory.iter().flat_map(|it| &it.volumes);
        let recorded = BTreeSet::from_iter(recorded.map(|it| (it.id, &it.pool, &it.project)));
        let is_new = |it: &&Volume| !recorded.contains(&(it.id, &it.pool, &it.project));
        let new = Vec::from_iter(inventory.volumes.iter().filter(is_new));
        if new.is_empty() || !host.is_reconciled() {
            return BTreeMap::new();
        }
        // The disks of a host that is gone may have been built into this one.
        let is_owner = |other: &&Host| {
            other.is_reconciled()
                && other.status.connectivity != Connectivity::Down
                && !other.is_revoked()
                && other.site_name() != host.site_name()
        };
        let ids = BTreeSet::from_iter(new.iter().map(|volume| volume.id));
        let listed = self.hosts().flat_map(|other| other.volumes().map(move |it| (it.id, other)));
        let owners =
            BTreeMap::from_iter(listed.filter(|(id, other)| ids.contains(id) && is_owner(other)));
        let offence = |volume: &Volume| {
            let Volume { id, pool, project, .. } = volume;
            let user = self.volume_user(*id).filter(|vm| !vm.status.has_been_on(host.meta.id));
            let owner = owners.get(id).copied().or_else(|| self.host_of(user?).filter(is_owner));
            // The manager of a shared pool lists the volumes that other hosts have moved there.
            if owner.is_some_and(|owner| !owner.shares_pool(pool.as_ref())) {
                return Some(conflict!("volume {id} belongs to another site"));
            }
            let project = project.clone().unwrap_or_else(default_project);
            self.check_volume_host(host, pool.as_ref(), &project).err()
        };
        new.into_iter().filter_map(|volume| Some((volume.id, offence(volume)?))).collect()
    }

    /// Checks that `host` may have a volume of `project` in `pool`.
    ///
    /// # Errors
    /// If the pool is local, and the host is reserved for other projects.
    pub fn check_volume_host(
        &self,
        host: &Host,
        pool: Option<&Name>,
        project: &Name,
    ) -> Result<(), Rejection> {
        if host.spec.admits(project) || self.is_shared_pool(pool) {
            return Ok(());
        }
        Err(conflict!("{host} takes no volume of project {project}: it is reserved for others"))
    }

    fn check_vms(&self, host: &Host, ids: impl IntoIterator<Item = VmId>) -> Result<(), Rejection> {
        // After a restore, a host knows more than the state.
        if !host.is_reconciled() {
            return Ok(());
        }
        let id = host.meta.id;
        let foreign = ids.into_iter().filter_map(|vm| self.vm(vm)).find(|vm| {
            !vm.status.has_been_on(id)
                && self.host_of(vm).is_some_and(|owner| owner.site_name() != host.site_name())
                && vm.status.replicas.on(id).is_none()
                && !host.has_leftover(vm.meta.id)
                && !host.status.retained_replicas.contains_key(&vm.meta.id)
        });
        foreign.map_or(Ok(()), |vm| Err(conflict!("VM {} belongs to another site", vm.meta.id)))
    }
}
