//! Checksummed encodings of columns and layouts. Decoders return `None` for damaged input.

use std::collections::BTreeSet;
use std::io;
use std::iter::repeat_n;
use std::sync::Arc;

use bincode::config::standard;
use bincode::{Decode, Encode};
use novacron_protocol::VmId;
use novacron_protocol::wire::telemetry::{Layout, MISSING, Metric, SeriesKey};
use pco::standalone::{simple_compress, simple_decompress_into};
use pco::{ChunkConfig, DeltaSpec, ModeSpec};

const DECODED_BYTES_MAX: usize = 1 << 31;
/// With fewer numbers, pco's metadata outweighs what it saves.
const PCO_NUMBERS_MIN: usize = 24;

/// Appends `value` and its CRC-32C to `out`.
pub(super) fn encode(value: &impl Encode, out: &mut Vec<u8>) {
    let start = out.len();
    bincode::encode_into_std_write(value, out, standard()).expect("writing to memory succeeds");
    let checksum = crc32c::crc32c(&out[start..]);
    out.extend(checksum.to_le_bytes());
}

pub(super) fn decode<T: Decode<()>>(bytes: &[u8]) -> Option<T> {
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let config = standard().with_limit::<DECODED_BYTES_MAX>();
    bincode::decode_from_slice(body, config).ok().map(|(value, _)| value)
}

/// A sequence of integers whose length is stored elsewhere.
#[derive(Encode, Decode)]
enum Numbers {
    Constant(i64),
    Deltas(Vec<i64>),
    Pco(Vec<u8>),
}

impl Numbers {
    fn plain(values: &[i64]) -> Self {
        if is_constant(values) {
            return Self::Constant(values.first().copied().unwrap_or_default());
        }
        let mut last = 0;
        Self::Deltas(
            values
                .iter()
                .map(|&value| value.wrapping_sub(std::mem::replace(&mut last, value)))
                .collect(),
        )
    }

    fn compressed(values: &[i64], mode: ModeSpec) -> Self {
        if values.len() < PCO_NUMBERS_MIN {
            return Self::plain(values);
        }
        let delta = if values.is_sorted() { DeltaSpec::TryConsecutive(1) } else { DeltaSpec::Auto };
        let config = ChunkConfig::default().with_mode_spec(mode).with_delta_spec(delta);
        simple_compress(values, &config).map_or_else(|_| Self::plain(values), Self::Pco)
    }

    fn expand(self, count: usize) -> Option<Vec<i64>> {
        match self {
            Self::Constant(value) => Some(vec![value; count]),
            Self::Deltas(mut values) => {
                let mut last = 0_i64;
                for value in &mut values {
                    last = last.wrapping_add(*value);
                    *value = last;
                }
                (values.len() == count).then_some(values)
            }
            Self::Pco(bytes) => {
                let mut values = vec![0_i64; count];
                let progress = simple_decompress_into(&bytes, &mut values).ok()?;
                (progress.n_processed == count).then_some(values)
            }
        }
    }
}

fn is_constant(values: &[i64]) -> bool {
    values.iter().all(|value| *value == values[0])
}

#[derive(Encode, Decode)]
struct Column {
    /// The first row and the length of each run of missing values.
    gaps: Vec<(u32, u32)>,
    /// The number of distinct values, and those values in ascending order. pco's own dictionary
    /// mode stores them uncompressed, which is too large for a few thousand rows.
    dictionary: Option<(usize, Numbers)>,
    /// The values that are present, or their positions in the dictionary.
    numbers: Numbers,
}

/// Appends a column to `out` and returns its number of samples. `compress` trades CPU for size.
pub(super) fn encode_column(values: &[i64], compress: bool, out: &mut Vec<u8>) -> u64 {
    let mut gaps: Vec<(u32, u32)> = Vec::new();
    let mut present = Vec::with_capacity(values.len());
    for (row, &value) in (0_u32..).zip(values) {
        if value != MISSING {
            present.push(value);
        } else if let Some(gap) = gaps.last_mut().filter(|gap| gap.0 + gap.1 == row) {
            gap.1 += 1;
        } else {
            gaps.push((row, 1));
        }
    }
    let (dictionary, numbers) = if compress && !is_constant(&present) {
        compress_values(&present)
    } else {
        (None, Numbers::plain(&present))
    };
    encode(&Column { gaps, dictionary, numbers }, out);
    present.len() as u64
}

fn compress_values(values: &[i64]) -> (Option<(usize, Numbers)>, Numbers) {
    let mut distinct = values.to_vec();
    distinct.sort_unstable();
    distinct.dedup();
    if distinct.len() * 2 >= values.len() {
        return (None, Numbers::compressed(values, ModeSpec::Auto));
    }
    let rank = |value: &i64| distinct.partition_point(|entry| entry < value) as i64;
    let ranks: Vec<i64> = values.iter().map(rank).collect();
    let dictionary = (distinct.len(), Numbers::compressed(&distinct, ModeSpec::Auto));
    (Some(dictionary), Numbers::compressed(&ranks, ModeSpec::Classic))
}

/// Decodes a column of exactly `rows` values.
pub(super) fn decode_column(bytes: &[u8], rows: usize) -> Option<Vec<i64>> {
    let Column { gaps, dictionary, numbers } = decode(bytes)?;
    let missing: usize = gaps.iter().map(|gap| gap.1 as usize).sum();
    let mut present = numbers.expand(rows.checked_sub(missing)?)?;
    if let Some((count, entries)) = dictionary {
        let entries = entries.expand(count.min(rows))?;
        for value in &mut present {
            *value = *entries.get(*value as usize)?;
        }
    }
    if gaps.is_empty() {
        return Some(present);
    }
    let mut values = Vec::with_capacity(rows);
    let mut present = present.into_iter();
    for (start, length) in gaps {
        let before = (start as usize).checked_sub(values.len())?;
        values.extend(present.by_ref().take(before));
        values.extend(repeat_n(MISSING, length as usize));
    }
    values.extend(present);
    Some(values)
}

#[derive(Encode, Decode)]
struct StoredLayout {
    vms: Vec<Option<VmId>>,
    /// Each metric, with the positions in `vms` of its series.
    metrics: Vec<(Arc<Metric>, Vec<usize>)>,
}

pub(super) fn encode_layout(layout: &[SeriesKey]) -> io::Result<Vec<u8>> {
    let vms = Vec::from_iter(layout.iter().map(|key| key.vm).collect::<BTreeSet<_>>());
    let position = |key: &SeriesKey| vms.partition_point(|vm| *vm < key.vm);
    let groups = layout.chunk_by(|a, b| a.metric == b.metric);
    let metrics =
        groups.map(|keys| (keys[0].metric.clone(), keys.iter().map(position).collect())).collect();
    let mut bytes = Vec::new();
    encode(&StoredLayout { vms, metrics }, &mut bytes);
    zstd::bulk::compress(&bytes, 1)
}

/// Decodes the series of the metric `name`, or all series. Also returns the position of the first
/// of them in the whole layout.
pub(super) fn decode_layout(bytes: &[u8], name: Option<&str>) -> Option<(usize, Layout)> {
    let size = zstd::zstd_safe::get_frame_content_size(bytes).ok()??;
    let bytes = zstd::bulk::decompress(bytes, DECODED_BYTES_MAX.min(size as usize)).ok()?;
    let StoredLayout { vms, metrics } = decode(&bytes)?;
    let (mut first, mut keys) = (0, Vec::new());
    for (metric, positions) in metrics {
        if name.is_none_or(|name| name == metric.name) {
            for position in positions {
                keys.push(SeriesKey { metric: metric.clone(), vm: *vms.get(position)? });
            }
        } else if keys.is_empty() {
            first += positions.len();
        }
    }
    Some((first, keys.into()))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, any};
    use proptest::proptest;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn columns_read_back_exactly(
            pool in vec(any::<i64>(), 0..200),
            picks in vec(any::<usize>(), 0..300),
            sorted in any::<bool>(),
        ) {
            let pool = [pool, vec![MISSING, MISSING + 1, i64::MAX]].concat();
            let mut values: Vec<i64> = picks.iter().map(|pick| pool[pick % pool.len()]).collect();
            if sorted {
                values.sort_unstable();
            }
            for compress in [false, true] {
                let mut bytes = Vec::new();
                encode_column(&values, compress, &mut bytes);
                assert_eq!(decode_column(&bytes, values.len()).unwrap(), values);
            }
        }
    }

    #[test]
    fn eight_distinct_values_cost_under_four_bits_per_sample() {
        let value = |row: u32| i64::from(crc32c::crc32c(&row.to_le_bytes()) % 1_009 % 8).pow(15);
        let mut bytes = Vec::new();
        encode_column(&(0..2_048).map(value).collect::<Vec<_>>(), true, &mut bytes);
        assert!(bytes.len() < 1_024, "{} bytes", bytes.len());
    }
}
