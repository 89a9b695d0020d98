//! Tests of search and tamper detection on a real archive.

use novacron_controlplane_core::audit::{AuditEntry, AuditLog};
use novacron_protocol::encoding::codec;
use novacron_protocol::identity::audit::AuditRecord;
use novacron_protocol::{MemberId, Term, Timestamp};

use super::archive::AuditArchive;
use super::reader::AuditReader;
use super::syslog::format_batch;

/// Returns a log of 600 records, whose first two blocks are only on disk.
fn archived_log() -> (tempfile::TempDir, AuditReader) {
    let dir = tempfile::tempdir().unwrap();
    let (archive, mut log) = (AuditArchive::open(dir.path()).unwrap(), AuditLog::default());
    for at in 1..=600 {
        log.append(AuditEntry::system(Timestamp(at), "test", "original".to_owned()));
    }
    archive.store_tail(&log).unwrap();
    log.trim(archive.stored());
    assert_eq!(log.archived().sequence, 256);
    (dir, AuditReader { archive, log })
}

fn compress(records: &[AuditRecord]) -> Vec<u8> {
    zstd::bulk::compress(&codec::encode(&records).unwrap(), 1).unwrap()
}

#[test]
fn edited_removed_reordered_and_rehashed_records_are_detected() {
    let (_dir, reader) = archived_log();
    let original = reader.block(1).unwrap();
    let problem_after = |change: fn(&mut Vec<AuditRecord>)| {
        let mut records = original.clone();
        change(&mut records);
        reader.archive.insert(1, &compress(&records), &Vec::from_iter(&records)).unwrap();
        reader.verify().problem.unwrap_or_default()
    };
    assert!(problem_after(|it| it[1].detail.clear()).contains("record 130 does not match"));
    assert!(problem_after(|it| drop(it.remove(1))).contains("after record 128 is corrupt"));
    assert!(problem_after(|it| it.swap(1, 2)).contains("record 131 follows record 129"));
    let rehashed = problem_after(|it| {
        it[127].detail.clear();
        it[127].hash = it[127].compute_hash();
    });
    assert!(rehashed.contains("record 257 does not continue"), "{rehashed}");
    assert_eq!(problem_after(|_| ()), "");
    reader.archive.delete_before(1).unwrap();
    assert!(reader.verify().problem.unwrap().contains("after record 0 is missing"));
}

#[test]
fn a_wrong_block_from_another_member_is_not_stored() {
    let (_dir, reader) = archived_log();
    let mut records = reader.block(0).unwrap();
    assert!(reader.archive.store_fetched(1, &compress(&records)).is_err());
    reader.archive.store_fetched(0, &compress(&records)).unwrap();
    records[5].actor.clear();
    assert!(reader.archive.store_fetched(0, &compress(&records)).is_err());
    assert_eq!(reader.verify().problem, None);
}

#[test]
fn a_leader_depends_on_every_member_until_it_has_checked_its_own_archive() {
    let (_dir, AuditReader { archive, log }) = archived_log();
    let needed = |term| [1, 2].map(|id| archive.depends_on(MemberId(id), &log, Term(term)));
    assert_eq!(needed(1), [true, true]);
    archive.backfill.send_modify(|report| {
        report.leader_term = Some(Term(1));
        report.holders.insert(MemberId(2));
    });
    assert_eq!(needed(1), [false, true]);
    assert_eq!(needed(2), [true, true]);
}

#[test]
fn syslog_waits_for_a_missing_block_and_skips_a_lost_one() {
    let (_dir, reader) = archived_log();
    reader.archive.delete_before(1).unwrap();
    assert!(format_batch(&reader, None).is_err());
    reader.archive.backfill.send_modify(|report| _ = report.lost.insert(0));
    let (messages, through) = format_batch(&reader, None).unwrap();
    assert_eq!((String::from_utf8_lossy(&messages).lines().count(), through), (600 - 128, 600));
}

#[test]
fn pages_cover_the_state_and_the_archive_exactly_once() {
    let (_dir, reader) = archived_log();
    let (mut found, mut next) = (Vec::new(), Some(u64::MAX));
    while let Some(before) = next {
        let page = reader.search(before, &(Timestamp(128)..=Timestamp(512)), 64, |_| true).unwrap();
        found.extend(page.items.iter().map(|record| record.sequence));
        next = page.next_before;
    }
    assert_eq!(found, (128..=512).rev().collect::<Vec<u64>>());
}
