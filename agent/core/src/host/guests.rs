//! The health checks and rebuilds of a host's VMs.

use std::time::Duration;

use novacron_protocol::vm::rebuild::ImageDownload;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};

use super::HostReconciler;
use crate::vm::{HealthProbe, shorten_reason};

impl HostReconciler {
    /// Returns the health checks that are due. Call it about once a second, and pass the result of each
    /// to [`Self::handle_probe`].
    pub fn poll_probes(&mut self, now: Duration) -> Vec<HealthProbe> {
        self.vms.values_mut().filter_map(|entry| entry.reconciler.poll_probe(now)).collect()
    }

    /// Records whether a guest has passed `probe`, or else why not.
    pub fn handle_probe(&mut self, now: Duration, probe: &HealthProbe, result: Result<(), String>) {
        self.handle_now(now);
        let entry = self.vms.get_mut(&probe.vm);
        if entry.is_some_and(|entry| entry.reconciler.handle_probe(now, probe, result)) {
            self.changed();
        }
    }

    /// Sets the images whose download ahead of their use has ended.
    pub fn handle_downloads(&mut self, mut downloads: Vec<ImageDownload>) {
        for download in &mut downloads {
            download.error = download.error.take().map(shorten_reason);
        }
        if downloads != self.downloads {
            self.downloads = downloads;
            self.changed();
        }
    }

    pub(super) fn next_image_download(&self, vm: &DesiredVm) -> Option<Box<ImageDownload>> {
        let image = vm.next_image.as_ref()?.image;
        self.downloads.iter().find(|it| it.image == image).cloned().map(Box::new)
    }

    /// Puts the VMs of `set` into the journaled phases of their rebuilds.
    pub(super) fn apply_rebuilds(&self, set: &mut DesiredSet) {
        for vm in &mut set.vms {
            let ordered = vm.rebuild.as_ref().map(|rebuild| rebuild.id);
            if let Some(progress) = self.rebuilds.get(&vm.id).filter(|it| Some(it.id) == ordered) {
                vm.enter_rebuild_phase(progress.phase.clone());
            }
        }
    }
}
