//! Converts objects of the replicated state to their API representation.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::event::{Event, EventObject};
use novacron_controlplane_core::resources::host::{Host, ResourceUsage};
use novacron_controlplane_core::resources::image::Image;
use novacron_controlplane_core::resources::member::{Member, MemberRole as CoreMemberRole};
use novacron_controlplane_core::resources::operation::{
    Operation, OperationStatus as CoreOperationStatus, OperationSubject,
};
use novacron_controlplane_core::resources::token::Token;
use novacron_controlplane_core::resources::user::{Role, User};
use novacron_controlplane_core::resources::vm::migration::Phase;
use novacron_controlplane_core::resources::vm::{ObservedState, Vm};
use novacron_protocol::api::event::{EventView, ObjectView};
use novacron_protocol::api::ha::HaView;
use novacron_protocol::api::host::{HostRef, HostView, PoolView, ResourceAmounts};
use novacron_protocol::api::image::ImageView;
use novacron_protocol::api::member::{MemberRef, MemberRole, MemberView};
use novacron_protocol::api::migration::{MigrationPhase, MigrationView};
use novacron_protocol::api::operation::{
    OperationRef, OperationStatus, OperationView, SubjectView,
};
use novacron_protocol::api::token::TokenView;
use novacron_protocol::api::user::{UserRole, UserView};
use novacron_protocol::api::vm::{ObservedView, ReplicaView, VmRef, VmView};
use novacron_protocol::host::{HostCapacity, HostInventory};
use novacron_protocol::{ByteCount, MemberId, Name, Timestamp, VcpuCount};

pub(crate) fn vm(state: &State, vm: &Vm) -> VmView {
    let host = vm.host.and_then(|id| state.host(id));
    let observed = vm.observed(host);
    let operation = state.open_operation_of(vm.id);
    VmView {
        id: vm.id,
        name: vm.name.clone(),
        spec: vm.spec.clone(),
        target: vm.target,
        host: host.map(host_ref),
        state: vm.status(&observed),
        needs_restart: vm.needs_restart(),
        restart_reason: Some(vm.restart_reason().to_owned()).filter(|reason| !reason.is_empty()),
        observed: observed_view(observed),
        operation: operation
            .map(|open| OperationRef { id: open.id, kind: open.kind.as_str().to_owned() }),
        migration: migration(state, vm),
        replica: replica(state, vm),
        created_at: vm.created_at.into(),
        etag: vm.changed,
    }
}

/// Returns the source, destination and phase of a VM's migration.
pub(crate) fn migration(state: &State, vm: &Vm) -> Option<MigrationView> {
    let migration = vm.migration.as_ref()?;
    let own = host_ref(state.host(vm.host?)?);
    let other = host_ref(state.host(migration.peer)?);
    let (phase, from, to) = match migration.phase {
        Phase::Transferring => (MigrationPhase::Transferring, own, other),
        Phase::Cancelling => (MigrationPhase::Cancelling, own, other),
        Phase::Switchover => (MigrationPhase::Switchover, other, own),
        Phase::Cleanup => (MigrationPhase::Cleanup, other, own),
    };
    Some(MigrationView { from, to, phase, progress: None, forecast: None })
}

/// Returns the replica that a failover would use, or else the one being created.
fn replica(state: &State, vm: &Vm) -> Option<ReplicaView> {
    vm.spec.replicate?;
    let replicas = &vm.replicas.0;
    let shown = replicas.complete().or(replicas.current());
    Some(ReplicaView {
        host: shown.and_then(|replica| state.host(replica.host)).map(host_ref),
        at: shown.and_then(|replica| replica.at).map(Into::into),
        reason: state.why_no_newer_replica(vm),
    })
}

pub(crate) fn vm_ref(vm: &Vm) -> VmRef {
    VmRef { id: vm.id, name: vm.name.clone() }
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

pub(crate) fn host(host: &Host) -> HostView {
    let inventory = host.inventory.as_ref();
    HostView {
        id: host.id,
        name: host.name.clone(),
        connectivity: host.connectivity,
        connectivity_since: host.connectivity_since.into(),
        cordon: host.cordon.clone(),
        drain: host.drain.as_ref().map(|drain| drain.operation),
        agent_version: inventory.map(|inventory| inventory.agent_version.clone()),
        hypervisor: inventory.map(|inventory| inventory.hypervisor.clone()),
        capacity: inventory.map(|inventory| resources(inventory.capacity)),
        allocated: allocated(&host.allocated),
        free: free(host),
        pools: pools(host),
        labels: inventory.map(|inventory| inventory.labels.clone()).unwrap_or_default(),
        vms: host.allocated.vms,
        joined_at: host.joined_at.into(),
        etag: host.changed,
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
    HostRef { id: host.id, name: host.name.clone() }
}

fn pools(host: &Host) -> Vec<PoolView> {
    let view = |name: Name| {
        let free = host.free_disk(Some(&name), &host.allocated, None);
        let capacity = host.disk_capacity(Some(&name)).map_or(ByteCount::ZERO, |room| room.disk);
        PoolView { name, capacity, free }
    };
    host.inventory.iter().flat_map(HostInventory::pools).map(|(name, _)| view(name)).collect()
}

fn resources(capacity: HostCapacity) -> ResourceAmounts {
    ResourceAmounts { cpus: capacity.cpus, memory: capacity.memory, disk: capacity.disk }
}

fn allocated(usage: &ResourceUsage) -> ResourceAmounts {
    ResourceAmounts { cpus: usage.cpus, memory: usage.memory, disk: usage.disk }
}

fn free(host: &Host) -> ResourceAmounts {
    let (capacity, used) = (host.capacity(), &host.allocated);
    ResourceAmounts {
        cpus: VcpuCount(capacity.cpus.0.saturating_sub(used.cpus.0)),
        memory: capacity.memory.saturating_sub(used.memory),
        disk: host.free_disk(None, used, None),
    }
}

pub(crate) fn member(member: &Member, leader: Option<MemberId>) -> MemberView {
    MemberView {
        id: member.id,
        name: member.name.clone(),
        role: match member.role {
            CoreMemberRole::Joining => MemberRole::Joining,
            CoreMemberRole::Learner => MemberRole::Learner,
            CoreMemberRole::Voter => MemberRole::Voter,
            CoreMemberRole::Leaving => MemberRole::Leaving,
        },
        leader: leader == Some(member.id),
        cluster_address: member.addresses.cluster,
        api_address: member.addresses.api,
        joined_at: member.joined_at.into(),
        unreachable_since: member.unreachable_since.map(Into::into),
        replaces: member.replaces,
    }
}

pub(crate) fn member_ref(member: &Member) -> MemberRef {
    MemberRef { id: member.id, name: member.name.clone() }
}

pub(crate) fn image(state: &State, image: &Image) -> ImageView {
    ImageView {
        id: image.id,
        name: image.name.clone(),
        size: image.size,
        files: image.boot.files.clone(),
        cmdline: image.boot.cmdline.clone(),
        holders: image.holders.clone(),
        safe: state.is_image_safe(image),
        created_at: image.created_at.into(),
        etag: image.changed,
    }
}

pub(crate) fn token(state: &State, token: &Token, now: Timestamp) -> TokenView {
    TokenView {
        id: token.id,
        role: token.role,
        created_at: token.created_at.into(),
        created_by: token.created_by.clone(),
        expires_at: token.expires_at.into(),
        uses_left: token.uses_left,
        host: state.rejoining_host(token.id),
        replaces: token.replaces,
        valid: token.uses_left > 0 && !token.is_expired(now),
    }
}

pub(crate) fn user(user: &User) -> UserView {
    let role = match user.role {
        Role::Viewer => UserRole::Viewer,
        Role::Operator => UserRole::Operator,
        Role::Admin => UserRole::Admin,
    };
    UserView { id: user.id, name: user.name.clone(), role, created_at: user.created_at.into() }
}

pub(crate) fn operation(state: &State, operation: &Operation) -> OperationView {
    let reason = match operation.is_open() {
        true => Some(state.waits_for(operation)),
        false => operation.status.reason().map(str::to_owned),
    };
    OperationView {
        id: operation.id,
        kind: operation.kind.as_str().to_owned(),
        subject: subject(state, operation.subject),
        actor: operation.actor.to_string(),
        status: match operation.status {
            CoreOperationStatus::Running => OperationStatus::Running,
            CoreOperationStatus::Done => OperationStatus::Done,
            CoreOperationStatus::Failed { .. } => OperationStatus::Failed,
            CoreOperationStatus::Cancelled { .. } => OperationStatus::Cancelled,
        },
        reason,
        created_at: operation.created_at.into(),
        deadline: operation.deadline.into(),
        finished_at: operation.finished_at.map(Into::into),
    }
}

fn subject(state: &State, subject: OperationSubject) -> SubjectView {
    let (kind, id, name) = match subject {
        OperationSubject::Vm(id) => ("vm", id.to_string(), state.vm(id).map(|vm| &vm.name)),
        OperationSubject::Image(id) => {
            ("image", id.to_string(), state.image(id).map(|image| &image.name))
        }
        OperationSubject::Host(id) => {
            ("host", id.to_string(), state.host(id).map(|host| &host.name))
        }
    };
    SubjectView { kind: kind.to_owned(), id, name: name.map(ToString::to_string) }
}

/// Converts an event. Operation events are prefixed with the name of their subject, if it still
/// exists.
pub(crate) fn event(state: &State, event: &Event) -> EventView {
    let name = match event.object {
        EventObject::Operation(id) => {
            state.operation(id).and_then(|it| subject(state, it.subject).name)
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
        kind: event.kind.as_str().to_owned(),
        object: object(event.object),
        actor: event.actor.to_string(),
        message,
    }
}

fn object(object: EventObject) -> ObjectView {
    let (kind, id) = match object {
        EventObject::Cluster => ("cluster", None),
        EventObject::Member(id) => ("member", Some(id.to_string())),
        EventObject::Host(id) => ("host", Some(id.to_string())),
        EventObject::Vm(id) => ("vm", Some(id.to_string())),
        EventObject::Image(id) => ("image", Some(id.to_string())),
        EventObject::Token(id) => ("token", Some(id.to_string())),
        EventObject::User(id) => ("user", Some(id.to_string())),
        EventObject::Operation(id) => ("operation", Some(id.to_string())),
    };
    ObjectView { kind: kind.to_owned(), id }
}
