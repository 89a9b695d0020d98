//! Rules for creating and deleting projects, and for reserving their disk quota.

use novacron_protocol::HostId;
use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::limits::VOLUME_RESERVATIONS_MAX;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{ByteCount, Digest, Name, ObjectId, VolumeId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Rejection};
use crate::resources::ResourceKind;
use crate::resources::host::Host;
use crate::resources::identity::project::{
    DEFAULT_PROJECT_ID, Project, ProjectSpec, RESERVATION_TIMEOUT, VolumeReservation,
};
use crate::state::quota::PlannedChange;
use crate::store::{DEFAULT_PROJECT, Manifest, default_project};

/// The project that receives disks whose owner is unknown after a restore.
const UNCLAIMED_PROJECT: &str = "unclaimed";

impl Lifecycle for ProjectSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let outcome = tx.create(new, format!("project {} created", new.name))?;
        let index = tx.applied();
        tx.modify::<Self, _>(new.id, |_, status| status.created = index);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &Project, new: &Manifest<Self>) -> ApplyResult {
        if old.spec.encrypt != new.spec.encrypt {
            tx.change_project_encryption(&new.name, new.spec.encrypt)?;
        }
        Ok(tx.replace(old, new, format!("{old} updated")))
    }

    fn delete(tx: &mut Transaction<'_>, project: &Project) -> ApplyResult {
        if project.meta.id == DEFAULT_PROJECT_ID {
            return Err(conflict!("cannot delete the default project"));
        }
        tx.check_project_empty(project)?;
        tx.empty_trash_of(&project.meta.name)?;
        // A later project with the same name must inherit neither access rights nor history.
        let name = &project.meta.name;
        tx.remove_bindings_in(name);
        tx.usage_ledger.remove_project(project.meta.id);
        tx.resources.api_tokens.remove_where(|it| it.spec.scope.project.as_ref() == Some(name));
        tx.resources.operations.remove_where(|operation| operation.meta.project == *name);
        Ok(tx.delete(project))
    }
}

impl Transaction<'_> {
    pub(crate) fn create_default_project(&mut self) {
        let manifest = Manifest::new(DEFAULT_PROJECT_ID, default_project(), ProjectSpec::default());
        self.put(self.new_object(manifest));
    }

    /// Creates the missing project of a volume or trash entry in a host's inventory. Only a restore
    /// can have lost it; otherwise any host could fill the cluster with projects.
    pub(crate) fn recreate_listed_project(&mut self, name: &Name) {
        if self.last_restore.is_some() || self.is_from_0_2 {
            self.recreate_project(name);
        }
    }

    /// Creates the project of a VM or volume that a host reports, if it is missing, as after a
    /// restore from an older backup. The project gets no bindings and no quota.
    pub(crate) fn recreate_project(&mut self, name: &Name) {
        if self.project(name.as_str()).is_some() {
            return;
        }
        let digest = Digest::of(format!("project {name} {}", self.applied).as_bytes());
        let bytes = *digest.0.first_chunk().expect("a digest is longer than a UUID");
        let id = ObjectId::from_uuid(uuid::Builder::from_custom_bytes(bytes).into_uuid());
        let description = "Created for VMs or volumes that a host reported".to_owned();
        let spec = ProjectSpec { description, ..ProjectSpec::default() };
        // This fails only at the project limit. The objects then keep the project's name, and
        // become accessible when an administrator creates it.
        let _ = ProjectSpec::create(self, &Manifest::new(id, name.clone(), spec));
    }

    /// Returns the project for the disks of an unknown VM. That is the default project (`None`)
    /// only if there is no other, because its users could otherwise read another project's data.
    pub(crate) fn project_for_unknown_owner(&self) -> Option<Name> {
        let is_shared = self.resources.projects.len() > 1;
        is_shared.then(|| UNCLAIMED_PROJECT.parse().expect("the constant is a valid name"))
    }

    /// Charges `size` for volume `id` to a project's disk quota until a host reports the volume.
    pub(crate) fn reserve_volume(
        &mut self,
        project: &Name,
        host: HostId,
        id: VolumeId,
        size: ByteCount,
    ) -> Result<(), Rejection> {
        let project = self.require_project(project)?;
        let is_reported = |(_, volume): (&Host, &Volume)| volume.size >= size;
        if !project.spec.quota.limits_volumes() || self.volume(id).is_some_and(is_reported) {
            return Ok(());
        }
        // Once the volume is attached, only its size in the VM's spec counts towards the quota.
        if let Some(vm) = self.volume_user(id) {
            return Err(conflict!("cannot grow the volume: {vm} has claimed it; grow that disk"));
        }
        let change = PlannedChange { vm: None, volume: Some((id, size)) };
        self.check_quota(project, change, QuotaUsage::default(), &"the volume")?;
        if self.volume(id).is_none() && !project.status.reservations.contains_key(&id) {
            self.check_volume_share(project, self.require_host(host)?, 1)?;
        }
        let mut reservations = project.status.reservations.clone();
        reservations.retain(|_, reservation| reservation.expires_at > self.clock);
        let size = reservations.get(&id).map_or(size, |earlier| earlier.size.max(size));
        let expires_at = self.clock + RESERVATION_TIMEOUT;
        reservations.insert(id, VolumeReservation { size, expires_at });
        if reservations.len() > VOLUME_RESERVATIONS_MAX {
            return Err(conflict!("{project} has too many unfinished volume changes; retry later"));
        }
        let project = project.meta.id;
        self.modify::<ProjectSpec, _>(project, |_, status| status.reservations = reservations);
        Ok(())
    }

    /// Ends the reservations that a host's `volumes` fulfil, and recreates their missing projects.
    pub(crate) fn observe_volumes(&mut self, volumes: &[Volume]) {
        for volume in volumes {
            if let Some(name) = &volume.project {
                self.recreate_listed_project(name);
            }
            let name = volume.project.as_ref().map_or(DEFAULT_PROJECT, Name::as_str);
            let Some(project) = self.project(name) else { continue };
            let (id, reservation) = (project.meta.id, project.status.reservations.get(&volume.id));
            if reservation.is_some_and(|reservation| reservation.size <= volume.size) {
                self.modify::<ProjectSpec, _>(id, |_, it| it.reservations.remove(&volume.id));
            }
        }
    }

    fn check_project_empty(&self, project: &Project) -> Result<(), Rejection> {
        let name = &project.meta.name;
        let mut kinds = self.resources.kinds_in(name);
        kinds.retain(|kind| !matches!(kind, ResourceKind::Binding | ResourceKind::Operation));
        let mut content: Vec<String> = kinds.iter().map(|kind| format!("{kind}s")).collect();
        if !self.volume_sizes(project).is_empty() {
            content.push("volumes".to_owned());
        }
        if !content.is_empty() {
            let content = content.join(", ");
            return Err(conflict!("cannot delete {project}: it has {content}; delete them first"));
        }
        let has_disks = |host: &&Host| {
            let copies = host.status.leftovers.iter().map(|vm| &vm.project);
            copies.chain(host.status.retained_replicas.values()).flatten().any(|it| it == name)
        };
        match self.hosts().find(has_disks) {
            Some(host) => Err(conflict!(
                "cannot delete {project}: {host} has yet to release the disks of its former VMs"
            )),
            None => Ok(()),
        }
    }
}
