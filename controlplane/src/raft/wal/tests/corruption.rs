//! Corruption is reported with the name of the affected file, and corrupt data is never returned.

use super::faulty_disk::{MemoryDisk, SeededRng, Survival};
use super::*;

/// Builds a WAL with several segments, a snapshot and an overwritten entry.
fn populated_wal() -> (MemoryDisk, LoadedLog) {
    let disk = MemoryDisk::default();
    let mut store = create_small(Arc::new(disk.clone()));
    for index in 1..=30 {
        store.append(&[sized_entry(index, 1, 700)], Some(hard(1, index - 1)));
        store.sync().unwrap();
    }
    let made = snapshot(12, 1, 900);
    store.snapshots().save(&made).unwrap();
    store.compact(&made.meta, LogIndex(12));
    store.append(&[entry(30, 2)], Some(hard(2, 29)));
    store.sync().unwrap();
    store.append(&[entry(31, 2)], Some(hard(2, 30)));
    store.sync().unwrap();
    let loaded = small_log(Arc::new(disk.clone())).load().unwrap();
    assert_eq!(loaded.entries.len(), 19);
    (disk, loaded)
}

fn copy_of(disk: &MemoryDisk) -> MemoryDisk {
    disk.after_power_cut(Survival::All, &mut SeededRng::new(1))
}

fn load(disk: &MemoryDisk) -> Result<LoadedLog, StoreError> {
    small_log(Arc::new(disk.clone())).load()
}

fn segments(disk: &MemoryDisk) -> Vec<String> {
    disk.names_now().into_iter().filter(|name| name.ends_with(".segment")).collect()
}

/// Lists a WAL's files, except preallocated and temporary ones. The caller should load the WAL
/// first, because loading deletes obsolete snapshot files.
pub(super) fn live_files(disk: &MemoryDisk) -> Vec<String> {
    let is_live = |name: &String| !name.starts_with("spare") && !name.ends_with(".new");
    disk.names_now().into_iter().filter(is_live).collect()
}

/// Flips a random bit of the file `name` on a copy of `disk`. Asserts that loading the WAL then
/// fails with an error that names the file.
pub(super) fn flip_a_bit(disk: &MemoryDisk, name: &str, rng: &mut SeededRng) {
    let bit = rng.below(disk.len_of(name) as u64 * 8);
    let damaged = copy_of(disk);
    damaged.damage(name, |bytes| bytes[bit as usize / 8] ^= 1 << (bit % 8));
    match load(&damaged) {
        Err(StoreError::Corrupt { detail, .. }) => {
            assert!(detail.contains(name), "{detail} for {name}, bit {bit}");
        }
        Err(StoreError::TooNew { .. }) if !name.ends_with(".segment") => {}
        other => panic!("{name}, bit {bit}: {other:?}"),
    }
}

#[test]
fn bit_flip_is_reported_with_file_name() {
    let (disk, _) = populated_wal();
    let mut rng = SeededRng::new(7);
    let names = live_files(&disk);
    assert!(names.len() >= 4, "{names:?}");
    for name in &names {
        (0..400).for_each(|_| flip_a_bit(&disk, name, &mut rng));
    }
}

#[test]
fn damaged_last_write_is_not_mistaken_for_torn_write() {
    let (disk, loaded) = populated_wal();
    let last = segments(&disk).pop().unwrap();
    let bytes = disk.read(&last).unwrap();
    let written = |sector: &[u8]| sector.iter().any(|byte| *byte != 0);
    let end = bytes.chunks(SECTOR_BYTES).rposition(written).unwrap();
    let damaged = copy_of(&disk);
    damaged.damage(&last, |bytes| bytes[end * SECTOR_BYTES + 100] ^= 4);
    let error = load(&damaged).unwrap_err().to_string();
    let named = format!("{last} at byte {}: a sector is damaged", end * SECTOR_BYTES);
    assert!(error.contains(&named), "{error}");
    assert!(error.contains("rejoin") && error.contains("from a backup"), "{error}");
    let torn = copy_of(&disk);
    torn.damage(&last, |bytes| bytes[end * SECTOR_BYTES..(end + 1) * SECTOR_BYTES].fill(0));
    assert_eq!(
        load(&torn).unwrap().entries.len(),
        loaded.entries.len() - 1,
        "a torn write is discarded"
    );
}

type Damage = fn(&MemoryDisk, &[String]);

#[test]
fn missing_data_is_reported() {
    let damages: [(&str, Damage); 7] = [
        ("is missing", |disk, segments| disk.remove(&segments[1]).unwrap()),
        ("previous segment is truncated", |disk, segments| {
            disk.damage(&segments[0], |bytes| {
                let end = bytes.chunks(SECTOR_BYTES).rposition(|s| s[8] != 0 || s[4] != 0).unwrap();
                let number = bytes[end * SECTOR_BYTES + 8];
                for sector in bytes.chunks_mut(SECTOR_BYTES).skip(1) {
                    if sector[8] == number {
                        sector.fill(0);
                    }
                }
            });
        }),
        ("header is missing", |disk, segments| {
            disk.damage(&segments[1], |bytes| bytes[..SECTOR_BYTES].fill(0));
        }),
        ("incomplete batch", |disk, segments| {
            disk.damage(&segments[1], |bytes| bytes[SECTOR_BYTES..2 * SECTOR_BYTES].fill(0));
        }),
        ("wrong length", |disk, segments| {
            disk.damage(&segments[0], |bytes| bytes.truncate(bytes.len() - SECTOR_BYTES));
        }),
        ("12-1.snapshot", |disk, _| {
            let names = disk.names_now();
            disk.remove(names.iter().find(|name| name.ends_with("snapshot")).unwrap()).unwrap();
        }),
        ("hard state backup", |disk, _| disk.remove("mark").unwrap()),
    ];
    for (named, damage) in damages {
        let (disk, _) = populated_wal();
        damage(&disk, &segments(&disk));
        let error = load(&disk).unwrap_err().to_string();
        assert!(error.contains(named), "{error} instead of {named}");
    }
}

#[test]
fn wal_without_newest_segments_is_rejected() {
    let (disk, _) = populated_wal();
    let all = segments(&disk);
    for name in &all[1..] {
        disk.remove(name).unwrap();
    }
    let error = load(&disk).unwrap_err().to_string();
    assert!(error.contains("missing"), "{error}");
    let (disk, _) = populated_wal();
    for name in segments(&disk) {
        disk.remove(&name).unwrap();
    }
    assert!(load(&disk).unwrap_err().to_string().contains("all segments are missing"));
}

#[test]
fn failed_fsync_is_never_retried() {
    let disk = MemoryDisk::default();
    let mut store = create_small(Arc::new(disk.clone()));
    store.append(&[entry(1, 1)], Some(hard(1, 0)));
    disk.fail();
    assert!(matches!(store.sync(), Err(StoreError::Failed(_))));
    disk.heal();
    assert!(
        matches!(store.sync(), Err(StoreError::Failed(_))),
        "the kernel may have dropped the dirty page"
    );
    store.append(&[entry(2, 1)], None);
    assert!(matches!(store.sync(), Err(StoreError::Failed(_))));
    let found = load(&disk.after_power_cut(Survival::None, &mut SeededRng::new(1))).unwrap();
    assert_eq!(found, LoadedLog::default());
}
