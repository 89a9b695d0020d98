//! The replicated part of the audit log.
//!
//! Applying a command appends its record, so a write and its record commit together. The state
//! holds only the newest records, the *tail*. Members copy full blocks of the tail to their disks,
//! and blocks leave the tail once a majority stores them.
//!
//! ```text
//! expired | on each member's disk | tail |
//!       anchor                archived  head
//! ```

use novacron_protocol::identity::audit::{
    AuditRecord, AuditResult, ChainLink, RequestOrigin, bounded,
};
use novacron_protocol::{Millis, Name, RequestId, Timestamp};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::resources::ResourceId;
use crate::resources::actor::Actor;
use crate::store::queue::Queue;

/// Number of records in a block. Block `n` holds the records after sequence `n * BLOCK_RECORDS`.
pub const BLOCK_RECORDS: u64 = 128;
/// Number of newest records that always stay in the replicated state, and so in backups.
const TAIL_RECORDS_MIN: u64 = 256;

/// The content of an audit record that has no place in the hash chain yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    pub at: Timestamp,
    pub actor: Actor,
    pub origin: RequestOrigin,
    /// `None` for an action on the cluster.
    pub project: Option<Name>,
    pub object: Option<ResourceId>,
    pub result: AuditResult,
    pub detail: String,
}

impl AuditEntry {
    /// Describes a successful action of the control plane itself.
    pub fn system(at: Timestamp, action: &str, detail: String) -> Self {
        let request = RequestId::from_uuid(Uuid::nil());
        let origin = RequestOrigin { request, address: None, action: action.to_owned() };
        let (actor, result) = (Actor::System, AuditResult::Success);
        Self { at, actor, origin, project: None, object: None, result, detail }
    }
}

/// The newest audit records and both ends of the hash chain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditLog {
    pub(crate) anchor: ChainLink,
    head: ChainLink,
    tail: Queue<AuditRecord>,
    pub(crate) forwarded: u64,
}

impl AuditLog {
    /// The position before the oldest retained record. It is always at the end of a block.
    pub fn anchor(&self) -> ChainLink {
        self.anchor
    }

    /// The position before the oldest record in the state. It is always at the end of a block.
    pub fn archived(&self) -> ChainLink {
        self.tail.first().map_or(self.head, AuditRecord::previous_link)
    }

    /// The position of the newest record.
    pub fn head(&self) -> ChainLink {
        self.head
    }

    /// Sequence number of the last record that was sent to the syslog server.
    pub fn forwarded(&self) -> u64 {
        self.forwarded
    }

    /// Number of records in the state.
    pub fn tail_len(&self) -> usize {
        self.tail.len()
    }

    /// The records of block `number`, or `None` if the block has left the state.
    pub fn block(&self, number: u64) -> Option<impl Iterator<Item = &AuditRecord>> {
        let skipped = number.checked_mul(BLOCK_RECORDS)?.checked_sub(self.archived().sequence)?;
        Some(self.tail.skip(usize::try_from(skipped).ok()?).take(BLOCK_RECORDS as usize))
    }

    /// Returns the last sequence number that may leave the state, or `None` if no block may.
    /// `stored` has one value for each voter: the last sequence number on its disk.
    pub fn archivable(&self, mut stored: Vec<u64>) -> Option<u64> {
        stored.sort_unstable();
        let on_majority = *stored.iter().rev().nth(stored.len() / 2)?;
        let through = on_majority.min(self.head.sequence.saturating_sub(TAIL_RECORDS_MIN));
        Some(through - through % BLOCK_RECORDS).filter(|end| *end > self.archived().sequence)
    }

    /// Adds a record to the hash chain.
    pub fn append(&mut self, entry: AuditEntry) {
        let mut record = AuditRecord {
            sequence: self.head.sequence + 1,
            at: entry.at.into(),
            actor: bounded(entry.actor.to_string()),
            user: if let Actor::User { id, .. } = entry.actor { Some(id) } else { None },
            address: entry.origin.address,
            request: entry.origin.request,
            action: bounded(entry.origin.action),
            project: entry.project,
            object: entry.object.map(|id| format!("{}/{id}", id.kind())),
            result: entry.result,
            detail: bounded(entry.detail),
            previous: self.head.hash,
            hash: self.head.hash,
        };
        record.hash = record.compute_hash();
        self.head = record.link();
        self.tail.push(record);
    }

    /// Drops the whole blocks up to sequence number `through`, except for the newest records.
    pub fn trim(&mut self, through: u64) {
        let Some(through) = self.archivable(vec![through]) else { return };
        for _ in self.archived().sequence..through {
            self.tail.pop();
        }
    }
}

/// The size and time span of a block on a member's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct BlockSummary {
    pub number: u64,
    pub compressed_bytes: u64,
    pub oldest: Timestamp,
    pub newest: Timestamp,
}

/// Limits on the age and total compressed size of archived audit records.
#[derive(Debug, Clone, Copy)]
pub struct AuditRetention {
    pub age: Millis,
    pub bytes: u64,
}

impl AuditRetention {
    /// Returns the number of the last block to delete. `blocks` must be in ascending order.
    pub fn last_expired(self, blocks: &[BlockSummary], now: Timestamp) -> Option<u64> {
        let mut bytes: u64 = blocks.iter().map(|block| block.compressed_bytes).sum();
        let mut last = None;
        for block in blocks {
            if bytes <= self.bytes && now <= block.newest + self.age {
                break;
            }
            bytes -= block.compressed_bytes;
            last = Some(block.number);
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_leave_the_state_only_when_a_majority_stores_them() {
        let mut log = AuditLog::default();
        for _ in 0..700 {
            log.append(AuditEntry::system(Timestamp(1), "test", String::new()));
        }
        assert_eq!(log.archivable(vec![640, 0, 0]), None);
        assert_eq!(log.archivable(vec![640, 640, 0, 0]), None);
        assert_eq!(log.archivable(vec![0, 640, 128]), Some(128));
        log.trim(u64::MAX);
        assert_eq!(log.archived().sequence, 384);
        assert!(log.block(2).is_none());
        assert_eq!(log.block(4).unwrap().next().unwrap().sequence, 513);
    }

    #[test]
    fn retention_deletes_the_oldest_blocks_by_age_or_size() {
        // The clock was set back before block 2.
        let blocks = [(0, 10), (1, 50), (2, 5), (3, 60)].map(|(number, at)| BlockSummary {
            number,
            compressed_bytes: 10,
            oldest: Timestamp(0),
            newest: Timestamp(at),
        });
        let expired = |age, bytes| {
            AuditRetention { age: Millis(age), bytes }.last_expired(&blocks, Timestamp(100))
        };
        assert_eq!(expired(90, 40), None);
        assert_eq!(expired(80, 40), Some(0));
        assert_eq!(expired(100, 25), Some(1));
    }
}
