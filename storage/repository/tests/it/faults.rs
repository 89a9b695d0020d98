//! Damage, outages, crashes and races, on any kind of store.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};

use novacron_repository::store::StoreError;
use novacron_repository::{
    BackupRequest, DEFAULT_GRACE, Manifest, Progress, Repository, RepositoryError, RepositoryKey,
    VerifyReport,
};
use parking_lot::Mutex;

use crate::support::{CHUNK, Fixture, NewStore, TestDisk, noise};

macro_rules! cases {
    ($($name:ident,)*) => {
        /// Runs every case on the stores that `new_store` creates.
        pub(crate) fn run_all(new_store: NewStore<'_>) {
            $($name(new_store);)*
        }

        mod directory {
            $(#[test]
            fn $name() {
                super::$name(&crate::support::directories());
            })*
        }
    };
}

cases! {
    a_wrong_key_is_told_apart_from_a_damaged_config,
    a_bad_pack_is_named_and_not_reused,
    the_backup_after_a_failed_read_replaces_all_damaged_packs,
    a_verifying_backup_reuses_no_damage_that_nobody_has_read,
    a_missing_pack_or_damaged_index_is_replaced_without_verification,
    damage_outside_a_backups_chunks_leaves_it_intact,
    a_damaged_manifest_is_named_and_stops_pruning,
    a_backup_resumes_after_a_full_store_or_an_outage,
    a_backup_killed_at_any_step_is_complete_or_absent,
    a_prune_killed_at_any_step_loses_nothing,
    a_prune_at_any_step_of_a_backup_loses_nothing,
    a_commit_at_any_step_of_a_prune_loses_nothing,
    packs_are_deleted_only_after_the_grace_period,
}

fn verify(fixture: &Fixture) -> VerifyReport {
    fixture.repository.verify(&fixture.repository.list().unwrap(), &Progress::default()).unwrap()
}

/// Fails every request from step `last` on, which leaves the store as a killed process would.
fn killed_at(fixture: &Fixture, last: usize) -> Fixture {
    fixture.intercept(move |step, _| {
        if step < last { Ok(()) } else { Err(StoreError::Unavailable("killed".into())) }
    })
}

/// Returns a repository whose only backup was deleted, and that backup's disk with a change.
fn with_deleted_parent(new_store: NewStore<'_>) -> (Fixture, Manifest, TestDisk) {
    let (fixture, mut disk) = (Fixture::new(new_store), TestDisk::new(1, 3));
    let parent = fixture.backup("a1", None, &disk).unwrap();
    fixture.repository.delete("a1").unwrap();
    disk.write(0, b"changed");
    (fixture, parent, disk)
}

fn a_wrong_key_is_told_apart_from_a_damaged_config(new_store: NewStore<'_>) {
    let (fixture, other) = (Fixture::new(new_store), RepositoryKey::generate());
    let open = |key| Repository::open(fixture.store.clone(), key).unwrap_err().to_string();
    assert!(open(&other).starts_with("wrong key"));
    let again = Repository::init(fixture.store.clone(), &other);
    assert!(matches!(again, Err(RepositoryError::AlreadyInitialized)));
    fixture.flip("config", 30);
    assert!(open(&fixture.key).starts_with("config is damaged"));
    assert!(matches!(Repository::open(new_store(), &other), Err(RepositoryError::NotInitialized)));
}

fn a_bad_pack_is_named_and_not_reused(new_store: NewStore<'_>) {
    for problem in ["fails authentication", "is truncated", "is missing"] {
        let fixture = Fixture::new(new_store);
        let (disk, other) = (TestDisk::new(1, 12), TestDisk::new(2, 3));
        let parent = fixture.backup("a1", None, &disk).unwrap();
        fixture.backup("b1", None, &other).unwrap();
        let pack = fixture.objects("packs/").remove(0).key;
        match problem {
            "is missing" => fixture.store.delete(&pack).unwrap(),
            "is truncated" => {
                fixture.store.put(&pack, &fixture.store.get(&pack).unwrap()[..9_000]).unwrap();
            }
            _ => fixture.flip(&pack, 9_000),
        }

        let report = verify(&fixture);
        assert_eq!(report.intact, ["b1"]);
        for error in [&report.damaged[0].1, &fixture.restore("a1").unwrap_err()] {
            let text = error.to_string();
            assert!(text.contains(&pack) && text.contains(problem), "{text}");
        }
        fixture.prune().unwrap();
        fixture.backup("c1", None, &disk).unwrap();
        let next = fixture.backup("a2", Some(&parent), &disk).unwrap();
        assert_eq!(next.read_bytes, 8 * CHUNK as u64);
        for (id, disk) in [("a2", &disk), ("b1", &other), ("c1", &disk)] {
            fixture.assert_restores(id, disk);
        }
    }
}

/// Stores `a1`, and damages five of its packs.
fn with_damaged_packs(new_store: NewStore<'_>) -> (Fixture, Manifest, TestDisk) {
    let (fixture, disk) = (Fixture::new(new_store), TestDisk::new(1, 48));
    let parent = fixture.backup("a1", None, &disk).unwrap();
    fixture.objects("packs/").iter().take(5).for_each(|pack| fixture.flip(&pack.key, 9_000));
    (fixture, parent, disk)
}

fn the_backup_after_a_failed_read_replaces_all_damaged_packs(new_store: NewStore<'_>) {
    for is_random_access in [false, true] {
        let (fixture, parent, disk) = with_damaged_packs(new_store);
        let mut reader = fixture.repository.disk_reader(&parent, "root").unwrap();
        match is_random_access {
            true => drop(io::copy(&mut reader, &mut io::sink()).unwrap_err()),
            false => drop(fixture.restore("a1").unwrap_err()),
        }
        fixture.backup("a2", Some(&parent), &disk).unwrap();
        fixture.assert_restores("a2", &disk);
    }
}

fn a_verifying_backup_reuses_no_damage_that_nobody_has_read(new_store: NewStore<'_>) {
    for has_parent in [false, true] {
        let ((fixture, parent, disk), progress) =
            (with_damaged_packs(new_store), Progress::default());
        let request = BackupRequest {
            id: "a2",
            group: "a",
            parent: has_parent.then_some(&parent),
            verify: true,
            disks: &[("root", &disk)],
            ..BackupRequest::default()
        };
        fixture.repository.backup(&request, &progress).unwrap();
        fixture.assert_restores("a2", &disk);
        let report =
            fixture.repository.find_damage(&["a1".into(), "a2".into()], &progress).unwrap();
        assert_eq!((report.intact, report.damaged[0].0.as_str()), (vec!["a2".into()], "a1"));
    }
}

fn a_missing_pack_or_damaged_index_is_replaced_without_verification(new_store: NewStore<'_>) {
    for missing in [true, false] {
        let (fixture, mut disk) = (Fixture::new(new_store), TestDisk::new(1, 8));
        let parent = fixture.backup("a1", None, &disk).unwrap();
        let [chunks, index] = &fixture.objects("packs/")[..] else { panic!("expected two packs") };
        if missing {
            fixture.store.delete(&chunks.key).unwrap();
        } else {
            fixture.flip(&index.key, 0);
            disk.write(0, b"changed");
        }
        fixture.backup("a2", Some(&parent), &disk).unwrap();
        fixture.assert_restores("a2", &disk);
    }
}

fn damage_outside_a_backups_chunks_leaves_it_intact(new_store: NewStore<'_>) {
    for offset in [-1, -4, -50] {
        let (fixture, disk) = (Fixture::new(new_store), TestDisk::new(1, 3));
        fixture.backup("a1", None, &disk).unwrap();
        let pack = fixture.objects("packs/").remove(0).key;
        fixture.flip(&pack, offset);
        let report = verify(&fixture);
        assert_eq!((report.intact, report.damaged_packs), (vec!["a1".into()], vec![pack]));
        fixture.assert_restores("a1", &disk);
    }
}

fn a_damaged_manifest_is_named_and_stops_pruning(new_store: NewStore<'_>) {
    let (fixture, disk) = (Fixture::new(new_store), TestDisk::new(1, 3));
    fixture.backup("a1", None, &disk).unwrap();
    fixture.flip("backups/a1", 5);
    fixture.backup("b1", None, &disk).unwrap();
    assert_eq!(verify(&fixture).intact, ["b1"]);
    assert!(fixture.prune().unwrap_err().to_string().starts_with("backups/a1 is damaged"));
    // A valid manifest under another name is damage too.
    fixture.store.put("backups/a1", &fixture.store.get("backups/b1").unwrap()).unwrap();
    assert!(fixture.restore("a1").unwrap_err().is_damage());
    fixture.repository.delete("a1").unwrap();
    assert_eq!(fixture.prune().unwrap().deleted_packs, 1);
    fixture.assert_restores("b1", &disk);
}

fn a_backup_resumes_after_a_full_store_or_an_outage(new_store: NewStore<'_>) {
    let faults = [
        (StoreError::Full("quota".into()), "full", false),
        (StoreError::Unavailable("timeout".into()), "unreachable", true),
    ];
    for (fault, name, transient) in faults {
        let (fixture, old) = (Fixture::new(new_store), TestDisk::new(1, 3));
        let parent = fixture.backup("a1", None, &old).unwrap();
        let puts = AtomicUsize::new(0);
        let failing = fixture.intercept(move |_, request| {
            let fails = request.starts_with("put") && puts.fetch_add(1, Ordering::SeqCst) == 4;
            if fails { Err(fault.clone()) } else { Ok(()) }
        });
        let mut disk = TestDisk::new(2, 48);
        let error = failing.backup("a2", Some(&parent), &disk).unwrap_err();
        assert!(error.to_string().contains(name) && error.is_transient() == transient, "{error}");
        assert_eq!(fixture.repository.list().unwrap(), ["a1"]);

        disk.write(0, b"the guest kept running");
        let resumed = fixture.backup("a3", Some(&parent), &disk).unwrap();
        assert!(resumed.stored_bytes < 19 * CHUNK as u64, "{}", resumed.stored_bytes);
        fixture.assert_restores("a1", &old);
        fixture.assert_restores("a3", &disk);
    }
}

fn a_backup_killed_at_any_step_is_complete_or_absent(new_store: NewStore<'_>) {
    let (fixture, old) = (Fixture::new(new_store), TestDisk::new(0, 3));
    let parent = fixture.backup("a1", None, &old).unwrap();
    for step in 1.. {
        let mut disk = old.clone();
        disk.write(0, &noise(step, 100));
        let outcome = killed_at(&fixture, step).backup("a2", Some(&parent), &disk);
        if outcome.is_ok() || fixture.repository.list().unwrap().len() == 2 {
            fixture.assert_restores("a2", &disk);
            fixture.repository.delete("a2").unwrap();
        }
        let report = fixture.repository.prune(u64::MAX, Duration::ZERO, &Progress::default());
        assert_eq!(report.unwrap().stored_bytes, parent.stored_bytes);
        fixture.assert_restores("a1", &old);
        match outcome {
            Ok(_) => break,
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
}

fn a_prune_killed_at_any_step_loses_nothing(new_store: NewStore<'_>) {
    let (fixture, kept) = (Fixture::new(new_store), TestDisk::new(0, 3));
    let kept_bytes = fixture.backup("b1", None, &kept).unwrap().stored_bytes;
    for step in 1.. {
        let disk = TestDisk::new(step, 10);
        let parent = fixture.backup("a1", None, &disk).unwrap();
        fixture.repository.delete("a1").unwrap();
        let outcome = killed_at(&fixture, step).prune();
        fixture.backup("a2", Some(&parent), &disk).unwrap();
        fixture.prune().unwrap();
        fixture.assert_restores("a2", &disk);
        fixture.assert_restores("b1", &kept);
        fixture.repository.delete("a2").unwrap();
        assert_eq!(fixture.prune().unwrap().stored_bytes, kept_bytes);
        assert_eq!(fixture.objects("marks/"), []);
        if outcome.is_ok() {
            break;
        }
    }
}

/// Checks that backup `a2` is intact, or failed cleanly and succeeds when it is repeated.
fn assert_race_is_harmless(
    (fixture, parent, disk): &(Fixture, Manifest, TestDisk),
    outcome: Result<Manifest, RepositoryError>,
) {
    if let Err(error) = outcome {
        assert!(matches!(error, RepositoryError::PruneConflict), "{error}");
        fixture.backup("a2", Some(parent), disk).unwrap();
    }
    fixture.prune().unwrap();
    fixture.assert_restores("a2", disk);
}

fn a_prune_at_any_step_of_a_backup_loses_nothing(new_store: NewStore<'_>) {
    // The second prune's clock is so far ahead that it takes the backup for dead.
    for now_ms in [0, u64::MAX] {
        let mut conflicts = 0;
        for prune_step in 1.. {
            let setup @ (fixture, parent, disk) = &with_deleted_parent(new_store);
            let (repository, (pruned, reports)) = (fixture.repository.clone(), mpsc::channel());
            let racing = fixture.intercept(move |step, _| {
                if step == prune_step {
                    let report = repository.prune(now_ms, Duration::ZERO, &Progress::default());
                    pruned.send(report.unwrap()).unwrap();
                }
                Ok(())
            });
            let outcome = racing.backup("a2", Some(parent), disk);
            conflicts += usize::from(outcome.is_err());
            assert_race_is_harmless(setup, outcome);
            if reports.try_recv().is_err() {
                break;
            }
        }
        assert!(conflicts > 0);
    }
}

fn a_commit_at_any_step_of_a_prune_loses_nothing(new_store: NewStore<'_>) {
    for pauses in [&["put pending/"][..], &["put backups/"], &["put pending/", "put backups/"]] {
        for commit_step in 1.. {
            let setup @ (fixture, parent, disk) = &with_deleted_parent(new_store);
            // Dropping `resume` ends all pauses. The end of the backup closes `events`.
            let ((paused, events), (resume, resumed)) = (mpsc::channel(), mpsc::channel::<()>());
            let resumed = Mutex::new(resumed);
            let writer = fixture.intercept(move |_, request| {
                if pauses.iter().any(|pause| request.starts_with(pause)) {
                    let _ = paused.send(());
                    let _ = resumed.lock().recv();
                }
                Ok(())
            });
            let (parent, disk) = (parent.clone(), disk.clone());
            let backup = thread::spawn(move || writer.backup("a2", Some(&parent), &disk));
            events.recv().unwrap();

            let channels = Arc::new(Mutex::new(Some((resume, events))));
            let shared = Arc::clone(&channels);
            let advance = AtomicBool::new(pauses.len() == 2);
            let pruner = fixture.intercept(move |step, request| {
                // The backup passes its check for marks just before the first one is written.
                if request.starts_with("put marks/")
                    && advance.swap(false, Ordering::SeqCst)
                    && let Some((resume, events)) = &*shared.lock()
                {
                    resume.send(()).unwrap();
                    events.recv().unwrap();
                }
                if let Some((resume, events)) = shared.lock().take_if(|_| step == commit_step) {
                    drop(resume);
                    events.iter().for_each(drop);
                }
                Ok(())
            });
            pruner.prune().unwrap();
            let prune_ended_first = channels.lock().take().is_some();
            assert_race_is_harmless(setup, backup.join().unwrap());
            if prune_ended_first {
                break;
            }
        }
    }
}

fn packs_are_deleted_only_after_the_grace_period(new_store: NewStore<'_>) {
    let (fixture, parent, _) = with_deleted_parent(new_store);
    let day_ms = DEFAULT_GRACE.as_millis() as u64;
    let prune = |now_ms| fixture.repository.prune(now_ms, DEFAULT_GRACE, &Progress::default());
    let written_ms = fixture.objects("packs/")[0].modified_ms;
    assert_eq!(prune(written_ms + day_ms - 1).unwrap().waiting_packs, 1);
    assert_eq!(fixture.objects("marks/"), [], "an interrupted backup could still resume");
    assert_eq!(prune(written_ms + day_ms).unwrap().waiting_packs, 1);
    let marked_ms = fixture.objects("marks/")[0].modified_ms;
    assert_eq!(prune(marked_ms + day_ms - 1).unwrap().freed_bytes, 0);
    assert_eq!(prune(marked_ms + day_ms).unwrap().freed_bytes, parent.stored_bytes);
    assert_eq!((fixture.objects("packs/"), fixture.objects("marks/")), (vec![], vec![]));
}
