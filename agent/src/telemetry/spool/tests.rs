//! Tests of the spool on a real sled database.

use std::time::Duration;

use novacron_hde::telemetry::BatchDecoder;
use novacron_protocol::wire::telemetry::{BatchBuilder, Metric, MetricKind, SeriesKey};

use super::*;

const UNLIMITED: SpoolLimits = SpoolLimits { history_ms: u64::MAX, bytes: u64::MAX };

fn span(after_s: u64, through_s: u64) -> TimeSpan {
    TimeSpan { after: Timestamp(after_s * 1000), through: Timestamp(through_s * 1000) }
}

/// Returns a row whose only value is its time in seconds.
fn row(after_s: u64, at_s: u64) -> Batch {
    let metric = Metric::new("uptime_total", &[], MetricKind::Counter, 0).unwrap();
    let mut row = BatchBuilder::default();
    row.push(SeriesKey { metric, vm: None }, at_s.cast_signed());
    row.finish(span(after_s, at_s)).unwrap()
}

fn append(spool: &mut Spool, seconds: impl IntoIterator<Item = u64>) -> u64 {
    seconds.into_iter().map(|at| spool.append(&row(at - 1, at)).unwrap()).sum()
}

fn backlog(spool: &Spool, have: &Coverage) -> Vec<i64> {
    let decode = |span| {
        let mut decoder = BatchDecoder::default();
        let messages = spool.read(span).unwrap().into_iter();
        messages.map(move |message| decoder.decode(&message).unwrap().values()[0])
    };
    spool.missing_from(have).into_iter().flat_map(decode).collect()
}

/// Polls, because sled's threads release the file lock after the database is dropped.
fn reopen(spool: Spool, dir: &Path) -> Spool {
    drop(spool);
    let attempt = |_| {
        std::thread::sleep(Duration::from_millis(10));
        Spool::open(dir, UNLIMITED).ok()
    };
    (0..3000).find_map(attempt).unwrap()
}

#[test]
fn rows_survive_a_restart_and_the_newest_missing_segment_comes_first() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), UNLIMITED).unwrap();
    append(&mut spool, 1..=3);
    assert!(Spool::open(dir.path(), UNLIMITED).is_err(), "a locked spool is not replaced");
    let mut spool = reopen(spool, dir.path());
    assert_eq!(spool.last_row(), Some(Timestamp(3000)));
    append(&mut spool, 4..=5);
    assert_eq!(backlog(&spool, &span(0, 2).into()), [4, 5, 1, 2, 3]);
    assert_eq!(backlog(&spool, &span(0, 3).into()), [4, 5]);
    assert!(backlog(&spool, &span(0, 5).into()).is_empty());
}

#[test]
fn a_full_spool_drops_its_oldest_rows() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), SpoolLimits { bytes: 800, ..UNLIMITED }).unwrap();
    append(&mut spool, 1..=40);
    let mut kept = backlog(&spool, &Coverage::default());
    kept.sort_unstable();
    assert!(spool.bytes() <= 800 && (15..35).contains(&kept[0]), "{kept:?}");
    assert_eq!(kept, (kept[0]..=40).collect::<Vec<_>>());
    assert_eq!(spool.db.len(), kept.len());
}

#[test]
fn large_rows_read_back_and_create_no_blob_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), UNLIMITED).unwrap();
    let (mut builder, mut noise, mut rows) = (BatchBuilder::default(), 1_i64, Vec::new());
    for at in 1..=24 {
        for series in 0..400 {
            let metric = Metric::new(&format!("m{series}"), &[], MetricKind::Gauge, 0).unwrap();
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            builder.push(SeriesKey { metric, vm: None }, noise >> 8);
        }
        let row = builder.finish(span(at - 1, at)).unwrap();
        spool.append(&row).unwrap();
        rows.push(row);
    }
    assert!(spool.bytes() > 24 * 2_000);
    assert_eq!(fs::read_dir(dir.path().join("blobs")).unwrap().count(), 0);

    let (mut spool, mut decoder) = (reopen(spool, dir.path()), BatchDecoder::default());
    let messages = spool.read(spool.segments[0].span).unwrap();
    assert!(messages.iter().map(|it| decoder.decode(it).unwrap()).eq(rows));
    assert_eq!(append(&mut spool, [23]), 2, "discarded rows are counted, not their chunks");
}

#[test]
fn rows_expire_by_recorded_history_and_not_by_a_clock_jump() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), SpoolLimits { history_ms: 3000, ..UNLIMITED }).unwrap();
    append(&mut spool, [1, 3]);
    spool.append(&row(3, 9000)).unwrap();
    assert_eq!(backlog(&spool, &Coverage::default()), [9000, 3, 1]);
    append(&mut spool, 9001..=9003);
    assert_eq!(backlog(&spool, &Coverage::default()), [9000, 9001, 9002, 9003]);
}

#[test]
fn correcting_the_clock_discards_only_rows_from_the_future() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), UNLIMITED).unwrap();
    assert_eq!(append(&mut spool, [1, 2, 3, 4, 900]), 0);
    assert_eq!(append(&mut spool, [3]), 3);
    assert_eq!(backlog(&spool, &Coverage::default()), [3, 1, 2]);
}

#[test]
fn a_corrupt_spool_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(dir.path(), UNLIMITED).unwrap();
    spool.db.insert("not a timestamp", "x").unwrap();
    append(&mut spool, [1]);
    let mut spool = reopen(spool, dir.path());
    append(&mut spool, [2]);
    assert_eq!(backlog(&spool, &Coverage::default()), [2]);
}
