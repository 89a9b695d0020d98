//! A copy-on-write secondary index over stored resources.

use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};

/// A secondary index: maps a key, such as a label, to the ids of the resources with that key. Keys
/// without resources are removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Index<K: Ord, Id: Ord>(OrdMap<K, IdSet<Id>>);

/// The ids under one key. Many keys, such as MAC addresses, have only one id, for which a tree
/// would take 300 bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum IdSet<Id: Ord> {
    One(Id),
    /// At least two ids.
    Many(OrdSet<Id>),
}

impl<Id: Ord + Copy> IdSet<Id> {
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Id> {
        let (one, many) = match self {
            Self::One(id) => (Some(id), None),
            Self::Many(ids) => (None, Some(ids)),
        };
        one.into_iter().chain(many.into_iter().flatten())
    }

    pub(super) fn to_tree(&self) -> OrdSet<Id> {
        match self {
            Self::One(id) => OrdSet::unit(*id),
            Self::Many(ids) => ids.clone(),
        }
    }
}

impl<K: Ord + Clone, Id: Ord + Copy> Index<K, Id> {
    pub(super) fn new() -> Self {
        Self(OrdMap::new())
    }

    pub(super) fn get(&self, key: &K) -> Option<&IdSet<Id>> {
        self.0.get(key)
    }

    pub(super) fn counts(&self) -> impl Iterator<Item = (&K, usize)> {
        self.0.iter().map(|(key, ids)| (key, ids.to_tree().len()))
    }

    pub(super) fn keys_in(&self, keys: RangeInclusive<K>) -> impl DoubleEndedIterator<Item = &K> {
        self.0.range(keys).map(|(key, _)| key)
    }

    pub(super) fn range(&self, keys: RangeInclusive<K>) -> impl DoubleEndedIterator<Item = &Id> {
        self.0.range(keys).flat_map(|(_, ids)| ids.iter())
    }

    /// Updates the index after the keys of resource `id` have changed from `old` to `new`.
    pub(super) fn update(&mut self, id: Id, old: &[K], new: &[K]) {
        if old == new {
            return;
        }
        for key in old.iter().filter(|key| !new.contains(key)) {
            let Some(set) = self.0.get_mut(key) else { continue };
            match set {
                IdSet::One(only) if *only == id => _ = self.0.remove(key),
                IdSet::One(_) => {}
                IdSet::Many(ids) => {
                    ids.remove(&id);
                    if let Some(&only) = ids.get_min().filter(|_| ids.len() == 1) {
                        *set = IdSet::One(only);
                    }
                }
            }
        }
        for key in new.iter().filter(|key| !old.contains(key)) {
            let set = self.0.entry(key.clone()).or_insert(IdSet::One(id));
            match set {
                IdSet::One(only) if *only == id => {}
                IdSet::One(only) => *set = IdSet::Many([*only, id].into_iter().collect()),
                IdSet::Many(ids) => _ = ids.insert(id),
            }
        }
    }
}
