//! Rows that wait in memory until there are enough to write a chunk.

use bincode::config::standard;
use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{Coverage, Layout, MISSING, SeriesKey, TimeSpan};

use super::table::{Chunk, ChunkValues};

/// Rows of one layout, held as variable-length differences to save memory.
#[derive(Debug, Default)]
pub(super) struct RowBuffer {
    pub(super) layout: Layout,
    pub(super) coverage: Coverage,
    pub(super) times: Vec<Timestamp>,
    pub(super) samples: u64,
    /// When maintenance first saw rows in this buffer.
    pub(super) seen_at: Option<Timestamp>,
    deltas: Vec<u8>,
    last_row: Vec<i64>,
}

impl RowBuffer {
    /// Adds the row at `span.through`.
    pub(super) fn push(&mut self, span: TimeSpan, row: &[i64]) {
        self.coverage.insert(span);
        self.times.push(span.through);
        self.last_row.resize(row.len(), 0);
        for (last, &value) in self.last_row.iter_mut().zip(row) {
            bincode::encode_into_std_write(value.wrapping_sub(*last), &mut self.deltas, standard())
                .expect("writing to memory succeeds");
            self.samples += u64::from(value != MISSING);
            *last = value;
        }
        // Thousands of buffers fill at the same pace, so spare capacity would add up.
        self.deltas.shrink_to_fit();
    }

    /// Decodes the `wanted` series, which must be adjacent in the layout.
    pub(super) fn chunk(&self, wanted: impl Fn(&SeriesKey) -> bool) -> Chunk {
        let first = self.layout.iter().position(&wanted).unwrap_or_default();
        let layout: Layout =
            self.layout[first..].iter().take_while(|key| wanted(key)).cloned().collect();
        let mut values = Vec::with_capacity(self.times.len() * layout.len());
        let mut row = vec![0_i64; self.layout.len()];
        let mut rest = self.deltas.as_slice();
        for _ in &self.times {
            for value in &mut row {
                let (delta, length): (i64, usize) =
                    bincode::decode_from_slice(rest, standard()).expect("`push` wrote whole rows");
                *value = value.wrapping_add(delta);
                rest = &rest[length..];
            }
            values.extend_from_slice(&row[first..][..layout.len()]);
        }
        Chunk { layout, times: self.times.clone(), values: ChunkValues::Memory(values) }
    }
}
