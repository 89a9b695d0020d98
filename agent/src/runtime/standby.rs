//! Downloads images in advance: those of the VMs that this host may take over, and those of rebuilds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::rebuild::ImageDownload;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVersion, DesiredVm};
use novacron_protocol::wire::site::FailoverDisks;
use tokio::sync::watch;

use crate::control::uplink::MemberBlobs;
use crate::disk::StorageError;
use crate::replication::ReplicaTimes;
use crate::storage::images::ImageStore;
use crate::watched;

/// Delay before a failed download is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Tracks which standby VMs this host could start.
#[derive(Debug)]
pub(super) struct StandbyStock {
    wanted_tx: watch::Sender<Vec<ImageBoot>>,
    /// The wanted images that are complete, or cannot be stored. `None` if guests need no images.
    ended_rx: Option<watch::Receiver<Vec<ImageDownload>>>,
    replicas_rx: watch::Receiver<ReplicaTimes>,
    /// The version of the desired set and the state of the uplink at the last call to `sync`.
    synced: Option<(DesiredVersion, bool)>,
}

impl StandbyStock {
    pub(super) fn start(
        images: Option<(Arc<ImageStore>, MemberBlobs)>,
        replicas_rx: watch::Receiver<ReplicaTimes>,
    ) -> Self {
        let wanted_tx = watch::Sender::default();
        let ended_rx = images.map(|(images, blobs)| {
            let (ended_tx, ended_rx) = watch::channel(Vec::new());
            tokio::spawn(download(images, blobs, wanted_tx.subscribe(), ended_tx));
            ended_rx
        });
        Self { wanted_tx, ended_rx, replicas_rx, synced: None }
    }

    /// Returns the standby VMs of `set` that could start here, if they may have changed.
    pub(super) fn sync(&mut self, set: &DesiredSet, has_uplink: bool) -> Option<BTreeSet<VmId>> {
        let is_new =
            self.synced.replace((set.version(), has_uplink)) != Some((set.version(), has_uplink));
        if is_new {
            let mut wanted: Vec<ImageBoot> = Vec::new();
            let next = set.vms.iter().chain(&set.standby).filter_map(|vm| vm.next_image.as_deref());
            for boot in set.standby.iter().flat_map(DesiredVm::images).chain(next) {
                wanted.extend((!wanted.contains(boot)).then(|| boot.clone()));
            }
            watched::publish(&self.wanted_tx, wanted);
        }
        let has_downloaded =
            self.ended_rx.as_ref().is_some_and(|it| it.has_changed().unwrap_or(false));
        if !is_new && !has_downloaded && !self.replicas_rx.has_changed().unwrap_or(false) {
            return None;
        }
        let present = self.ended_rx.as_mut().map(watch::Receiver::borrow_and_update);
        let replicas = self.replicas_rx.borrow_and_update();
        let has_disks = |vm: &DesiredVm| match vm.failover.as_ref().map(|plan| &plan.disks) {
            Some(FailoverDisks::Replica) => {
                let stored = replicas.get(&vm.id).and_then(Option::as_ref);
                present.is_none()
                    || stored.is_some_and(|stored| {
                        stored
                            .disks
                            .as_ref()
                            .is_none_or(|it| it.suits_standby(&vm.replicated_disks()))
                    })
            }
            Some(FailoverDisks::Backup(restore)) => set.repositories.iter().any(|it| {
                it.id == restore.repository && (has_uplink || it.is_local(restore.stored.scope))
            }),
            Some(FailoverDisks::Shared | FailoverDisks::Fresh) | None => true,
        };
        let has_images = |vm: &DesiredVm| {
            present.as_ref().is_none_or(|it| vm.images().all(|boot| it.contains(&complete(boot))))
        };
        Some(
            set.standby
                .iter()
                .filter(|vm| has_disks(vm) && has_images(vm))
                .map(|vm| vm.id)
                .collect(),
        )
    }

    /// Lists the next images of the VMs in `set` whose download has ended.
    pub(super) fn next_images(&self, set: &DesiredSet) -> Vec<ImageDownload> {
        let ended = |boot: &ImageBoot| match &self.ended_rx {
            Some(present) => present.borrow().iter().find(|it| it.image == boot.image).cloned(),
            None => Some(complete(boot)),
        };
        set.vms.iter().filter_map(|vm| ended(vm.next_image.as_ref()?)).collect()
    }

    /// Completes when a download has ended.
    pub(super) async fn changed(&self) {
        let Some(mut ended_rx) = self.ended_rx.clone() else {
            return std::future::pending().await;
        };
        if ended_rx.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

fn complete(boot: &ImageBoot) -> ImageDownload {
    ImageDownload { image: boot.image, error: None }
}

async fn download(
    images: Arc<ImageStore>,
    blobs: MemberBlobs,
    mut wanted_rx: watch::Receiver<Vec<ImageBoot>>,
    ended_tx: watch::Sender<Vec<ImageDownload>>,
) {
    loop {
        let wanted = wanted_rx.borrow_and_update().clone();
        // A slow download must not hide the images that are there.
        let (present, missing): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|it| images.is_complete(it));
        // An error stays during the next attempt, because every change costs a Raft entry.
        let mut ended = ended_tx.borrow().clone();
        ended.retain(|it| it.error.is_some() && missing.iter().any(|boot| boot.image == it.image));
        ended.extend(present.iter().map(complete));
        watched::publish(&ended_tx, ended.clone());
        let fetch = async {
            let mut has_failed = false;
            for boot in &missing {
                let fetched = Box::pin(images.ensure(boot, &blobs)).await;
                has_failed |= fetched.is_err();
                let error = match fetched {
                    Ok(()) => None,
                    Err(StorageError::Refused(error)) => Some(error),
                    Err(error) => {
                        tracing::debug!(image = %boot.image, %error, "cannot download an image in advance");
                        continue;
                    }
                };
                ended.retain(|it| it.image != boot.image);
                ended.push(ImageDownload { image: boot.image, error });
                watched::publish(&ended_tx, ended.clone());
            }
            match has_failed {
                true => tokio::time::sleep(RETRY_DELAY).await,
                false => std::future::pending().await,
            }
        };
        tokio::select! {
            () = fetch => {}
            changed = wanted_rx.changed() => if changed.is_err() {
                return;
            },
        }
    }
}
