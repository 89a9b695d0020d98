//! Converts objects of the replicated state to their API representations, for use by the handlers
//! of several resource kinds.

use novacron_api::event::{EventView, ObjectView};
use novacron_api::ha::HaView;
use novacron_api::host::{HostSpec, HostView, InterfacesView, PoolView};
use novacron_api::member::MemberRef;
use novacron_api::migration::{MigrationPhase, MigrationView};
use novacron_api::operation::{
    CancelView, OperationRef, OperationStatus, OperationView, SubjectView,
};
use novacron_api::resource::ResourceMeta;
use novacron_api::vm::{ObservedView, ReplicaView, VmView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::apply::CancelEffect;
use novacron_controlplane_core::constraints::{dedicated, missing_disks};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::cluster::drill::DrillSpec;
use novacron_controlplane_core::resources::event::Event;
use novacron_controlplane_core::resources::host::{Host, ResourceUsage};
use novacron_controlplane_core::resources::member::Member;
use novacron_controlplane_core::resources::operation::{
    Operation, OperationStatus as CoreOperationStatus, OperationSubject,
};
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_controlplane_core::resources::vm::{ObservedState, Vm};
use novacron_controlplane_core::store::Metadata;
use novacron_protocol::federation::recovery::RecoveryPlanSpec;
use novacron_protocol::host::{HostCapacity, ResourceAmounts};
use novacron_protocol::vm::VmState;
use novacron_protocol::{ByteCount, HostRef, Name, VcpuCount, VmRef};

pub(crate) fn meta<Id: Copy>(meta: &Metadata<Id>) -> ResourceMeta<Id> {
    let Metadata { id, project, name, labels, generation, created_at, owner } = meta.clone();
    let created_at = created_at.into();
    ResourceMeta { id, project, name, labels, created_at, owner, etag: generation }
}

pub(crate) fn vm(state: &State, vm: &Vm) -> VmView {
    let host = vm.status.host.and_then(|id| state.host(id));
    let observed = vm.observed(host);
    let operation = state.open_operation_of(vm.meta.id);
    // A VM on a host that is down counts as stopped, whatever the host last reported.
    let is_stopped = matches!(observed, ObservedState::Known { state: VmState::Stopped, .. });
    let seen = vm.status.seen.as_ref().filter(|_| !is_stopped);
    let mut addresses =
        Vec::from_iter(vm.status.ports.iter().flat_map(|it| &it.addresses).copied());
    for address in seen.iter().flat_map(|seen| &seen.addresses) {
        if !addresses.contains(address) {
            addresses.push(*address);
        }
    }
    let activities = state.activities(vm);
    let allowed_actions = state.allowed_actions(vm, &activities);
    VmView {
        meta: meta(&vm.meta),
        spec: vm.spec.redacted(),
        target: vm.status.target,
        pin: vm.status.pin.clone(),
        dedicated: vm.status.host.and_then(|host| vm.assignment_on(host)).cloned(),
        preempted: vm.status.preemption.is_some(),
        restore: state.restore_progress(vm),
        missing_disks: missing_disks::survey(state, vm),
        host: host.map(host_ref),
        site: state.site_of(vm).map(str::to_owned),
        on_cloud_host: host.is_some_and(|host| host.cloud().is_some()),
        state: vm.display_status(&observed),
        needs_restart: vm.needs_restart(),
        health: vm.health().filter(|_| host.is_some_and(Host::is_connected)).cloned(),
        next_image: (vm.status.next_image.as_ref())
            .and_then(|boot| Some(state.image(boot.image)?.meta.name.clone())),
        restart_reason: Some(vm.restart_reason().to_owned()).filter(|reason| !reason.is_empty()),
        observed: observed_view(observed),
        image_name: vm.spec.image.and_then(|id| Some(state.image(id)?.meta.name.clone())),
        disk_size: vm.spec.disk.or_else(|| Some(vm.status.boot.as_ref()?.disk()?.virtual_size)),
        operation: operation.map(operation_ref),
        activities: activities.iter().map(ToString::to_string).collect(),
        allowed_actions: allowed_actions.iter().map(ToString::to_string).collect(),
        migration: migration(state, vm),
        cluster_migration: state.cluster_migration_view(vm),
        standby: vm.standby_host().and_then(|id| Some(state.host(id)?.meta.name.clone())),
        unprotected: state.why_unprotected(vm),
        encryption: state.encryption_of(vm),
        replica: replica(state, vm),
        ports: state.port_views(vm),
        addresses,
    }
}

/// Returns the source, destination and phase of a VM's migration.
pub(crate) fn migration(state: &State, vm: &Vm) -> Option<MigrationView> {
    let migration = vm.status.migration.as_ref()?;
    let own = host_ref(state.host(vm.status.host?)?);
    let other = host_ref(state.host(migration.peer)?);
    let (phase, from, to) = match migration.phase {
        Phase::Transferring => (MigrationPhase::Transferring, own, other),
        Phase::Cancelling => (MigrationPhase::Cancelling, own, other),
        Phase::Switchover => (MigrationPhase::Switchover, other, own),
        Phase::Cleanup => (MigrationPhase::Cleanup, other, own),
    };
    Some(MigrationView { from, to, phase, progress: None, forecast: None })
}

/// Returns the VM's disk replica that a failover would use or, if no replica is complete, the
/// replica being created.
fn replica(state: &State, vm: &Vm) -> Option<ReplicaView> {
    vm.spec.replicate?;
    let replicas = &vm.status.replicas;
    let plan = state.recovery_plan_of(vm.meta.id);
    let shown = replicas.complete().or(replicas.current()).filter(|_| plan.is_none());
    let in_peer = plan.and_then(|plan| plan.status.member(vm.meta.id)?.replica_at());
    Some(ReplicaView {
        host: shown.and_then(|replica| state.host(replica.host)).map(host_ref),
        at: shown.and_then(|replica| replica.at).or(in_peer).map(Into::into),
        reason: state.why_no_newer_replica(vm),
    })
}

pub(crate) fn vm_ref(vm: &Vm) -> VmRef {
    VmRef { id: vm.meta.id, name: vm.meta.name.clone() }
}

fn observed_view(observed: ObservedState) -> ObservedView {
    match observed {
        ObservedState::Absent => ObservedView::Absent,
        ObservedState::Known { state, at, reason } => ObservedView::Known {
            state,
            at: at.into(),
            reason: Some(reason).filter(|reason| !reason.is_empty()),
        },
        ObservedState::Unknown { since, last } => {
            ObservedView::Unknown { since: since.into(), last }
        }
    }
}

pub(crate) fn host(state: &State, host: &Host) -> HostView {
    let inventory = host.status.inventory.as_ref();
    HostView {
        meta: meta(&host.meta),
        connectivity: host.status.connectivity,
        connectivity_since: host.status.connectivity_since.into(),
        revoked_at: host.status.revoked_at.map(Into::into),
        spec: HostSpec {
            cordon: host.spec.cordon.clone(),
            taints: host.spec.taints.clone(),
            site: host.spec.site.clone(),
            labels: host.spec.labels.clone(),
            projects: Some(host.spec.projects.clone()).filter(|it| !it.is_empty()),
            devices: Some(host.spec.devices.clone()).filter(|it| !it.is_empty()),
            interfaces: host.spec.interfaces.clone(),
        },
        reported_labels: host.reported_labels(),
        drain: host.status.drain.as_ref().map(|drain| drain.operation),
        agent_version: inventory.map(|inventory| inventory.agent_version.clone()),
        hypervisor: inventory.map(|inventory| inventory.hypervisor.clone()),
        capacity: inventory.map(|_| resources(host.capacity())),
        allocated: allocated(&host.status.allocated),
        free: free(host),
        pools: pools(host),
        dedicated: dedicated::pools(state, host),
        interfaces: host.interface_report().map(|report| {
            let (state, reason) = report.state(host.spec.interfaces.as_deref());
            let (applied, links) = (report.applied.clone(), report.links.clone());
            InterfacesView { state, reason: reason.map(str::to_owned), applied, links }
        }),
        usb_devices: inventory.map(|it| it.devices.usb.clone()).unwrap_or_default(),
        missing_devices: inventory.map(|it| it.devices.missing.clone()).unwrap_or_default(),
        networks: inventory.and_then(|inventory| inventory.networks.clone()),
        cpu: inventory.map(|inventory| inventory.cpu.clone()),
        platform: host.platform().cloned(),
        cloud: host.cloud().cloned(),
        is_witness: host.is_witness(),
        can_encrypt: host.can_encrypt(None),
        has_sealed_keys: host.encryption().is_some_and(|it| it.is_sealed),
        system: inventory.and_then(|inventory| inventory.system.as_deref().cloned()),
        credentials: host.spec.credentials.clone(),
        bmc: host.spec.bmc.as_ref().map(|bmc| bmc.settings.clone()),
        vms: host.status.allocated.vms,
    }
}

pub(crate) fn ha(state: &State) -> HaView {
    let disarmed = state.disarmed();
    HaView {
        armed: disarmed.is_none(),
        reason: disarmed.map(|disarmed| disarmed.reason.clone()),
        since: disarmed.map(|disarmed| disarmed.since.into()),
    }
}

pub(crate) fn host_ref(host: &Host) -> HostRef {
    HostRef { id: host.meta.id, name: host.meta.name.clone() }
}

fn pools(host: &Host) -> Vec<PoolView> {
    let view = |name: Name| {
        let free = host.free_disk(Some(&name), &host.status.allocated, None);
        let capacity = host.disk_capacity(Some(&name)).map_or(ByteCount::ZERO, |pool| pool.disk);
        PoolView { name, capacity, free }
    };
    host.status.inventory.iter().flat_map(|it| it.pools.keys().cloned()).map(view).collect()
}

pub(crate) fn resources(capacity: HostCapacity) -> ResourceAmounts {
    ResourceAmounts { cpus: capacity.cpus, memory: capacity.memory, disk: capacity.disk }
}

pub(crate) fn allocated(usage: &ResourceUsage) -> ResourceAmounts {
    ResourceAmounts { cpus: usage.cpus, memory: usage.memory, disk: usage.disk }
}

fn free(host: &Host) -> ResourceAmounts {
    let (capacity, used) = (host.capacity(), &host.status.allocated);
    ResourceAmounts {
        cpus: VcpuCount(capacity.cpus.0.saturating_sub(used.cpus.0)),
        memory: capacity.memory.saturating_sub(used.memory),
        disk: host.free_disk(None, used, None),
    }
}

pub(crate) fn member_ref(member: &Member) -> MemberRef {
    MemberRef { id: member.meta.id, name: member.meta.name.clone() }
}

pub(crate) fn operation(state: &State, operation: &Operation) -> OperationView {
    let (step, status) =
        (operation.is_open().then(|| state.operation_step(operation)), &operation.status);
    let outcome = status.state.reason().or(status.warning.as_deref()).map(str::to_owned);
    let cancel = state.cancel_effect(operation).ok();
    OperationView {
        meta: meta(&operation.meta),
        kind: operation.spec.kind.to_string(),
        subject: subject(state, operation.spec.subject),
        actor: operation.spec.actor.to_string(),
        status: operation_status(operation),
        reason: step.as_ref().map(|step| step.detail.clone()).or(outcome),
        percent: step.as_ref().and_then(|step| step.percent),
        phase: step.map(|step| step.phase),
        estimated_end: None,
        cancel: cancel.map(|CancelEffect { text, deletes_vm }| CancelView {
            effect: text.to_owned(),
            deletes_vm,
        }),
        deadline: operation.spec.deadline.into(),
        finished_at: status.finished_at.map(Into::into),
    }
}

pub(crate) fn latest_operation(state: &State, subject: OperationSubject) -> Option<OperationRef> {
    state.latest_operation_on(subject).map(operation_ref)
}

fn operation_ref(operation: &Operation) -> OperationRef {
    OperationRef { id: operation.meta.id, kind: operation.spec.kind.to_string() }
}

pub(crate) fn operation_status(operation: &Operation) -> OperationStatus {
    match operation.status.state {
        CoreOperationStatus::Running => OperationStatus::Running,
        CoreOperationStatus::Done => OperationStatus::Done,
        CoreOperationStatus::Failed { .. } => OperationStatus::Failed,
        CoreOperationStatus::Cancelled { .. } => OperationStatus::Cancelled,
    }
}

fn subject(state: &State, subject: OperationSubject) -> SubjectView {
    let (kind, id, name) = match subject {
        OperationSubject::Vm(id) => ("vm", id.to_string(), state.vm(id).map(|vm| &vm.meta.name)),
        OperationSubject::Backup(id) => {
            ("backup", id.to_string(), state.backup(id).map(|backup| &backup.meta.name))
        }
        OperationSubject::Repository(id) => {
            ("repository", id.to_string(), state.repository(id).map(|it| &it.meta.name))
        }
        OperationSubject::Image(id) => {
            ("image", id.to_string(), state.image(id).map(|image| &image.meta.name))
        }
        OperationSubject::Host(id) => {
            ("host", id.to_string(), state.host(id).map(|host| &host.meta.name))
        }
        OperationSubject::Volume(id) => {
            ("volume", id.to_string(), state.volume(id).map(|(_, volume)| &volume.name))
        }
        OperationSubject::RecoveryPlan(id) => {
            let plan = state.store::<RecoveryPlanSpec>().get(id);
            ("recovery-plan", id.to_string(), plan.map(|plan| &plan.meta.name))
        }
        OperationSubject::Drill(id) => {
            let drill = state.store::<DrillSpec>().get(id);
            ("drill", id.to_string(), drill.map(|drill| &drill.spec.request.experiment))
        }
        OperationSubject::Upgrade | OperationSubject::Authority | OperationSubject::Rebalancer => {
            let id = state.cluster().map(|cluster| cluster.id.to_string()).unwrap_or_default();
            ("cluster", id, state.cluster().map(|cluster| &cluster.name))
        }
    };
    SubjectView { kind: kind.to_owned(), id, name: name.map(ToString::to_string) }
}

/// Converts an event to its API representation.
///
/// If the event is about a long-running operation, the name of the affected VM, image or host is
/// put before the message, as in `db-1: ...`. The name is omitted if that resource no longer
/// exists.
pub(crate) fn event(state: &State, event: &Event) -> EventView {
    let name = match event.object {
        Some(ResourceId::Operation(id)) => {
            state.operation(id).and_then(|it| subject(state, it.spec.subject).name)
        }
        _ => None,
    };
    let message = match name {
        Some(name) => format!("{name}: {}", event.message),
        None => event.message.clone(),
    };
    EventView {
        index: event.index,
        ordinal: event.ordinal,
        at: event.at.into(),
        kind: event.kind.to_string(),
        object: ObjectView {
            kind: event.object.map_or_else(|| "cluster".to_owned(), |id| id.kind().to_string()),
            id: event.object.map(|id| id.to_string()),
        },
        project: event.project.clone(),
        actor: event.actor.to_string(),
        message,
    }
}
