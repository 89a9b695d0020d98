//! Scopes, signatures and append-only access.

use std::sync::Arc;

use novacron_protocol::backup::keys::{KeyScope, SiteScope, SiteTag};
use novacron_protocol::backup::objects::ObjectAction;
use novacron_repository::store::{DirectoryStore, ObjectStore, ScopedStore, StoreError};
use novacron_repository::{BackupRequest, Progress, Repository, RepositoryKey, access};

use crate::support::noise;

fn site(name: &str) -> KeyScope {
    let project = "00000000-0000-0000-0000-000000000000".parse().unwrap();
    KeyScope::Site(SiteScope { project, cluster: 1, site: SiteTag::of(name), generation: 0 })
}

fn back_up(repository: &Repository, id: &str, seed: usize) {
    let disk = noise(seed, 1 << 16);
    let request =
        BackupRequest { id, group: "vm", disks: &[("root", &disk)], ..Default::default() };
    repository.backup(&request, &Progress::default()).unwrap();
}

fn new_store() -> (tempfile::TempDir, Arc<dyn ObjectStore>, RepositoryKey) {
    let (dir, key) = (tempfile::tempdir().unwrap(), RepositoryKey::generate());
    let store: Arc<dyn ObjectStore> = Arc::new(DirectoryStore::new(dir.path()));
    Repository::init(Arc::clone(&store), &key).unwrap();
    (dir, store, key)
}

#[test]
fn pruning_one_scope_leaves_the_others_intact() {
    let (_dir, store, key) = new_store();
    let scopes = [KeyScope::Unscoped, KeyScope::ControlPlane, site("a"), site("b")];
    let all = scopes.map(|scope| Repository::open_scope(Arc::clone(&store), &key, scope).unwrap());
    all.iter().for_each(|repository| back_up(repository, "same", 1));
    assert!(
        Repository::list_all(&*store)
            .unwrap()
            .into_keys()
            .eq(std::collections::BTreeSet::from(scopes))
    );
    for (at, repository) in all.iter().enumerate() {
        repository.delete("same").unwrap();
        let report =
            repository.prune(u64::MAX, std::time::Duration::ZERO, &Progress::default()).unwrap();
        assert_eq!((report.deleted_packs, report.stored_bytes), (1, 0));
        for other in &all[at + 1..] {
            assert_eq!(
                other.verify(&["same".into()], &Progress::default()).unwrap().intact,
                ["same"]
            );
        }
    }
}

#[test]
fn replaced_backup_fails_its_pin() {
    let (_dir, store, key) = new_store();
    let repository = Repository::open_scope(store, &key, site("a")).unwrap();
    back_up(&repository, "1", 1);
    let digest = Some(repository.manifest("1").unwrap().digest());
    repository.pinned_manifest("1", digest).unwrap();
    repository.delete("1").unwrap();
    back_up(&repository, "1", 2);
    assert!(repository.pinned_manifest("1", digest).unwrap_err().is_damage());
}

#[test]
fn host_cannot_hide_a_compacted_pack_but_can_repeat_an_upload() {
    let (_dir, store, _) = new_store();
    let (store, pack) = (
        ScopedStore::new(store, site("a")),
        "packs/0000000000000001/00000001-00000001-0000000000000001",
    );
    let put =
        |body: &[u8]| access::serve(&store, pack, ObjectAction::Put { len: 1 }, body).map(drop);
    assert_eq!([put(b"a"), put(b"a")], [Ok(()), Ok(())]);
    assert!(matches!(put(b"b"), Err(StoreError::Denied(_))));
    store.put(&format!("{pack}.2"), b"a").and_then(|()| store.delete(pack)).unwrap();
    assert!(matches!(put(b"b"), Err(StoreError::Denied(_))));
}
