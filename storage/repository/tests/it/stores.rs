//! The behaviour of every store, in a directory and on a MinIO server.

mod integrations;

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use novacron_repository::store::{DirectoryStore, ObjectStore, S3Config, S3Store, StoreError};

fn check_contract(store: &dyn ObjectStore) {
    assert_eq!(store.list("a"), Ok(Vec::new()));
    assert_eq!(store.size("a/one"), Ok(None));
    assert_eq!(store.get("a/one"), Err(StoreError::NotFound("a/one".into())));
    assert_eq!(store.get_range("a/one", 0, 1), Err(StoreError::NotFound("a/one".into())));
    for (key, text) in [("a/one", "old"), ("a/one", "012345"), ("a/b/empty", ""), ("ab/two", "2")] {
        store.put(key, text.as_bytes()).unwrap();
        assert_eq!(store.get(key).unwrap(), text.as_bytes());
        assert_eq!(store.size(key), Ok(Some(text.len() as u64)));
    }
    assert_eq!(store.get_range("a/one", 2, 3).unwrap(), b"234");
    for offset in [4, 6, 100] {
        assert_eq!(store.get_range("a/one", offset, 3), Err(StoreError::Truncated("a/one".into())));
    }
    let mut listed =
        Vec::from_iter(store.list("a/").unwrap().into_iter().map(|it| (it.key, it.size)));
    listed.sort();
    assert_eq!(listed, [("a/b/empty".into(), 0), ("a/one".into(), 6)]);
    for _ in 0..2 {
        store.delete("a/one").unwrap();
        assert_eq!(store.size("a/one"), Ok(None));
    }
    for key in ["", "/a", "../a", "a/../b", "a//b", "a?b"] {
        assert!(matches!(store.put(key, b""), Err(StoreError::Other(_))), "{key}");
        assert!(matches!(store.get(key), Err(StoreError::Other(_))), "{key}");
    }
}

#[test]
fn directory_meets_the_contract() {
    let new_store = crate::support::directories();
    check_contract(&*new_store());
}

#[test]
fn replaced_directory_is_an_outage_and_is_not_written() {
    let parent = tempfile::tempdir().unwrap();
    let root = parent.path().join("mount");
    let store = DirectoryStore::create(&root).unwrap();
    store.put("a/one", b"1").unwrap();
    let mode = |path: &str| fs::metadata(root.join(path)).unwrap().mode() & 0o777;
    assert_eq!(["", "a", "a/one"].map(mode), [0o700, 0o777, 0o644]);
    fs::rename(&root, parent.path().join("gone")).unwrap();
    fs::create_dir(&root).unwrap();
    let errors = [store.put("a/two", b"").err(), store.get("a/one").err(), store.list("a").err()];
    assert!(errors.iter().all(|it| matches!(it, Some(StoreError::Unavailable(_)))), "{errors:?}");
    assert_eq!(fs::read_dir(&root).unwrap().count(), 0);
}

#[test]
fn invalid_s3_settings_are_refused() {
    let config = |url: &str| S3Config { url: url.to_owned(), ..S3Config::default() };
    assert!(S3Store::new(config("http://[::1]:9000/bucket/a/b/")).is_ok());
    for url in ["http://host", "s3://bucket/a", "http://me:secret@host/b", "http://host/b?x", "b"] {
        assert!(S3Store::new(config(url)).is_err(), "{url}");
    }
    assert!(S3Store::new(S3Config { ca: Some("text".into()), ..config("https://h/b") }).is_err());
}
