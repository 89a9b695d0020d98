//! The objects of one key scope. `KIND/NAME` is stored as `KIND/SCOPE/NAME`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use novacron_protocol::backup::keys::KeyScope;

use super::{ObjectInfo, ObjectStore, StoreError};

/// A view of a repository's store. All scopes share the objects that are in no folder.
#[derive(Debug)]
pub struct ScopedStore {
    store: Arc<dyn ObjectStore>,
    scope: KeyScope,
}

impl ScopedStore {
    pub fn new(store: Arc<dyn ObjectStore>, scope: KeyScope) -> Self {
        Self { store, scope }
    }

    fn path(&self, key: &str) -> String {
        match key.split_once('/').filter(|_| self.scope != KeyScope::Unscoped) {
            Some((kind, name)) => format!("{kind}/{}/{name}", self.scope),
            None => key.to_owned(),
        }
    }
}

/// Splits a key of the whole store into its scope, its folder, and the name in that folder.
fn split(key: &str) -> Option<(KeyScope, &str, &str)> {
    let (kind, rest) = key.split_once('/')?;
    let scoped =
        rest.split_once('/').and_then(|(scope, name)| Some((scope.parse().ok()?, kind, name)));
    scoped.filter(|it| it.0 != KeyScope::Unscoped).or(Some((KeyScope::Unscoped, kind, rest)))
}

/// Lists the names in `folder` for all scopes at once.
pub(crate) fn list_by_scope(
    store: &dyn ObjectStore,
    folder: &str,
    is_wanted: impl Fn(&str) -> bool,
) -> Result<BTreeMap<KeyScope, BTreeSet<String>>, StoreError> {
    let (objects, mut all) = (store.list(folder)?, BTreeMap::<_, BTreeSet<_>>::new());
    for (scope, _, name) in
        objects.iter().filter_map(|it| split(&it.key)).filter(|it| is_wanted(it.2))
    {
        all.entry(scope).or_default().insert(name.to_owned());
    }
    Ok(all)
}

impl ObjectStore for ScopedStore {
    fn put(&self, key: &str, bytes: &[u8]) -> Result<(), StoreError> {
        self.store.put(&self.path(key), bytes)
    }

    fn get(&self, key: &str) -> Result<Vec<u8>, StoreError> {
        self.store.get(&self.path(key))
    }

    fn get_range(&self, key: &str, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        self.store.get_range(&self.path(key), offset, len)
    }

    fn size(&self, key: &str) -> Result<Option<u64>, StoreError> {
        self.store.size(&self.path(key))
    }

    fn list(&self, folder: &str) -> Result<Vec<ObjectInfo>, StoreError> {
        let objects = self.store.list(&self.path(&format!("{}/", folder.trim_end_matches('/'))))?;
        let own = |object: ObjectInfo| {
            let (_, kind, name) = split(&object.key).filter(|it| it.0 == self.scope)?;
            Some(ObjectInfo { key: format!("{kind}/{name}"), ..object })
        };
        Ok(objects.into_iter().filter_map(own).collect())
    }

    fn delete(&self, key: &str) -> Result<(), StoreError> {
        self.store.delete(&self.path(key))
    }

    fn retain(&self, key: &str) -> Result<(), StoreError> {
        self.store.retain(&self.path(key))
    }

    fn is_locked(&self, key: &str) -> Result<bool, StoreError> {
        self.store.is_locked(&self.path(key))
    }
}
