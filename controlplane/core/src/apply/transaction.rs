//! Mutable access to the cluster state while one Raft log entry is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::telemetry::trace::TraceParent;
use novacron_protocol::{HostId, Name, Timestamp, VmId};

use crate::command::Envelope;
use crate::outcome::Rejection;
use crate::resources::actor::Actor;
use crate::resources::event::{Event, EventKind};
use crate::resources::host::{Host, HostSpec, HostStatus};
use crate::resources::operation::Operation;
use crate::resources::vm::{StoredVmStatus, Vm};
use crate::resources::{Kind, ResourceId};
use crate::state::State;
use crate::store::{Manifest, Metadata, Object, default_project};

/// The purpose for which a host is chosen.
#[derive(Debug, Clone, Copy)]
pub(crate) enum HostPurpose<'a> {
    Start { excluded: &'a BTreeSet<HostId> },
    Migration,
    Replica,
}

/// Names the preferred host for a VM, in the state that the command has reached.
pub(crate) type HostPreference<'a> = &'a dyn Fn(&State, &Vm, HostPurpose<'_>) -> Option<HostId>;

/// Mutable access to the cluster state while one Raft log entry is applied. `actor` is the user or
/// node that issued the entry's command.
///
/// Changes cannot be rolled back. A command must therefore finish all validation before it changes
/// the state.
pub(crate) struct Transaction<'a> {
    state: &'a mut State,
    pub(crate) actor: &'a Actor,
    /// The project of new VMs, images and volumes. `None` is the default project.
    pub(crate) target_project: Option<Name>,
    /// The trace that new operations belong to.
    pub(crate) trace: Option<TraceParent>,
    pub(crate) preference: HostPreference<'a>,
    /// Whether release 0.2.0 wrote the entry, which must then have the result that it had there.
    pub(crate) is_from_0_2: bool,
    /// Number of events emitted so far by the Raft log entry being applied.
    ordinal: u32,
    /// The objects that were stored or modified so far, and the removed VMs and hosts.
    pub(crate) changed: Vec<ResourceId>,
    /// The hosts that a VM, or the old copy of one, has left.
    pub(crate) vacated: Vec<HostId>,
    /// The operations that have ended so far, and that queued requests wait for.
    pub(crate) awaited: Vec<Operation>,
    /// Whether the request being executed is the head of its VM's queue.
    pub(crate) is_dequeuing: bool,
    /// Whether a recovery plan is creating its VMs, which snapshots or the trash must not prevent.
    pub(crate) is_recovering: bool,
    /// When the VMs that the command moves were taken over, by the clocks of their new hosts.
    pub(crate) taken_over_at: BTreeMap<VmId, Timestamp>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(state: &'a mut State, actor: &'a Actor) -> Self {
        let (changed, vacated) = (Vec::new(), Vec::new());
        Self {
            state,
            actor,
            target_project: None,
            trace: None,
            preference: &|_, _, _| None,
            is_from_0_2: false,
            ordinal: 0,
            changed,
            vacated,
            awaited: Vec::new(),
            is_dequeuing: false,
            is_recovering: false,
            taken_over_at: BTreeMap::new(),
        }
    }

    /// Starts the transaction of the command in `envelope`.
    pub(crate) fn of(
        state: &'a mut State,
        envelope: &'a Envelope,
        preference: HostPreference<'a>,
    ) -> Self {
        Self {
            target_project: envelope.project.clone(),
            trace: envelope.trace,
            preference,
            is_from_0_2: envelope.is_from_0_2(),
            ..Self::new(state, &envelope.actor)
        }
    }

    /// Returns the project of new VMs, images and volumes.
    pub(crate) fn target_project(&self) -> Name {
        self.target_project.clone().unwrap_or_else(default_project)
    }

    /// Appends an event about `object`, or about the cluster if that is `None`. The event belongs
    /// to the project of `object`, so emit it while the object is stored.
    pub(crate) fn emit(
        &mut self,
        kind: EventKind,
        object: impl Into<Option<ResourceId>>,
        message: impl Into<String>,
    ) {
        let object: Option<ResourceId> = object.into();
        let project = object.and_then(|id| self.project_of(id)).cloned();
        self.emit_in(project, kind, object, message);
    }

    /// Appends an event that belongs to `project`, or to the cluster if that is `None`.
    pub(crate) fn emit_in(
        &mut self,
        project: Option<Name>,
        kind: EventKind,
        object: impl Into<Option<ResourceId>>,
        message: impl Into<String>,
    ) {
        let mut message: String = message.into();
        // Free the message's spare capacity, because events stay in memory for long and `format!`
        // may allocate twice the needed size.
        message.shrink_to_fit();
        let (index, ordinal, at) = (self.applied, self.ordinal, self.clock);
        let (object, actor) = (object.into(), self.actor.clone());
        self.events.push(Event { index, ordinal, at, kind, object, project, actor, message });
        self.ordinal += 1;
    }

    /// Builds a resource from `manifest` and gives it the default status. Does not add the resource
    /// to the cluster state.
    pub(crate) fn new_object<S: Kind>(&self, manifest: Manifest<S>) -> Object<S> {
        let Manifest { id, project, name, labels, spec } = manifest;
        let owner = match self.actor {
            Actor::User { name, .. } => Some(name.clone()),
            _ => None,
        };
        let (generation, created_at) = (self.applied, self.clock);
        let meta = Metadata { id, project, name, labels, generation, created_at, owner };
        Object { meta, spec, status: S::Status::default() }
    }

    /// Inserts or replaces an object.
    pub(crate) fn put<S: Kind>(&mut self, object: Object<S>) {
        self.changed.push(S::resource_id(object.meta.id));
        S::store_mut(&mut self.state.resources).put(self.state.applied, object);
    }

    /// Changes an object's spec or status. Returns `None` if the object does not exist.
    pub(crate) fn modify<S: Kind, T>(
        &mut self,
        id: S::Id,
        change: impl FnOnce(&mut S, &mut S::Status) -> T,
    ) -> Option<T> {
        self.changed.push(S::resource_id(id));
        S::store_mut(&mut self.state.resources).modify(id, self.state.applied, change)
    }

    pub(crate) fn update_vm(&mut self, id: VmId, change: impl FnOnce(&mut StoredVmStatus)) {
        self.modify::<VmSpec, _>(id, |_, status| change(status));
    }

    pub(crate) fn update_host<T>(
        &mut self,
        id: HostId,
        change: impl FnOnce(&mut HostStatus) -> T,
    ) -> Option<T> {
        self.modify::<HostSpec, _>(id, |_, status| change(status))
    }

    pub(crate) fn require_host(&self, id: HostId) -> Result<&Host, Rejection> {
        self.resources.hosts.require(id)
    }
}

impl Deref for Transaction<'_> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl DerefMut for Transaction<'_> {
    fn deref_mut(&mut self) -> &mut State {
        self.state
    }
}
