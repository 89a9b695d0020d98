//! A prune frees the unused parts of packs, whatever happens meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use novacron_repository::store::StoreError;
use novacron_repository::{DiskSource as _, Progress};

use crate::support::{CHUNK, Fixture, NewStore, TestDisk, directories};

/// The disk of the deleted backup `a1`, with zeros in all but the `kept` chunks.
fn disk(kept: &[usize]) -> TestDisk {
    let mut disk = TestDisk::new(1, 8);
    for chunk in (0..8).filter(|chunk| !kept.contains(chunk)) {
        disk.write(chunk * CHUNK, &[0; CHUNK]);
    }
    disk
}

/// Of one pack of eight chunks, `a2` uses two, and `b3` of another VM a third.
fn sparse(stores: NewStore<'_>) -> Fixture {
    let fixture = Fixture::new(stores);
    let first = fixture.backup("a1", None, &TestDisk::new(1, 8)).unwrap();
    fixture.backup("b3", None, &disk(&[6])).unwrap();
    fixture.backup("a2", Some(&first), &disk(&[1, 2])).unwrap();
    fixture.repository.delete("a1").unwrap();
    fixture
}

fn stored_chunks(fixture: &Fixture) -> u64 {
    fixture.objects("packs/").iter().map(|it| it.size).sum::<u64>() / CHUNK as u64
}

/// Repeats `test` with `event` before the first request to the store, then before the second, and so on.
fn at_every_request(
    event: fn(&Fixture) -> Result<(), StoreError>,
    test: impl Fn(&Fixture, &Fixture),
) {
    let stores = directories();
    for at in 1..usize::MAX {
        let (fixture, happened) = (sparse(&stores), Arc::new(AtomicBool::new(false)));
        let (other, flag) = (fixture.clone(), Arc::clone(&happened));
        let hook = move |step, _: &str| {
            flag.fetch_or(step == at, Ordering::SeqCst);
            if step == at { event(&other) } else { Ok(()) }
        };
        test(&fixture, &fixture.intercept(hook));
        if !happened.load(Ordering::SeqCst) {
            return;
        }
    }
}

#[test]
fn pack_shrinks_with_each_deleted_backup_also_after_an_interrupted_prune() {
    at_every_request(
        |_| Err(StoreError::Unavailable("outage".to_owned())),
        |fixture, interrupted| {
            let _ = interrupted.prune();
            fixture.assert_restores("a2", &disk(&[1, 2]));
            for (id, kept, chunks) in [("a2", &[1, 2][..], 3), ("b3", &[6], 1)] {
                fixture.prune().unwrap();
                assert_eq!(stored_chunks(fixture), chunks);
                fixture.assert_restores(id, &disk(kept));
                fixture.repository.delete(id).unwrap();
            }
            fixture.prune().unwrap();
            assert_eq!([fixture.objects("packs/"), fixture.objects("marks/")], [[], []]);
        },
    );
}

#[test]
fn readers_continue_through_a_compaction() {
    let prune = |fixture: &Fixture| {
        fixture.repository.delete("a2").unwrap();
        assert_eq!(fixture.prune().unwrap().compacted_packs, 1);
        Ok(())
    };
    for is_compacted in [false, true] {
        at_every_request(prune, |fixture, reader| {
            if is_compacted {
                fixture.prune().unwrap();
            }
            reader.assert_restores("b3", &disk(&[6]));
            let (repository, mut bytes) = (&reader.repository, vec![1; 8 * CHUNK]);
            let manifest = repository.manifest("b3").unwrap();
            repository.disk_reader(&manifest, "root").unwrap().read_at(0, &mut bytes).unwrap();
            assert!(bytes == disk(&[6]).bytes);
            assert_eq!(
                repository.verify(&[manifest.id], &Progress::default()).unwrap().intact,
                ["b3"]
            );
        });
    }
}

#[test]
fn backup_that_reuses_a_pack_during_its_compaction_is_intact_or_fails() {
    let prune = |fixture: &Fixture| {
        fixture.repository.delete("a2").unwrap();
        fixture.prune().unwrap();
        Ok(())
    };
    at_every_request(prune, |fixture, writer| {
        let (parent, disk) = (fixture.repository.manifest("a2").unwrap(), disk(&[1, 2]));
        let first = writer.backup("a4", Some(&parent), &disk);
        first.or_else(|_| fixture.backup("a4", Some(&parent), &disk)).unwrap();
        fixture.assert_restores("a4", &disk);
    });
}

#[test]
fn verification_finds_damage_in_a_compacted_pack() {
    let stores = directories();
    let fixture = sparse(&stores);
    fixture.prune().unwrap();
    fixture.flip(&fixture.objects("packs/")[0].key, 0);
    let ids = fixture.repository.list().unwrap();
    let report = fixture.repository.verify(&ids, &Progress::default()).unwrap();
    assert_eq!([report.intact.len(), report.damaged.len(), report.damaged_packs.len()], [1; 3]);
}
