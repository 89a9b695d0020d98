//! Carries the core's actions out, away from the event loop, and tells it how they ended.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_agent_core::{Action, Outcome, Task};
use novacron_protocol::vm::{DesiredVm, DiskOrigin, ErrandTask};
use novacron_protocol::{Digest, VmId};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::Input;
use super::calls::Calls;
use super::definitions::{self, Guest};
use super::keeper::Keeper;
use crate::copier::Copier;
use crate::hypervisor::{Hypervisor, HypervisorError};
use crate::images::{BlobSource, ImageError, ImageStore, blocking};
use crate::migration::Departures;
use crate::replicas::Shelf;
use crate::seals::Seals;
use crate::uplink::{MemberBlobs, Uplink};
use crate::vm_files::VmFiles;

/// Hands work to threads and tasks.
pub(super) struct Executor {
    pub(super) calls: Calls,
    needs_images: bool,
    images: Arc<ImageStore>,
    vms: VmFiles,
    blobs: Arc<MemberBlobs>,
    journal: Keeper,
    pub(super) departures: Departures,
    copier: Copier,
    shelf: Shelf,
    inputs_tx: mpsc::Sender<Input>,
    /// Preparations and departures in flight, each with what gives it up.
    in_flight: BTreeMap<VmId, CancellationToken>,
}

impl Executor {
    pub(super) fn new(
        calls: Calls,
        copier: Copier,
        shelf: Shelf,
        uplink: &Uplink,
        journal: Keeper,
        departures: Departures,
    ) -> Self {
        Self {
            inputs_tx: calls.inputs_tx(),
            calls,
            needs_images: copier.hypervisor.needs_images(),
            images: Arc::clone(&copier.images),
            vms: copier.vms.clone(),
            copier,
            shelf,
            blobs: Arc::new(uplink.blobs()),
            journal,
            departures,
            in_flight: BTreeMap::new(),
        }
    }

    /// `seals` has the cluster's signatures under what is to be written.
    pub(super) fn perform(&mut self, action: Action, seals: &mut Seals) {
        match action {
            Action::Persist(change) => {
                let seal = change.desired.as_ref().map(|set| seals.take(set.generation));
                self.journal.persist(change, seal.unwrap_or_default());
            }
            Action::Observe => self.calls.look(),
            Action::Perform { vm, task } => self.begin(vm, task),
            Action::Abandon { vm } => {
                if let Some(task) = self.in_flight.get(&vm) {
                    task.cancel();
                }
            }
        }
    }

    /// A task of `vm` has ended.
    pub(super) fn handle_task_done(&mut self, vm: VmId) {
        self.in_flight.remove(&vm);
    }

    /// Removes image files that no VM needs, neither one of `in_use` nor one that is on disk.
    pub(super) fn collect(&self, mut in_use: Vec<Digest>) {
        let (images, vms) = (Arc::clone(&self.images), self.vms.clone());
        spawn_blocking(move || {
            // When it is not known what VMs stand on, nothing is removed.
            let collected = vms.bases().and_then(|bases| {
                in_use.extend(bases);
                images.collect(&in_use)
            });
            match collected {
                Ok(0) => {}
                Ok(files) => tracing::info!(files, "removed image files that no VM needs"),
                Err(error) => tracing::warn!(%error, "cannot look for unneeded image files"),
            }
        });
    }

    fn begin(&mut self, vm: VmId, task: Task) {
        match task {
            Task::Prepare(desired) if self.needs_images => self.prepare(desired),
            Task::Prepare(_) => self.calls.task(vm, |_| Ok(())),
            Task::Define(desired) => {
                let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
                let has_files = self.needs_images;
                self.calls.task(vm, move |hypervisor| {
                    let spec = vms.domain_spec(&desired, &images)?;
                    if has_files {
                        // Which disks it has may have changed since its files were made.
                        vms.release_detached(&desired)?;
                        vms.make_new_disks(&desired)?;
                    }
                    hypervisor.define(&spec)?;
                    if has_files {
                        definitions::note(&vms, hypervisor, vm, Guest::Settled);
                    }
                    Ok(())
                });
            }
            Task::Start => {
                let copier = self.copier.clone();
                self.calls.task(vm, move |hypervisor| {
                    let _hold = copier.hold_to_start(vm)?;
                    hypervisor.start(vm)
                });
            }
            Task::Shutdown => self.calls.task(vm, move |hypervisor| hypervisor.shutdown(vm)),
            Task::Pause => self.calls.task(vm, move |hypervisor| hypervisor.pause(vm)),
            Task::Errand(errand, desired) => self.run(&desired, errand),
            Task::Destroy => self.calls.task(vm, move |hypervisor| hypervisor.destroy(vm)),
            Task::Leave(desired) => self.leave(desired),
            Task::Tell(desired) => {
                let (departures, inputs_tx) = (self.departures.clone(), self.inputs_tx.clone());
                tokio::spawn(async move {
                    let outcome = Box::pin(departures.tell(&desired)).await;
                    let _ = inputs_tx.send(Input::TaskDone { vm, outcome }).await;
                });
            }
            Task::Resume => self.calls.task(vm, move |hypervisor| hypervisor.resume(vm)),
            Task::Remove(desired) => {
                let (vms, keepsakes) = (self.vms.clone(), self.departures.keepsakes().clone());
                // Large files take long, and that is no sign of a hypervisor that hangs.
                let remove = move || {
                    keepsakes.salvage(vm, &vms.stranded(&desired));
                    vms.release_kept(&desired)?;
                    Ok(vms.remove(vm)?)
                };
                let copier = self.copier.clone();
                let undefine = move |hypervisor: &dyn Hypervisor| {
                    let _hold = copier.hold(vm);
                    copier.forget(vm);
                    hypervisor.undefine(vm)
                };
                self.calls.task_then(vm, undefine, remove);
            }
        }
    }

    /// Ends with [`Input::Compared`].
    pub(super) fn compare(&self, vm: VmId) {
        if self.needs_images {
            let vms = self.vms.clone();
            self.calls.compare(vm, move |hypervisor| definitions::changes(&vms, hypervisor, vm));
        }
    }

    fn run(&self, desired: &Arc<DesiredVm>, errand: ErrandTask) {
        let (vm, calls, copier) = (desired.id, &self.calls, self.copier.clone());
        match errand {
            ErrandTask::Resume => calls.task(vm, move |hypervisor| hypervisor.resume(vm)),
            ErrandTask::Reset => calls.task(vm, move |hypervisor| hypervisor.reset(vm)),
            ErrandTask::Adjust { whole } => {
                let (vms, images) = (self.vms.clone(), Arc::clone(&self.images));
                let (desired, has_files) = (Arc::clone(desired), self.needs_images);
                calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    let spec = vms.domain_spec(&desired, &images)?;
                    if has_files {
                        vms.make_new_disks(&desired)?;
                        // For an agent that ends half-way.
                        definitions::note(&vms, hypervisor, vm, Guest::Lagging);
                    }
                    let adjusted = hypervisor.adjust(&spec);
                    if whole && adjusted.is_ok() {
                        // Without it a guest is only thought to lack something after a revert.
                        let _ = hypervisor.note_revision(&spec);
                    }
                    let released = match has_files {
                        true => {
                            let guest =
                                if adjusted.is_ok() { Guest::Settled } else { Guest::Lagging };
                            definitions::note(&vms, hypervisor, vm, guest);
                            vms.release_detached(&desired).map_err(HypervisorError::from)
                        }
                        false => Ok(()),
                    };
                    adjusted.and(released)
                });
            }
            ErrandTask::TakeSnapshot(name) => {
                calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    hypervisor.take_snapshot(vm, &name)
                });
            }
            ErrandTask::Revert(name) => calls.revert(vm, name, copier),
            ErrandTask::DeleteSnapshot(name) => {
                calls.long_task(vm, move |hypervisor| {
                    let _hold = copier.hold(vm);
                    hypervisor.delete_snapshot(vm, &name)
                });
            }
        }
    }

    fn prepare(&mut self, desired: Arc<DesiredVm>) {
        let (vm, given_up) = (desired.id, CancellationToken::new());
        self.in_flight.insert(vm, given_up.clone());
        let (images, vms, blobs) =
            (Arc::clone(&self.images), self.vms.clone(), Arc::clone(&self.blobs));
        let (copier, inputs_tx) = (self.copier.clone(), self.inputs_tx.clone());
        let shelf = self.shelf.clone();
        tokio::spawn(async move {
            let copied = match desired.origin {
                DiskOrigin::Image => Ok(Outcome::Done),
                DiskOrigin::Vm(source) => copier.copy(&desired, source, &given_up).await,
                DiskOrigin::Replica => {
                    let (vm, images) = (Arc::clone(&desired), Arc::clone(&images));
                    let begun = blocking(move || shelf.begin_from(&vm, &images)).await;
                    begun.map(|()| Outcome::Done)
                }
            };
            let prepared = match copied {
                Ok(Outcome::Done) => {
                    Box::pin(prepare(&vms, &images, &*blobs, &desired, &given_up)).await
                }
                other => other,
            };
            let outcome = prepared.unwrap_or_else(|error| match error {
                ImageError::Unavailable(reason) => Outcome::Unavailable(reason),
                ImageError::Refused(reason) => Outcome::Refused(reason),
            });
            let _ = inputs_tx.send(Input::TaskDone { vm, outcome }).await;
        });
    }

    fn leave(&mut self, desired: Arc<DesiredVm>) {
        let (vm, called_off) = (desired.id, CancellationToken::new());
        self.in_flight.insert(vm, called_off.clone());
        let (departures, inputs_tx) = (self.departures.clone(), self.inputs_tx.clone());
        let copier = self.copier.clone();
        tokio::spawn(async move {
            let _hold = spawn_blocking(move || copier.hold(vm)).await;
            let outcome = Box::pin(departures.leave(&desired, called_off)).await;
            let _ = inputs_tx.send(Input::TaskDone { vm, outcome }).await;
        });
    }
}

/// Has all that a VM boots from. Only fetching is `given_up`: what works on the VM's own files would go
/// on behind the back of whoever has them next.
async fn prepare(
    vms: &VmFiles,
    images: &ImageStore,
    source: &impl BlobSource,
    desired: &DesiredVm,
    given_up: &CancellationToken,
) -> Result<Outcome, ImageError> {
    vms.note_bases(desired).await?;
    match given_up.run_until_cancelled(images.ensure_all(desired, source)).await {
        None => return Ok(Outcome::Abandoned),
        Some(fetched) => fetched?,
    }
    vms.make(desired, images).await?;
    Ok(Outcome::Done)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use bytes::Bytes;
    use futures_util::FutureExt as _;

    use super::*;
    use crate::testing::{desired_vm, vm_files};

    /// Members that are not asked, as all images are here.
    struct Nobody;

    impl BlobSource for Nobody {
        async fn fetch(&self, _: Digest, _: usize) -> Result<Bytes, ImageError> {
            unreachable!("everything is here")
        }
    }

    #[test]
    fn a_preparation_that_is_given_up_touches_no_file_after_its_end() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build();
        let dir = tempfile::tempdir().unwrap();
        let vms = vm_files(dir.path());
        let images = ImageStore::open(dir.path().join("images")).unwrap();
        let mut vm = desired_vm(1);
        vm.spec.cloud_init.ssh_keys = vec!["ssh-ed25519 AAAA ann".to_owned()];
        std::fs::write(images.path(vm.boot.files[0].digest), "kernel").unwrap();
        let vm_dir = dir.path().join("vms").join(vm.id.to_string());
        let given_up = CancellationToken::new();
        runtime.unwrap().block_on(async {
            let mut prepared = Box::pin(prepare(&vms, &images, &Nobody, &vm, &given_up));
            assert!(prepared.as_mut().now_or_never().is_none(), "its bases are being noted");
            // After that the only thread is busy, and the VM's own files have to wait for it.
            let (busy_tx, busy_rx) = tokio::sync::oneshot::channel();
            let (release_tx, release_rx) = channel::<()>();
            let busy = spawn_blocking(move || {
                busy_tx.send(()).unwrap();
                release_rx.recv()
            });
            busy_rx.await.unwrap();
            assert!(prepared.as_mut().now_or_never().is_none());
            given_up.cancel();
            assert!(prepared.as_mut().now_or_never().is_none(), "ends while there is work to do");
            drop(release_tx);
            assert_eq!(prepared.await, Ok(Outcome::Done));
            assert!(vm_dir.join("seed.iso").exists());
            let _ = busy.await;
        });
    }
}
