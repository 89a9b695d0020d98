//! Image commands. The state has the metadata; the members' blob stores have the content.

use novacron_protocol::limits::IMAGES_MAX;
use novacron_protocol::{ImageId, MemberId};

use super::{ApplyContext, check_limit};
use crate::command::NewImage;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::image::Image;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::state::State;

impl State {
    pub(super) fn create_image(
        &mut self,
        context: &mut ApplyContext,
        new: &NewImage,
    ) -> ApplyResult {
        let id = new.boot.image;
        match self.index.images_by_name.get(&new.name) {
            Some(known) if *known == id => return self.import_again(context, new),
            Some(_) => {
                let message = format!("there is another image {} already", new.name);
                return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
            }
            None => {}
        }
        if let Some(known) = self.images.get(&id) {
            let message = format!("the same content is imported as image {}", known.name);
            return Err(Rejection::conflict(message));
        }
        check_limit(self.images.len(), IMAGES_MAX, "images")?;
        self.begin_operation(
            context,
            new.operation,
            OperationKind::ImportImage,
            OperationSubject::Image(id),
        )?;
        let image = Image {
            id,
            name: new.name.clone(),
            boot: new.boot.clone(),
            size: new.size,
            holders: vec![new.holder],
            created_at: self.clock,
            changed: self.applied,
        };
        self.images.insert(id, image);
        self.index.images_by_name.insert(new.name.clone(), id);
        let message = format!("image {} imported, {}", new.name, new.size);
        self.emit(context, EventKind::ImageCreated, EventObject::Image(id), message);
        self.finish_import_if_safe(context, id);
        Ok(Outcome::Image { image: id, operation: new.operation })
    }

    /// Adds the importing member as a holder of an existing image. This repairs an image whose only
    /// holder was lost before replication.
    fn import_again(&mut self, context: &mut ApplyContext, new: &NewImage) -> ApplyResult {
        let (image, operation) = (new.boot.image, new.operation);
        self.begin_operation(
            context,
            operation,
            OperationKind::ImportImage,
            OperationSubject::Image(image),
        )?;
        self.add_image_holder(context, image, new.holder)?;
        Ok(Outcome::Image { image, operation })
    }

    pub(super) fn add_image_holder(
        &mut self,
        context: &mut ApplyContext,
        id: ImageId,
        member: MemberId,
    ) -> ApplyResult {
        let applied = self.applied;
        let image =
            self.images.get_mut(&id).ok_or_else(|| Rejection::not_found(format!("image {id}")))?;
        if let Err(at) = image.holders.binary_search(&member) {
            image.holders.insert(at, member);
            image.changed = applied;
        }
        self.finish_import_if_safe(context, id);
        Ok(Outcome::Done)
    }

    pub(super) fn delete_image(&mut self, context: &mut ApplyContext, id: ImageId) -> ApplyResult {
        let image =
            self.images.get(&id).ok_or_else(|| Rejection::not_found(format!("image {id}")))?;
        if let Some(vm) = self.image_user(id) {
            let message = format!("VM {} uses image {}", vm.name, image.name);
            return Err(Rejection::conflict(message));
        }
        let name = image.name.clone();
        self.images.remove(&id);
        self.index.images_by_name.remove(&name);
        let cancelled = OperationStatus::Cancelled { reason: "the image was deleted".to_owned() };
        self.end_operations_of(context, OperationSubject::Image(id), &cancelled);
        let message = format!("image {name} deleted");
        self.emit(context, EventKind::ImageDeleted, EventObject::Image(id), message);
        Ok(Outcome::Done)
    }

    /// Ends the import once a majority of the voters hold the image.
    pub(super) fn finish_import_if_safe(&mut self, context: &mut ApplyContext, id: ImageId) {
        if self.images.get(&id).is_some_and(|image| self.is_image_safe(image)) {
            self.end_operations_of(context, OperationSubject::Image(id), &OperationStatus::Done);
        }
    }
}
