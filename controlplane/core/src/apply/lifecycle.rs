//! The generic commands: create, update and delete for any kind of resource.

use novacron_protocol::ByteCount;
use novacron_protocol::LogIndex;
use novacron_protocol::identity::project::QuotaUsage;

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceKind;
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::{AnyManifest, Kind, ResourceId, registry};
use crate::store::{Manifest, Metadata, Object};

/// Defines how resources of one kind, such as users, are created, updated and deleted. The default
/// methods only change the stored resource and emit an event.
///
/// Before `update` or `delete` is called, the caller checks that the resource exists and has the
/// version that the command expects. Before `delete`, it also checks that no
/// [reference](crate::state::references) protects the resource.
pub(crate) trait Lifecycle: Kind {
    /// If set, `Create`, `Update` and `Delete` commands for this resource kind are rejected with
    /// this message.
    const UNSUPPORTED: Option<&str> = None;

    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.create(new, format!("{} {} created", Self::NOUN, new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &Object<Self>, new: &Manifest<Self>) -> ApplyResult {
        Ok(tx.replace(old, new, format!("{} {} updated", Self::NOUN, new.name)))
    }

    fn delete(tx: &mut Transaction<'_>, object: &Object<Self>) -> ApplyResult {
        Ok(tx.delete(object))
    }
}

impl Transaction<'_> {
    /// Stores a new object if its name and id are free, and emits `<kind>.created`.
    pub(crate) fn create<S: Kind>(&mut self, new: &Manifest<S>, message: String) -> ApplyResult {
        self.store().check_new(new)?;
        self.require_project(&new.project)?;
        self.put(self.new_object(new.clone()));
        self.emit(EventKind::Created(S::KIND), S::resource_id(new.id), message);
        Ok(Outcome::Stored(S::resource_id(new.id)))
    }

    /// Replaces an object's labels and spec and emits a `<kind>.updated` event. Has no effect if
    /// both are unchanged.
    pub(crate) fn replace<S: Kind>(
        &mut self,
        old: &Object<S>,
        new: &Manifest<S>,
        message: String,
    ) -> Outcome {
        if old.meta.labels != new.labels || old.spec != new.spec {
            let meta = Metadata { labels: new.labels.clone(), ..old.meta.clone() };
            self.put(Object { meta, spec: new.spec.clone(), status: old.status.clone() });
            self.emit(EventKind::Updated(S::KIND), S::resource_id(new.id), message);
        }
        Outcome::Stored(S::resource_id(new.id))
    }

    /// Replaces the labels of an object whose spec is immutable.
    pub(crate) fn relabel<S: Kind>(&mut self, old: &Object<S>, new: &Manifest<S>) -> ApplyResult {
        let subject = format!("{} {}", S::NOUN, new.name);
        if old.spec != new.spec {
            let message = format!("cannot update {subject}: only its labels can change");
            return Err(Rejection::invalid("spec", message));
        }
        Ok(self.replace(old, new, format!("labels of {subject} updated")))
    }

    /// Removes an object and emits `<kind>.deleted`.
    pub(crate) fn delete<S: Kind>(&mut self, object: &Object<S>) -> Outcome {
        let message = format!("{object} deleted");
        self.emit(EventKind::Deleted(S::KIND), S::resource_id(object.meta.id), message);
        S::store_mut(&mut self.resources).remove(object.meta.id);
        Outcome::Done
    }

    fn run_create<S: Lifecycle>(&mut self, new: &Manifest<S>) -> ApplyResult {
        use ResourceKind::{InstanceGroup, RecoveryPlan, Schedule, Secret, SecurityGroup};
        check_supported::<S>()?;
        if matches!(S::KIND, Secret | SecurityGroup | Schedule | InstanceGroup | RecoveryPlan) {
            self.check_room_for(
                &new.project,
                QuotaUsage::object(ByteCount::ZERO),
                &format_args!("{} {}", S::NOUN, new.name),
            )?;
        }
        S::create(self, new).inspect(|_| self.record_author(S::resource_id(new.id)))
    }

    fn run_update<S: Lifecycle>(
        &mut self,
        new: &Manifest<S>,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        check_supported::<S>()?;
        let old = self.store::<S>().require_unchanged(new.id, expected)?.clone();
        if old.meta.name != new.name || old.meta.project != new.project {
            let message = format!("cannot rename or move {old}");
            return Err(Rejection::invalid("name", message));
        }
        S::update(self, &old, new).inspect(|_| self.record_author(S::resource_id(new.id)))
    }

    fn run_delete<S: Lifecycle>(&mut self, object: &Object<S>) -> ApplyResult {
        check_supported::<S>()?;
        self.check_unused(object)?;
        S::delete(self, object)
            .inspect(|_| _ = self.authors.remove(&S::resource_id(object.meta.id)))
    }

    fn record_author(&mut self, object: ResourceId) {
        use ResourceKind::{InstanceGroup, Receiver, RecoveryPlan, Silence};
        if let Actor::User { id, name } = self.actor
            && matches!(object.kind(), InstanceGroup | Receiver | RecoveryPlan | Silence)
            && !self.is_from_0_2
        {
            self.authors.insert(object, (*id, name.clone()));
        }
    }
}

fn check_supported<S: Lifecycle>() -> Result<(), Rejection> {
    S::UNSUPPORTED.map(Rejection::unsupported).map_or(Ok(()), Err)
}

macro_rules! dispatch {
    ($($kind:ident($field:ident: $spec:ty),)*) => {
        impl Transaction<'_> {
            pub(crate) fn create_any(&mut self, new: &AnyManifest) -> ApplyResult {
                match new { $(AnyManifest::$kind(new) => self.run_create(new),)* }
            }

            pub(crate) fn update_any(
                &mut self,
                new: &AnyManifest,
                expected: Option<LogIndex>,
            ) -> ApplyResult {
                match new { $(AnyManifest::$kind(new) => self.run_update(new, expected),)* }
            }

            pub(crate) fn delete_any(
                &mut self,
                id: ResourceId,
                expected: Option<LogIndex>,
            ) -> ApplyResult {
                match id {
                    $(ResourceId::$kind(id) => {
                        let object = self.resources.$field.require_unchanged(id, expected)?.clone();
                        self.run_delete(&object)
                    })*
                }
            }
        }
    };
}
registry!(dispatch);
