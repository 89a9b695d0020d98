//! WAL tests: recovery after power loss at any point, and detection of corruption.

mod corruption;
mod crash;
mod faulty_disk;
mod real;

use novacron_protocol::encoding::record;
use novacron_protocol::wire::raft::EntryKind;
use novacron_protocol::{MemberId, Term};

use super::*;

fn entry(index: u64, term: u64) -> RaftEntry {
    sized_entry(index, term, 100)
}

fn sized_entry(index: u64, term: u64, len: usize) -> RaftEntry {
    RaftEntry {
        kind: EntryKind::Normal,
        term: Term(term),
        index: LogIndex(index),
        data: vec![index as u8; len],
        context: vec![],
    }
}

fn hard(term: u64, commit: u64) -> HardState {
    HardState { term: Term(term), vote: Some(MemberId(1)), commit: LogIndex(commit) }
}

fn snapshot(index: u64, term: u64, len: usize) -> StoredSnapshot {
    let configuration = Default::default();
    let meta = SnapshotMeta { index: LogIndex(index), term: Term(term), configuration };
    StoredSnapshot { meta, state: record::encode(1, &vec![index as u8; len]).unwrap().into() }
}

/// WAL size limits so small that a few writes fill a segment file.
const SMALL: LogSizes = LogSizes { segment_sectors: 16, batch_bytes: 2_048 };

fn small_log(disk: Arc<dyn Disk>) -> SegmentStore {
    SegmentStore::open_on(disk, SMALL)
}

/// Creates an empty WAL, as a joining member does.
fn create_small(disk: Arc<dyn Disk>) -> SegmentStore {
    let (snapshot, hard_state) = (StoredSnapshot::default(), HardState::default());
    SegmentStore::create_on(disk, SMALL, 1, &snapshot, hard_state).unwrap()
}
