//! Splits journal records into small sled values.
//!
//! sled 0.34 stores a page that exceeds a quarter of a segment as a blob file, and leaks some of
//! those files (see `findings/sled-blob-leak.sh`). Small values keep pages below that size.
//!
//! The first chunk has the record's key. Later chunks append their big-endian index to it, so no
//! record's key may be a prefix of another's.

/// A page holds up to about 20 values, and must stay below 16 KiB.
const CHUNK_BYTES: usize = 512;

/// Records to replace or remove atomically. Each key may be used once.
#[derive(Debug, Default)]
pub(super) struct RecordBatch(Vec<(Vec<u8>, Vec<u8>)>);

impl RecordBatch {
    /// Replaces a record. An empty `value` removes it.
    pub(super) fn insert(&mut self, key: impl Into<Vec<u8>>, value: Vec<u8>) {
        self.0.push((key.into(), value));
    }

    pub(super) fn remove(&mut self, key: Vec<u8>) {
        self.insert(key, Vec::new());
    }

    /// Writes all changes as one sled batch, without flushing it.
    pub(super) fn apply(self, db: &sled::Db) -> sled::Result<()> {
        let mut batch = sled::Batch::default();
        for (key, value) in self.0 {
            // The old value may have more chunks. An insert overrides the removal of its key.
            for old in db.scan_prefix(&key).keys() {
                batch.remove(old?);
            }
            for (index, chunk) in (0_u32..).zip(value.chunks(CHUNK_BYTES)) {
                let mut chunk_key = key.clone();
                if index > 0 {
                    chunk_key.extend(index.to_be_bytes());
                }
                batch.insert(chunk_key, chunk);
            }
        }
        db.apply_batch(batch)
    }
}

/// Reads the key and value of every record, whatever the size of its chunks.
pub(super) fn read_records(db: &sled::Tree) -> sled::Result<Vec<(sled::IVec, Vec<u8>)>> {
    let mut records: Vec<(sled::IVec, Vec<u8>)> = Vec::new();
    for entry in db {
        let (key, chunk) = entry?;
        match records.last_mut() {
            Some((first, value)) if key.starts_with(first) => value.extend_from_slice(&chunk),
            _ => records.push((key, chunk.to_vec())),
        }
    }
    Ok(records)
}
