//! Applies image commands. Raft replicates only image metadata; each control-plane member keeps the
//! image data in its blob store.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::{ImageId, Labels, MemberId, VmId};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::NewImage;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::image::{Image, ImageSpec};
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::store::Manifest;

/// Label that protects an image from deletion because the root disk of a retained replica is an
/// overlay on it. Users purge such disks themselves, so they also remove the label.
const RETAINED_REPLICA: &str = "retained-replica";

impl Lifecycle for ImageSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("cannot create an image directly; use `novacron image import`"))
    }

    fn update(tx: &mut Transaction<'_>, old: &Image, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, image: &Image) -> ApplyResult {
        let id = image.meta.id;
        let packages = tx.open_upgrade().into_iter().flat_map(|it| &it.request.packages);
        if packages.filter_map(|package| package.image).any(|image| image == id) {
            return Err(conflict!("the upgrade in progress uses {image}"));
        }
        if image.meta.labels.value(RETAINED_REPLICA).is_some() {
            return Err(conflict!(
                "the root disk of a retained replica is unreadable without {image}; to delete the \
                 image anyway, remove its label `{RETAINED_REPLICA}` with `novacron apply`"
            ));
        }
        let cancelled = OperationStatus::Cancelled { reason: "the image was deleted".to_owned() };
        tx.end_operation_on(OperationSubject::Image(id), cancelled);
        Ok(tx.delete(image))
    }
}

impl Transaction<'_> {
    /// Registers a VM image whose data was uploaded to the control-plane member `new.holder`.
    ///
    /// The same image may be imported again under the same name. That member is then added to the
    /// list of members that store the data. Users can restore lost image data in this way.
    pub(crate) fn import_image(&mut self, new: &NewImage) -> ApplyResult {
        let (id, operation) = (new.boot.image, new.operation);
        let spec = ImageSpec { boot: new.boot.clone(), size: new.size };
        let project = self.target_project();
        self.require_project(&project)?;
        let is_name_free = self.resources.images.by_name(project.as_str(), &new.name).is_none();
        let manifest = Manifest {
            project,
            labels: new.labels.clone(),
            ..Manifest::new(id, new.name.clone(), spec)
        };
        match self.image(id).filter(|image| image.meta.project == manifest.project) {
            Some(image) if image.meta.name == new.name => {}
            Some(image) if is_name_free => {
                return Err(conflict!("the same content is already imported as {image}"));
            }
            _ => {
                self.resources.images.check_new(&manifest)?;
                self.check_room_for(
                    &manifest.project,
                    QuotaUsage::object(new.size),
                    &format_args!("image {}", new.name),
                )?;
            }
        }
        self.begin_operation(operation, OperationKind::ImportImage, OperationSubject::Image(id))?;
        if self.image(id).is_none() {
            self.create(&manifest, format!("image {} imported, {}", new.name, new.size))?;
        }
        self.add_image_holder(id, new.holder)?;
        Ok(Outcome::Image { image: id, operation })
    }

    /// Adds [`RETAINED_REPLICA`] to the image under the root disk of `vm`, unless the image has no
    /// room for another label.
    pub(crate) fn protect_replica_image(&mut self, vm: VmId) {
        let boot = self.vm(vm).and_then(|vm| vm.status.boot.as_ref());
        let image =
            boot.filter(|boot| boot.disk().is_some()).and_then(|boot| self.image(boot.image));
        let Some(mut image) = image.cloned() else { return };
        let pairs = image.meta.labels.iter().chain([(RETAINED_REPLICA, "true")]);
        let pairs = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        if let Ok(labels) = Labels::parse(pairs) {
            image.meta.labels = labels;
            self.put(image);
        }
    }

    pub(crate) fn add_image_holder(&mut self, id: ImageId, member: MemberId) -> ApplyResult {
        if let Err(at) = self.resources.images.require(id)?.status.holders.binary_search(&member) {
            self.modify::<ImageSpec, _>(id, |_, status| status.holders.insert(at, member));
        }
        self.finish_import_if_safe(id);
        Ok(Outcome::Done)
    }

    /// Marks an image import as complete if a majority of the Raft voters store the image's data.
    pub(crate) fn finish_import_if_safe(&mut self, id: ImageId) {
        if self.image(id).is_some_and(|image| self.is_image_safe(image)) {
            self.end_operation_on(OperationSubject::Image(id), OperationStatus::Done);
        }
    }
}
