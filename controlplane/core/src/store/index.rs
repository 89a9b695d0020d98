//! A copy-on-write secondary index over stored resources.

use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};

/// A secondary index: maps a key, such as a label, to the ids of the resources with that key. Keys
/// without resources are removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Index<K: Ord, Id: Ord>(OrdMap<K, OrdSet<Id>>);

impl<K: Ord + Clone, Id: Ord + Copy> Index<K, Id> {
    pub(super) fn new() -> Self {
        Self(OrdMap::new())
    }

    pub(super) fn get(&self, key: &K) -> Option<&OrdSet<Id>> {
        self.0.get(key)
    }

    pub(super) fn counts(&self) -> impl Iterator<Item = (&K, usize)> {
        self.0.iter().map(|(key, ids)| (key, ids.len()))
    }

    pub(super) fn range(&self, keys: RangeInclusive<K>) -> impl DoubleEndedIterator<Item = &Id> {
        self.0.range(keys).flat_map(|(_, ids)| ids)
    }

    /// Updates the index after the keys of resource `id` have changed from `old` to `new`.
    pub(super) fn update(&mut self, id: Id, old: &[K], new: &[K]) {
        if old == new {
            return;
        }
        for key in old.iter().filter(|key| !new.contains(key)) {
            let Some(ids) = self.0.get_mut(key) else { continue };
            ids.remove(&id);
            if ids.is_empty() {
                self.0.remove(key);
            }
        }
        for key in new.iter().filter(|key| !old.contains(key)) {
            self.0.entry(key.clone()).or_default().insert(id);
        }
    }
}
