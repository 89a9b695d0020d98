//! Decides which VMs may go to which cloud hosts.
//!
//! A cloud host takes only a new VM whose policy allows it. Such a VM cannot have HA, a replica or
//! a part in preemption, and no VM migrates to or from a cloud host.

use novacron_protocol::scheduling::cloud::{Capability, CloudOffer, CloudPolicy};
use novacron_protocol::vm::{CloudInit, DiskOrigin};
use novacron_protocol::{ByteCount, Name, VcpuCount};

use crate::resources::host::{Host, HostKey};
use crate::resources::vm::Vm;
use crate::state::State;

/// A reason why a VM cannot use a host because one of them belongs to a cloud.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CloudConflict {
    #[error("it is a cloud host, and the VM's placement.cloud is `never`")]
    NotAllowed,
    #[error("it is not a cloud host, and the VM's placement.cloud is `explicit`")]
    Required,
    #[error("it is a cloud host, which takes only new VMs")]
    NotNew,
    #[error("the VM is on a cloud host, which it cannot leave")]
    CannotLeave,
    #[error("it is a cloud host that project {0} may not use")]
    Project(Name),
    #[error("it has no credentials (see `novacron host credentials`)")]
    NoCredentials,
    #[error("it cannot list its instances (see `novacron host show`)")]
    ListingFailed,
    #[error("it has no instance type with {cpus} CPUs and {memory} memory")]
    InstanceType { cpus: VcpuCount, memory: ByteCount },
    #[error("its configuration maps no cloud image to image {0}")]
    Image(Name),
    #[error("it accepts at most {0} of cloud-init settings")]
    UserDataSize(ByteCount),
    #[error("it does not support {0}")]
    Unsupported(Capability),
    #[error("the VM uses the cloud only as overflow, and host {0} can take it")]
    OwnHostFits(Name),
    #[error("cloud host {0} is cheaper")]
    Dearer(Name),
}

/// Returns the conflict between the cloud policy of `vm` and the kind of `host`.
pub(super) fn policy_conflict(vm: &Vm, host: &Host) -> Option<CloudConflict> {
    match (vm.spec.placement.cloud, host.cloud()) {
        (CloudPolicy::Never, Some(_)) => Some(CloudConflict::NotAllowed),
        (CloudPolicy::Explicit, None) => Some(CloudConflict::Required),
        (_, Some(_)) if vm.status.host.is_some_and(|own| own != host.meta.id) => {
            Some(CloudConflict::NotNew)
        }
        (_, Some(_)) if vm.status.origin != DiskOrigin::Image => Some(CloudConflict::NotNew),
        _ => None,
    }
}

/// Returns a conflict if `host` is a cloud host without an instance type for `vm`.
pub(super) fn size_conflict(vm: &Vm, host: &Host) -> Option<CloudConflict> {
    let (cpus, memory) = (vm.spec.cpus, vm.spec.memory);
    let is_missing = host.cloud()?.instance_type(cpus, memory).is_none();
    is_missing.then_some(CloudConflict::InstanceType { cpus, memory })
}

/// Lists what keeps a cloud host from launching `vm`, apart from its policy and size.
pub(super) fn launch_conflicts(state: &State, vm: &Vm, host: &Host) -> Vec<CloudConflict> {
    let offer = host.cloud().filter(|_| policy_conflict(vm, host).is_none());
    let Some(offer) = offer else { return Vec::new() };
    let project = &vm.meta.project;
    let image = vm.spec.image.and_then(|id| state.image(id)).map(|image| &image.meta.name);
    let all = [
        (!offer.projects.contains(project)).then(|| CloudConflict::Project(project.clone())),
        match host.spec.credentials {
            None => Some(CloudConflict::NoCredentials),
            Some(_) => offer.error.is_some().then_some(CloudConflict::ListingFailed),
        },
        image.filter(|name| !offer.images.contains_key(*name)).cloned().map(CloudConflict::Image),
        user_data_conflict(&vm.spec.cloud_init, offer),
    ];
    all.into_iter().flatten().collect()
}

fn user_data_conflict(settings: &CloudInit, offer: &CloudOffer) -> Option<CloudConflict> {
    if *settings != CloudInit::default() && !offer.capabilities.contains(&Capability::UserData) {
        return Some(CloudConflict::Unsupported(Capability::UserData));
    }
    let max = offer.user_data_max;
    (*settings != CloudInit::default() && settings.size() as u64 > max.0)
        .then_some(CloudConflict::UserDataSize(max))
}

/// If `host` is a cloud host, names an own host or a cheaper cloud host that `takes` the VM.
pub(super) fn better_host(
    state: &State,
    vm: &Vm,
    host: &Host,
    takes: impl Fn(&Host) -> bool,
) -> Option<CloudConflict> {
    host.cloud()?;
    if vm.spec.placement.cloud == CloudPolicy::Overflow
        && let Some(own) = state.own_hosts().find(|own| takes(own))
    {
        return Some(CloudConflict::OwnHostFits(own.meta.name.clone()));
    }
    let price = state.hourly_price(vm, host);
    let mut clouds = state.hosts_with(&HostKey::Cloud);
    let cheaper = clouds.find(|other| state.hourly_price(vm, other) < price && takes(other))?;
    Some(CloudConflict::Dearer(cheaper.meta.name.clone()))
}
