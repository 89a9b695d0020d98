//! Tests of the store on real files.

use std::ops::Range;
use std::process::Command;

use novacron_protocol::MemberId;
use novacron_protocol::wire::telemetry::{BatchBuilder, Layout, MISSING, MetricKind};
use tempfile::{TempDir, tempdir};

use super::rollup::HOUR_MS;
use super::*;

const A: Peer = Peer::Member(MemberId(1));
const B: Peer = Peer::Member(MemberId(2));
/// 144 rows per day.
const STEP_MS: u64 = HOUR_MS / 6;

fn at(row: u64) -> Timestamp {
    Timestamp(20_000 * DAY_MS + row * STEP_MS)
}

fn span(rows: Range<u64>) -> TimeSpan {
    TimeSpan { after: at(rows.start), through: at(rows.end) }
}

fn vm(id: u64) -> VmId {
    format!("{id:032x}").parse().unwrap()
}

fn key(name: &str, vm: Option<VmId>) -> SeriesKey {
    SeriesKey { metric: Metric::new(name, &[("device", "vda")], MetricKind::Gauge, 0).unwrap(), vm }
}

/// A row with a counter that resets, noise with gaps, and a VM that changes every 100 rows.
fn row(index: u64) -> Batch {
    let noise = index.pow(3).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(17) as i64;
    let mut row = BatchBuilder::default();
    row.push(key("count", None), (index % 4 * 10 + 1) as i64);
    row.push(key("noise", None), if index % 7 == 3 { MISSING } else { noise });
    row.push(key("vm", Some(vm(index / 100))), index as i64);
    row.finish(span(index..index + 1)).unwrap()
}

fn open(dir: &TempDir) -> Store {
    Store::open(dir.path(), StoreOptions { block_rows: 64, ..StoreOptions::default() }).unwrap()
}

fn fill(store: &Store, source: Peer, rows: impl Iterator<Item = u64>) {
    for index in rows {
        store.append(source, Tier::Raw, &row(index)).unwrap();
    }
}

fn settle(store: &Store, now: Timestamp) {
    assert!((0..100).any(|_| !store.maintain(now, ByteCount::ZERO).unwrap()));
}

fn flatten(batches: impl IntoIterator<Item = Batch>) -> Vec<(Timestamp, SeriesKey, i64)> {
    let mut samples = Vec::new();
    for batch in batches {
        for (at, values) in batch.rows() {
            let row = batch.layout().iter().zip(values).filter(|(_, value)| **value != MISSING);
            samples.extend(row.map(|(key, value)| (at, key.clone(), *value)));
        }
    }
    samples
}

fn scan(store: &Store, source: Peer, name: &str, span: TimeSpan) -> (Vec<HourSummary>, Vec<i64>) {
    let (mut hours, mut values) = (Vec::new(), Vec::new());
    let result = store.scan(source, name, span, &|_| true, &mut |_, data| {
        hours.extend_from_slice(data.hours);
        values.extend_from_slice(data.values);
        ControlFlow::Continue(())
    });
    result.unwrap();
    (hours, values)
}

#[track_caller]
fn assert_holds(store: &Store, source: Peer, rows: Range<u64>) {
    assert_eq!(store.coverage(source, Tier::Raw).spans(), [span(rows.clone())]);
    let batches = store.read(source, Tier::Raw, TimeSpan::ALL, usize::MAX).unwrap();
    assert_eq!(flatten(batches), flatten(rows.clone().map(row)));
    assert_eq!(flatten(store.latest(source)), flatten([row(rows.end - 1)]));
    let expected: Vec<i64> = rows.map(|index| index as i64).collect();
    assert_eq!(scan(store, source, "vm", TimeSpan::ALL).1, expected);
}

fn first_block(store: &Store) -> PathBuf {
    store.dir.join("member-1/0.raw")
}

#[test]
fn shuffled_and_repeated_rows_read_back_exactly_at_every_stage() {
    let (dir, host) = (tempdir().unwrap(), Peer::Host(vm(9).to_string().parse().unwrap()));
    let store = open(&dir);
    fill(&store, host, (0..40).map(|index| index * 37 % 250).chain((0..250).rev()));
    assert_holds(&store, host, 0..250);
    let unsealed = store.stats().disk_bytes;
    settle(&store, at(250));
    assert!(store.stats().disk_bytes < unsealed);
    store.flush().unwrap();

    let store = open(&dir);
    assert_holds(&store, host, 0..250);
    fill(&store, host, 240..260);
    store.compact().unwrap();
    assert_holds(&open(&dir), host, 0..260);
    assert_eq!(store.stats().samples, flatten((0..260).map(row)).len() as u64);
    assert_eq!(scan(&store, host, "vm", span(99..102)).1, [99, 100, 101]);
    assert_eq!((store.sources_of(vm(2)), store.sources_of(vm(3))), (vec![host], vec![]));

    store.remove(host).unwrap();
    assert!(store.sources().is_empty() && open(&dir).sources().is_empty());
}

#[test]
fn paged_copy_preserves_holes() {
    for samples_max in [1, 50] {
        let dir = tempdir().unwrap();
        let store = open(&dir);
        fill(&store, A, (90..120).chain(0..50));
        let mut rest = TimeSpan::ALL;
        while rest.after < at(120) {
            let page = store.read(A, Tier::Raw, rest, samples_max).unwrap();
            let size: usize = page.iter().map(|batch| batch.values().len()).sum();
            assert!((1..=samples_max.max(4)).contains(&size));
            for batch in page {
                store.append(B, Tier::Raw, &batch).unwrap();
                rest.after = batch.span().through;
            }
        }
        assert_eq!(store.coverage(B, Tier::Raw).spans(), [span(0..50), span(90..120)]);
        fill(&store, B, 50..90);
        assert_holds(&store, B, 0..120);
    }
}

#[test]
fn torn_write_loses_only_its_rows() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    fill(&store, A, 0..40);
    settle(&store, at(40));
    settle(&store, at(41));
    assert_holds(&open(&dir), A, 0..40);
    let bytes = fs::read(first_block(&store)).unwrap();
    fs::write(first_block(&store), &bytes[..bytes.len() - 1]).unwrap();

    let store = open(&dir);
    assert_holds(&store, A, 0..32);
    fill(&store, A, 0..50);
    store.flush().unwrap();
    assert_holds(&open(&dir), A, 0..50);
}

#[test]
fn any_damaged_byte_costs_one_block_that_can_be_refilled() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    for (source, rows) in [(A, 0..4), (A, 4..6), (B, 0..2)] {
        fill(&store, source, rows);
        store.compact().unwrap();
    }
    let intact = fs::read(first_block(&store)).unwrap();
    for position in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[position] ^= 0x10;
        fs::write(first_block(&store), bytes).unwrap();
        let store = open(&dir);
        if store.stats().corrupt_blocks == 0 {
            let result = store.read(A, Tier::Raw, TimeSpan::ALL, 100);
            assert!(matches!(result, Err(StoreError::Corrupt(_))), "byte {position}");
        }
        assert_eq!(store.stats().corrupt_blocks, 1);
        assert_holds(&store, A, 4..6);
        assert_holds(&store, B, 0..2);
        fill(&store, A, 0..6);
        assert_holds(&store, A, 0..6);
    }
}

#[test]
fn expired_days_become_summaries_and_finally_disappear() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    fill(&store, A, 0..200);
    settle(&store, at(8 * 144 - 1));
    assert_holds(&store, A, 0..200);
    settle(&store, at(8 * 144));
    store.compact().unwrap();

    let store = open(&dir);
    fill(&store, A, 0..1);
    assert_eq!((store.floor(A, Tier::Raw), store.stats().rejected_samples), (at(144), 3));
    assert_holds(&store, A, 144..200);
    let (hours, _) = scan(&store, A, "count", TimeSpan::ALL);
    // The first hour's samples are 1, 11, 21, 31, 1, 11.
    let first = HourSummary {
        first_at: at(1),
        last_at: at(6),
        count: 6,
        min: 1,
        max: 31,
        sum: 76,
        p99: 31,
        first: 1,
        last: 11,
        increase: 41,
    };
    assert_eq!((hours.len(), hours[0]), (24, first));
    assert_eq!(scan(&store, A, "count", span(6..17)).0, [hours[1]]);

    // A replica that has both tiers for the same hours counts each sample once.
    fill(&store, B, 72..200);
    for batch in store.read(A, Tier::Hourly, TimeSpan::ALL, usize::MAX).unwrap() {
        store.append(B, Tier::Hourly, &batch).unwrap();
    }
    assert_eq!(scan(&store, B, "count", TimeSpan::ALL).0, hours[..12]);

    settle(&store, at(30 * 144));
    assert_eq!(store.sources_of(vm(0)), [A, B]);
    assert_eq!(store.metrics(), ["count", "noise", "vm"].map(|name| key(name, None).metric));
    settle(&store, at(398 * 144));
    assert!(store.sources().is_empty() && store.metrics().is_empty());
    assert_eq!(open(&dir).stats().disk_bytes, 0);
}

#[test]
fn size_limit_summarizes_the_oldest_samples() {
    let dir = tempdir().unwrap();
    let mut store = open(&dir);
    let times = (1..=1_440).map(|row| Timestamp(at(0).0 + row * 10_000)).collect();
    let values = (0..1_440_u32).map(|row| crc32c::crc32c(&row.to_le_bytes()).into()).collect();
    let batch = Batch::new([key("noise", None)].into(), at(0), times, values).unwrap();
    store.append(A, Tier::Raw, &batch).unwrap();
    store.compact().unwrap();
    store.options.bytes_max = ByteCount(store.stats().disk_bytes - 1);
    settle(&store, at(24));

    assert!(store.stats().disk_bytes <= store.options.bytes_max.0);
    assert_eq!(store.stats().evicted_blocks, 5);
    let (hours, values) = scan(&store, A, "noise", TimeSpan::ALL);
    assert_eq!((hours.len(), hours[0].count), (1, 360));
    assert_eq!(values, batch.values()[360..]);
}

#[test]
fn lack_of_space_deletes_the_oldest_block_of_similar_sources() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    fill(&store, A, 10..90);
    fill(&store, B, 0..90);
    assert!(store.maintain(at(90), ByteCount(1)).unwrap());
    fill(&store, B, 0..91);
    assert_holds(&store, A, 10..90);
    assert_holds(&store, B, 64..91);
}

/// A 64 KiB file system.
struct SmallDisk(TempDir);

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg(self.0.path()).output();
    }
}

#[test]
fn full_disk_keeps_the_newest_rows() {
    let disk = SmallDisk(tempdir().unwrap());
    let mut mount = Command::new("mount");
    mount.args(["-t", "tmpfs", "-o", "size=64k", "tmpfs"]).arg(disk.0.path());
    assert!(mount.status().unwrap().success(), "cannot mount a tmpfs");
    let store = open(&disk.0);
    for index in 0..2_000 {
        while let Err(error) = store.append(A, Tier::Raw, &row(index)) {
            assert!(matches!(error, StoreError::Full), "{error}");
            assert!(store.maintain(at(index), ByteCount::ZERO).unwrap());
        }
    }
    let first = (store.floor(A, Tier::Raw).0 - at(0).0) / STEP_MS;
    assert!((1..1_500).contains(&first), "{first}");
    assert_holds(&store, A, first..2_000);
}

#[test]
fn flood_of_series_spares_known_series_and_other_sources() {
    let metric = key("flood", None).metric;
    let names: Vec<_> = (0..512).map(|id| key(&format!("a{id:03}"), None)).collect();
    let vms: Vec<_> =
        (0..65_536).map(|id| SeriesKey { metric: metric.clone(), vm: Some(vm(id)) }).collect();
    for flood in [names, vms] {
        let dir = tempdir().unwrap();
        let store = open(&dir);
        fill(&store, A, 0..1);
        let layout: Layout = flood.into_iter().chain([key("vm", Some(vm(0)))]).collect();
        let batch = Batch::new(layout.clone(), at(1), vec![at(2)], vec![5; layout.len()]).unwrap();
        store.append(A, Tier::Raw, &batch).unwrap();
        fill(&store, B, 100..102);
        assert_eq!(store.stats().rejected_samples, 3);
        assert_eq!(scan(&store, A, "vm", TimeSpan::ALL).1, [0, 5]);
        assert_holds(&store, B, 100..102);
    }
}

#[test]
fn flood_of_rows_evicts_only_its_own_source() {
    let dir = tempdir().unwrap();
    let mut store = open(&dir);
    fill(&store, A, 0..10);
    fill(&store, B, 10..650);
    store.compact().unwrap();
    assert!(store.maintain(at(650), ByteCount(1)).unwrap());
    let floor = store.floor(B, Tier::Raw);
    store.options.bytes_max = ByteCount(store.stats().disk_bytes - 1);
    settle(&store, at(650));
    assert!(at(10) < floor && floor < store.floor(B, Tier::Raw));
    assert_holds(&store, A, 0..10);
}

#[test]
fn inaccessible_files_are_skipped_and_return_without_duplicates() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    fill(&store, A, 0..70);
    store.flush().unwrap();
    let (block, moved) = (first_block(&store), dir.path().join("moved"));
    fs::rename(&block, &moved).unwrap();
    fs::create_dir(&block).unwrap();
    fs::write(store.dir.join("member-2"), "not a directory").unwrap();

    let store = open(&dir);
    assert_eq!(store.stats().corrupt_blocks, 2);
    assert_holds(&store, A, 64..70);
    fill(&store, A, 30..70);
    store.flush().unwrap();
    fs::remove_dir(&block).unwrap();
    fs::rename(&moved, &block).unwrap();
    assert_holds(&open(&dir), A, 0..70);
}

#[test]
fn row_from_the_future_does_not_hide_the_current_row() {
    let dir = tempdir().unwrap();
    let store = open(&dir);
    fill(&store, A, [0, 9_000, 1].into_iter());
    assert_eq!(flatten(store.latest_until(A, at(5))), flatten([row(1)]));
}
