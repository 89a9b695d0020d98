//! Generic storage of resources.
//!
//! A [`Store`] holds all objects of one kind. Every change goes through it, so it keeps the indexes
//! and each object's generation up to date.

mod index;
mod object;
pub(crate) mod queue;

use std::ops::Bound::{Excluded, Unbounded};
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use novacron_protocol::limits::NAME_LEN_MAX;
use novacron_protocol::{LogIndex, Name};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::index::{IdSet, Index};
use crate::rejection::{Rejection, RejectionCode, check_limit};

pub use self::object::{DEFAULT_PROJECT, Manifest, Metadata, Object, Spec, default_project};

/// Stores all resources of one kind, indexed by id, name, label and [`Spec::keys`]. Cloning is
/// O(1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Store<S: Spec> {
    /// Resources by id. Each is in an `Arc`, so that clones of the store share unchanged resources.
    objects: OrdMap<S::Id, Arc<Object<S>>>,
    /// Index of resources by name, as (name, id) pairs. Names alone are not unique: for example,
    /// two projects may use the same name.
    ///
    /// The id is always `Some` in stored entries. It is an `Option` so that a range search can
    /// start at `(name, None)`, which sorts before every id.
    names: OrdSet<(Arc<str>, Option<S::Id>)>,
    labels: Index<(String, String), S::Id>,
    keys: Index<S::Key, S::Id>,
}

/// An object that differs between two versions of a [`Store`].
#[derive(Debug)]
pub struct ObjectChange<'a, S: Spec> {
    pub id: S::Id,
    /// `None` if the object was created.
    pub old: Option<&'a Object<S>>,
    /// `None` if the object was removed.
    pub new: Option<&'a Object<S>>,
}

impl<S: Spec> Store<S> {
    /// Lists the objects that differ from those in `earlier`, in id order.
    ///
    /// If both stores derive from clones of one store, the time is proportional to the number of
    /// changes, because shared subtrees are skipped. Otherwise all objects are compared.
    pub fn changes_since<'a>(
        &'a self,
        earlier: &'a Self,
    ) -> impl Iterator<Item = ObjectChange<'a, S>> {
        earlier.objects.diff(&self.objects).map(|item| match item {
            DiffItem::Add(&id, new) => ObjectChange { id, old: None, new: Some(&**new) },
            DiffItem::Remove(&id, old) => ObjectChange { id, old: Some(&**old), new: None },
            DiffItem::Update { old: (&id, old), new: (_, new) } => {
                ObjectChange { id, old: Some(&**old), new: Some(&**new) }
            }
        })
    }

    pub fn len(&self) -> usize {
        self.objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.objects.is_empty()
    }

    pub fn get(&self, id: S::Id) -> Option<&Object<S>> {
        self.objects.get(&id).map(Arc::as_ref)
    }

    /// Returns the object with `id`.
    ///
    /// # Errors
    /// [`RejectionCode::NotFound`] if it does not exist.
    pub fn require(&self, id: S::Id) -> Result<&Object<S>, Rejection> {
        self.get(id).ok_or_else(|| Rejection::not_found(format!("{} {id}", S::NOUN)))
    }

    /// Returns the object with `id`, if its generation matches `expected`.
    pub(crate) fn require_unchanged(
        &self,
        id: S::Id,
        expected: Option<LogIndex>,
    ) -> Result<&Object<S>, Rejection> {
        let object = self.require(id)?;
        if expected.is_some_and(|expected| expected != object.meta.generation) {
            let message = format!("{object} has changed since you read it");
            return Err(Rejection::new(RejectionCode::PreconditionFailed, message));
        }
        Ok(object)
    }

    /// Finds an object by name. If several match, returns the one with the lowest id.
    pub fn by_name(&self, project: &str, name: &Name) -> Option<&Object<S>> {
        self.ids_with_name_prefix(name.as_str())
            .filter_map(|id| self.get(id))
            .take_while(|object| object.meta.name == *name)
            .find(|object| object.meta.project.as_str() == project)
    }

    /// The objects that `project` owns.
    pub(crate) fn owned_by(&self, project: &Name) -> impl Iterator<Item = &Object<S>> {
        let all = self.iter().take_while(|_| S::IN_PROJECT);
        all.filter(move |object| S::project(object) == Some(project))
    }

    /// All objects, in id order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Object<S>> {
        self.objects.values().map(Arc::as_ref)
    }

    /// The objects with ids above `id`, in id order.
    pub fn after(&self, id: Option<S::Id>) -> impl Iterator<Item = &Object<S>> {
        self.objects.range((id.map_or(Unbounded, Excluded), Unbounded)).map(|(_, it)| it.as_ref())
    }

    /// Looks up the objects listed in `ids`, in id order. Skips ids up to and including `after`.
    pub(crate) fn select(
        &self,
        ids: OrdSet<S::Id>,
        mut after: Option<S::Id>,
    ) -> impl Iterator<Item = &Object<S>> {
        std::iter::from_fn(move || {
            after = Some(*ids.range((after.map_or(Unbounded, Excluded), Unbounded)).next()?);
            self.get(after?)
        })
    }

    /// The objects indexed under `key`, in id order.
    pub(crate) fn with_key<'a>(
        &'a self,
        key: &S::Key,
    ) -> impl Iterator<Item = &'a Object<S>> + use<'a, S> {
        self.keys.get(key).into_iter().flat_map(IdSet::iter).filter_map(|id| self.get(*id))
    }

    /// The objects indexed under a range of keys, ordered by key and then by id.
    pub(crate) fn with_keys(
        &self,
        keys: RangeInclusive<S::Key>,
    ) -> impl DoubleEndedIterator<Item = &Object<S>> {
        self.keys.range(keys).filter_map(|id| self.get(*id))
    }

    /// The keys in use within a range, in ascending order.
    pub(crate) fn keys_in(
        &self,
        keys: RangeInclusive<S::Key>,
    ) -> impl DoubleEndedIterator<Item = &S::Key> {
        self.keys.keys_in(keys)
    }

    /// The keys in use, in ascending order, each with its number of objects.
    pub(crate) fn key_counts(&self) -> impl Iterator<Item = (&S::Key, usize)> {
        self.keys.counts()
    }

    pub(crate) fn ids(&self) -> Vec<S::Id> {
        self.objects.keys().copied().collect()
    }

    pub(crate) fn ids_where(&self, matches: impl Fn(&Object<S>) -> bool) -> Vec<S::Id> {
        self.iter().filter(|object| matches(object)).map(|object| object.meta.id).collect()
    }

    pub(crate) fn ids_with_key(&self, key: &S::Key) -> OrdSet<S::Id> {
        self.keys.get(key).map(IdSet::to_tree).unwrap_or_default()
    }

    pub(crate) fn ids_with_label(&self, key: &str, value: &str) -> OrdSet<S::Id> {
        self.labels.get(&(key.to_owned(), value.to_owned())).map(IdSet::to_tree).unwrap_or_default()
    }

    /// The ids of objects whose names start with `prefix`, in name order.
    pub(crate) fn ids_with_name_prefix(&self, prefix: &str) -> impl Iterator<Item = S::Id> {
        let names = self.names.range((Arc::from(prefix), None)..);
        names.take_while(move |(name, _)| name.starts_with(prefix)).filter_map(|(_, id)| *id)
    }

    /// Checks that a resource can be created: its kind is below the count limit, and its name and
    /// id are unused.
    pub(crate) fn check_new(&self, manifest: &Manifest<S>) -> Result<(), Rejection> {
        let Manifest { id, project, name, .. } = manifest;
        check_limit(self.len(), S::LIMIT, format_args!("{}s", S::NOUN))?;
        if !S::IN_PROJECT && project.as_str() != DEFAULT_PROJECT {
            let message = format!("{}s do not belong to projects", S::NOUN);
            return Err(Rejection::invalid("project", message));
        }
        if self.by_name(project.as_str(), name).is_some() {
            let message = format!("{} {name} already exists", S::NOUN);
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        match self.get(*id) {
            Some(_) => Err(conflict!("{} id {id} is in use", S::NOUN)),
            None => Ok(()),
        }
    }

    /// Inserts or replaces a resource. `generation` is the Raft log index of this change, and
    /// becomes the resource's version.
    pub(crate) fn put(&mut self, generation: LogIndex, mut object: Object<S>) {
        object.meta.generation = generation;
        let new = Arc::new(object);
        let old = self.objects.insert(new.meta.id, Arc::clone(&new));
        self.reindex(new.meta.id, old.as_deref(), Some(&new));
    }

    /// Calls `change` to edit a resource's spec or status in place. `generation` is the Raft log
    /// index of this edit, and becomes the resource's version. Returns the result of `change`, or
    /// `None` if the resource does not exist.
    pub(crate) fn modify<T>(
        &mut self,
        id: S::Id,
        generation: LogIndex,
        change: impl FnOnce(&mut S, &mut S::Status) -> T,
    ) -> Option<T> {
        let object = Arc::make_mut(self.objects.get_mut(&id)?);
        let old_keys = S::keys(object);
        let result = change(&mut object.spec, &mut object.status);
        object.meta.generation = generation;
        self.keys.update(id, &old_keys, &S::keys(object));
        Some(result)
    }

    pub(crate) fn remove(&mut self, id: S::Id) -> Option<Arc<Object<S>>> {
        let old = self.objects.remove(&id)?;
        self.reindex(id, Some(&old), None);
        Some(old)
    }

    pub(crate) fn remove_where(&mut self, matches: impl Fn(&Object<S>) -> bool) {
        for id in self.ids_where(matches) {
            self.remove(id);
        }
    }

    fn reindex(&mut self, id: S::Id, old: Option<&Object<S>>, new: Option<&Object<S>>) {
        let [old_name, new_name] = [old, new].map(|object| Some(object?.meta.name.as_str()));
        if S::IS_NAMED && old_name != new_name {
            if let Some(name) = old_name {
                self.names.remove(&(name.into(), Some(id)));
            }
            self.names.extend(new_name.map(|name| (Arc::from(name), Some(id))));
        }
        let [old_labels, new_labels] = [old, new].map(|object| {
            let labels = object.into_iter().flat_map(|object| object.meta.labels.iter());
            labels.map(|(key, value)| (key.to_owned(), value.to_owned())).collect::<Vec<_>>()
        });
        self.labels.update(id, &old_labels, &new_labels);
        let [old_keys, new_keys] = [old, new].map(|object| object.map(S::keys).unwrap_or_default());
        self.keys.update(id, &old_keys, &new_keys);
    }
}

impl<S: Spec> Default for Store<S> {
    fn default() -> Self {
        let (labels, keys) = (Index::new(), Index::new());
        Self { objects: OrdMap::new(), names: OrdSet::new(), labels, keys }
    }
}

/// A store is encoded as the list of its objects. Decoding rebuilds the indexes.
impl<S: Spec> Serialize for Store<S> {
    fn serialize<T: Serializer>(&self, serializer: T) -> Result<T::Ok, T::Error> {
        serialize_sequence(serializer, self.len(), self.iter())
    }
}

impl<'de, S: Spec> Deserialize<'de> for Store<S> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut store = Self::default();
        // Use `Vec<Box<_>>` to lower peak memory use. Each box is freed as soon as its object moves
        // into the store. A plain `Vec` would keep its memory for all objects until the loop ends.
        for object in Vec::<Box<Object<S>>>::deserialize(deserializer)? {
            store.put(object.meta.generation, *object);
        }
        Ok(store)
    }
}

/// Serialises `items` with an explicit length, so that the bytes do not depend on size hints.
fn serialize_sequence<T: Serializer>(
    serializer: T,
    len: usize,
    mut items: impl Iterator<Item: Serialize>,
) -> Result<T::Ok, T::Error> {
    use serde::ser::SerializeSeq as _;
    let mut sequence = serializer.serialize_seq(Some(len))?;
    items.try_for_each(|item| sequence.serialize_element(&item))?;
    sequence.end()
}

/// Makes a name unique by appending the end of an id: `web-1-3f2a9c0d77e1`.
pub(crate) fn name_with_id_suffix(name: &Name, id: &[u8; 16]) -> Name {
    let end: String = id[10..].iter().map(|byte| format!("{byte:02x}")).collect();
    let prefix: String = name.as_str().chars().take(NAME_LEN_MAX - end.len() - 1).collect();
    let text = format!("{}-{end}", prefix.trim_end_matches('-'));
    text.parse().expect("a valid name with a hex suffix is valid")
}
