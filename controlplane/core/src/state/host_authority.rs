//! Checks the ids in a host's messages against its [authority](novacron_protocol::wire::authority).
//!
//! The state machine ignores what a host says about VMs that are not its own. Within a site that also
//! happens in good faith, around a takeover, so only the ids of other sites count as an offence.

use std::collections::BTreeSet;

use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::call::CallRequest;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ImageId, VmId};

use super::State;
use crate::rejection::Rejection;
use crate::resources::host::Host;

impl State {
    /// The images that `host` may download.
    pub fn images_for(&self, host: &Host) -> BTreeSet<ImageId> {
        let vms = self.vms_on(host.meta.id).chain(self.standby_vms(host.meta.id));
        let of_vms = vms.flat_map(|vm| vm.status.boot.iter().chain(&vm.status.media));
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
                self.check_vms(host, [backup.origin.vm])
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
    /// If the report names a VM of another site.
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
            _ => Ok(()),
        }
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
