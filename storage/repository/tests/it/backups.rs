//! Backup, restore, deduplication and sync.

use std::collections::BTreeSet;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::sync::mpsc;

use novacron_repository::store::StoreError;
use novacron_repository::{
    BackupRequest, DEFAULT_GRACE, DiskSource, Progress, Repository, RepositoryError,
};

use crate::support::{CHUNK, Fixture, TestDisk, directories, noise};

#[test]
fn every_backup_restores_after_random_writes_resizes_deletions_and_syncs() {
    let stores = directories();
    let (fixture, mirror) = (Fixture::new(&stores), Fixture::new(&stores));
    let mut seeds = 0..;
    let mut random = |bound: usize| {
        u32::from_le_bytes(noise(seeds.next().unwrap(), 4).try_into().unwrap()) as usize % bound
    };
    let (mut disk, mut parent, mut kept) = (TestDisk::new(0, 40), None, Vec::new());
    for round in 0..60 {
        for _ in 0..random(4) {
            let offset = random(disk.bytes.len());
            let length = random(disk.bytes.len() - offset + 1) >> random(4);
            match random(8) {
                0 => disk.write(offset, &vec![0; length]),
                1 => disk.write(offset, &vec![7; length]),
                2 => disk.bytes.resize(1 + random(60 * CHUNK), 0),
                3 => disk.dirty = None,
                _ => disk.write(offset, &noise(random(1 << 30), length)),
            }
        }
        let id = format!("a{round}");
        parent = Some(fixture.backup(&id, parent.as_ref(), &disk).unwrap());
        disk.dirty = Some(Vec::new());
        kept.push((id, disk.clone()));
        let ids = fixture.repository.list().unwrap();
        fixture
            .repository
            .sync_to(&mirror.repository, &unpinned(&ids), &Progress::default())
            .unwrap();
        if kept.len() > 3 {
            let (id, disk) = kept.remove(random(4));
            for fixture in [&fixture, &mirror] {
                fixture.assert_restores(&id, &disk);
                fixture.repository.delete(&id).unwrap();
                fixture.prune().unwrap();
            }
        }
    }
}

#[test]
fn unchanged_and_duplicate_chunks_are_not_stored_again() {
    let stores = directories();
    let (fixture, mut disk) = (Fixture::new(&stores), TestDisk::new(1, 40));
    let chunks = |bytes| bytes / CHUNK as u64;
    let first = fixture.backup("a1", None, &disk).unwrap();
    disk.write(16 * CHUNK - 2, b"two segments");
    let second = fixture.backup("a2", Some(&first), &disk).unwrap();
    assert_eq!((chunks(second.read_bytes), chunks(second.stored_bytes)), (2, 2));
    disk.dirty = None;
    let third = fixture.backup("a3", Some(&second), &disk).unwrap();
    assert_eq!((chunks(third.read_bytes), third.stored_bytes), (40, 0));
    assert_eq!([first, second, third].map(|it| it.disks[0].incremental), [false, true, false]);

    disk.bytes.rotate_left(5 * CHUNK);
    assert_eq!(chunks(fixture.backup("b1", None, &disk).unwrap().stored_bytes), 0);
    fixture.assert_restores("b1", &disk);
    let repeated = noise(2, CHUNK).repeat(40);
    assert_eq!(chunks(fixture.backup("c1", None, &repeated).unwrap().stored_bytes), 1);
}

#[test]
fn a_mostly_overwritten_pack_is_freed_with_the_old_backups() {
    let stores = directories();
    let (fixture, mut disk) = (Fixture::new(&stores), TestDisk::new(1, 8));
    let first = fixture.backup("a1", None, &disk).unwrap();
    disk.write(0, &noise(2, 7 * CHUNK));
    let second = fixture.backup("a2", Some(&first), &disk).unwrap();
    disk.dirty = Some(Vec::new());
    fixture.backup("a3", Some(&second), &disk).unwrap();
    fixture.repository.delete("a1").unwrap();
    fixture.repository.delete("a2").unwrap();
    assert_eq!(fixture.prune().unwrap().freed_bytes, first.stored_bytes);
    fixture.assert_restores("a3", &disk);
}

#[test]
fn frequent_backups_without_a_parent_do_not_hold_up_pruning() {
    let stores = directories();
    let fixture = Fixture::new(&stores);
    fixture.backup("a1", None, &TestDisk::new(1, 1)).unwrap();
    fixture.backup("a2", None, &TestDisk::new(2, 1)).unwrap();
    fixture.repository.delete("a1").unwrap();
    fixture.repository.prune(0, DEFAULT_GRACE, &Progress::default()).unwrap();
    assert_eq!(fixture.objects("marks/").len(), 1);
}

/// A disk of 6 GiB with one allocated MiB.
struct SparseDisk;

const ALLOCATED: Range<u64> = 5 << 30..(5 << 30) + (1 << 20);

impl DiskSource for SparseDisk {
    fn size(&self) -> u64 {
        6 << 30
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        assert!(ALLOCATED.contains(&offset));
        buffer.fill(9);
        Ok(())
    }

    fn allocated(&self, _: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        Ok(vec![ALLOCATED])
    }
}

#[test]
fn holes_are_neither_read_nor_written() {
    let stores = directories();
    let mut fixture = Fixture::new(&stores);
    fixture.repository = Repository::init(stores(), &fixture.key).unwrap();
    let manifest = fixture.backup("a1", None, &SparseDisk).unwrap();
    assert!(manifest.stored_bytes < 1_000, "{}", manifest.stored_bytes);
    let reader = fixture.repository.disk_reader(&manifest, "root").unwrap();
    assert_eq!(reader.allocated(0..u64::MAX).unwrap(), [ALLOCATED]);

    let (mut file, progress) = (tempfile::tempfile().unwrap(), Progress::default());
    fixture.repository.restore_to_file(&manifest, "root", &file, &progress).unwrap();
    assert_eq!([progress.done_bytes(), file.metadata().unwrap().len()], [6 << 30; 2]);
    assert!(std::os::unix::fs::MetadataExt::blocks(&file.metadata().unwrap()) < 100_000);
    let mut edge = [1; 2];
    file.seek(SeekFrom::Start(ALLOCATED.end - 1)).unwrap();
    file.read_exact(&mut edge).unwrap();
    assert_eq!(edge, [9, 0]);
}

#[test]
fn a_reader_returns_any_range() {
    let stores = directories();
    let (fixture, mut bytes) = (Fixture::new(&stores), noise(1, 70 * CHUNK + 17));
    bytes[15 * CHUNK..33 * CHUNK].fill(0);
    let manifest = fixture.backup("a1", None, &bytes).unwrap();
    let mut reader = fixture.repository.disk_reader(&manifest, "root").unwrap();
    for offset in (0..bytes.len()).step_by(7_001) {
        let mut part = [1; 9_000];
        reader.seek(SeekFrom::Start(offset as u64)).unwrap();
        let length = reader.read(&mut part).unwrap();
        assert!(part[..length] == bytes[offset..bytes.len().min(offset + 9_000)], "at {offset}");
    }
    assert_eq!(reader.read(&mut [0; 1]).unwrap(), 0);
    assert!(reader.read_at(bytes.size() - 1, &mut [0; 2]).is_err());
}

#[test]
fn all_parts_of_a_backup_are_encrypted_and_survive_a_sync() {
    let stores = directories();
    let (fixture, mirror) = (Fixture::new(&stores), Fixture::new(&stores));
    let (root, data, nvram) = (TestDisk::new(1, 20), noise(2, 100), noise(3, 5_000));
    let request = BackupRequest {
        verify: false,
        id: "a1",
        group: "a",
        created_ms: 1,
        parent: None,
        metadata: b"the VM's spec",
        disks: &[("root", &root), ("data", &data)],
        attachments: &[("nvram", &nvram), ("empty", &[])],
    };
    let progress = Progress::default();
    fixture.repository.backup(&request, &progress).unwrap();
    assert_eq!(progress.done_bytes(), progress.total_bytes());
    for object in [fixture.objects("packs/"), fixture.objects("backups/")].concat() {
        let secrets = [&root.bytes[..8], &nvram[..8], &request.metadata[..8]];
        assert!(
            !fixture.store.get(&object.key).unwrap().windows(8).any(|it| secrets.contains(&it))
        );
    }
    fixture.repository.set_protected("a1", true).unwrap();
    fixture.backup("a2", None, &root).unwrap();

    let (ids, mirror) = (fixture.repository.list().unwrap(), mirror.repository);
    assert_eq!(
        fixture.repository.sync_to(&mirror, &unpinned(&ids), &progress).unwrap().copied,
        ids
    );
    assert!(
        fixture.repository.sync_to(&mirror, &unpinned(&ids), &progress).unwrap().copied.is_empty()
    );
    assert_eq!(mirror.manifest("a2").unwrap().read_bytes, 0);
    let copy = mirror.manifest("a1").unwrap();
    assert_eq!((copy.created_ms, &copy.metadata[..]), (1, request.metadata));
    assert_eq!(mirror.attachment(&copy, "nvram").unwrap(), nvram);
    assert!(mirror.attachment(&copy, "empty").unwrap().is_empty());
    let mut restored = Vec::new();
    mirror.disk_reader(&copy, "data").unwrap().read_to_end(&mut restored).unwrap();
    assert_eq!(restored, data);
    assert!(matches!(mirror.delete("a1"), Err(RepositoryError::Protected(_))));
    mirror.set_protected("a1", false).unwrap();
    mirror.delete("a1").unwrap();
}

#[test]
fn a_sync_names_a_damaged_backup_and_copies_the_others() {
    let stores = directories();
    let (fixture, mirror) = (Fixture::new(&stores), Fixture::new(&stores).repository);
    fixture.backup("a1", None, &TestDisk::new(1, 3)).unwrap();
    fixture.flip(&fixture.objects("packs/")[0].key, 0);
    fixture.backup("b2", None, &TestDisk::new(2, 3)).unwrap();
    let ids = fixture.repository.list().unwrap();
    let report =
        fixture.repository.sync_to(&mirror, &unpinned(&ids), &Progress::default()).unwrap();
    assert_eq!(report.damaged[0].0, "a1");
    assert_eq!(mirror.list().unwrap(), ["b2"]);
}

#[test]
fn a_backup_locks_everything_that_it_needs() {
    let stores = directories();
    let (fixture, mut disk) = (Fixture::new(&stores), TestDisk::new(1, 20));
    let parent = fixture.backup("a1", None, &disk).unwrap();
    disk.write(0, b"changed");
    let (sender, requests) = mpsc::channel();
    let recording = fixture.intercept(move |_, request| {
        sender.send(request.strip_prefix("retain ").map(str::to_owned)).unwrap();
        Ok(())
    });
    recording.backup("a2", Some(&parent), &disk).unwrap();
    let mut needed = BTreeSet::from(["config".to_owned(), "backups/a2".to_owned()]);
    needed.extend(fixture.objects("packs/").into_iter().map(|pack| pack.key));
    assert_eq!(BTreeSet::from_iter(requests.try_iter().flatten()), needed);
}

#[test]
fn a_sync_fails_until_the_copy_is_locked() {
    let stores = directories();
    let (fixture, mirror) = (Fixture::new(&stores), Fixture::new(&stores));
    let ids = [fixture.backup("a1", None, &TestDisk::new(1, 1)).unwrap().id];
    let failing = mirror.intercept(|_, request| match request {
        "retain backups/a1" => Err(StoreError::Unavailable("timeout".into())),
        _ => Ok(()),
    });
    let sync = |to: &Fixture| {
        fixture.repository.sync_to(&to.repository, &unpinned(&ids), &Progress::default())
    };
    assert_eq!([&failing, &failing, &mirror].map(|to| sync(to).is_ok()), [false, false, true]);
}

#[test]
fn invalid_repeated_and_cancelled_requests_add_no_backup() {
    let stores = directories();
    let (fixture, disk) = (Fixture::new(&stores), TestDisk::new(1, 1));
    fixture.backup("a1", None, &disk).unwrap();
    assert!(matches!(fixture.backup("a1", None, &disk), Err(RepositoryError::BackupExists(_))));
    assert!(matches!(fixture.backup("../config", None, &disk), Err(RepositoryError::Invalid(_))));
    let progress = Progress::default();
    let backup = |disks: &[(&str, &dyn DiskSource)]| {
        let request = BackupRequest { id: "a2", disks, ..BackupRequest::default() };
        fixture.repository.backup(&request, &progress).unwrap_err().to_string()
    };
    assert!(backup(&[("root", &disk), ("root", &disk)]).contains("used twice"));
    progress.cancel();
    assert!(backup(&[("root", &disk)]).contains("cancelled"));
    assert_eq!(fixture.repository.list().unwrap(), ["a1"]);
}

fn unpinned(ids: &[String]) -> Vec<(String, Option<novacron_protocol::Digest>)> {
    ids.iter().map(|id| (id.clone(), None)).collect()
}

#[test]
fn estimate_of_a_sparse_disk_leaves_out_its_holes() {
    const DATA: u64 = 64 * CHUNK as u64;
    /// Has data only at its start, and notes the estimate when the backup is halfway through it.
    struct SparseDisk<'a>(&'a Progress, mpsc::Sender<Option<u64>>);
    impl DiskSource for SparseDisk<'_> {
        fn size(&self) -> u64 {
            100 * DATA
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.copy_from_slice(&noise(offset as usize, buffer.len()));
            Ok(())
        }

        fn allocated(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
            if range.start == DATA / 2 {
                self.1.send(self.0.estimated_bytes()).unwrap();
            }
            Ok(Vec::from_iter((range.start < DATA).then_some(range)))
        }
    }

    let (stores, progress) = (directories(), Progress::default());
    let (estimates_tx, estimates_rx) = mpsc::channel();
    let disk = SparseDisk(&progress, estimates_tx);
    let request =
        BackupRequest { id: "a1", group: "a", disks: &[("root", &disk)], ..Default::default() };
    Fixture::new(&stores).repository.backup(&request, &progress).unwrap();
    let estimate = estimates_rx.try_iter().last().flatten().unwrap();
    assert!((DATA..DATA * 11 / 10).contains(&estimate), "{estimate} for {DATA} bytes");
}
