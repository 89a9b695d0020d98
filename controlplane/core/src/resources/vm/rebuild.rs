//! The state of a VM's [rebuild](novacron_protocol::vm::rebuild).

use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::rebuild::{ImageDownload, RebuildPhase};

use super::Vm;

impl Vm {
    /// The result of downloading the VM's next image, once its host has reported one.
    pub fn next_image_download(&self) -> Option<&ImageDownload> {
        let download = self.status.seen.as_ref()?.next_image.as_deref()?;
        (download.image == self.status.next_image.as_ref()?.image).then_some(download)
    }

    /// The last reported phase of the rebuild that the host has been ordered to do.
    pub fn rebuild_phase(&self) -> Option<&RebuildPhase> {
        let order = self.status.rebuild.as_deref()?;
        let seen = self.status.seen.as_ref().and_then(|seen| seen.rebuild.as_deref());
        Some(seen.filter(|it| it.id == order.id).map_or(&order.phase, |it| &it.phase))
    }

    /// Iterates over the images that the VM's host needs.
    pub(crate) fn wanted_images(&self) -> impl Iterator<Item = &ImageBoot> {
        let status = &self.status;
        let previous = status.rebuild.as_ref().map(|rebuild| &rebuild.previous);
        status.boot.iter().chain(&status.media).chain(status.next_image.as_deref()).chain(previous)
    }

    pub(crate) fn boot_from(&mut self, boot: ImageBoot) {
        (self.spec.image, self.status.boot) = (Some(boot.image), Some(boot));
    }
}
