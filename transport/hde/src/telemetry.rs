//! Compresses batches of metric samples.
//!
//! Each sample is sent as its difference from a prediction: a gauge keeps its value, and a counter
//! repeats its previous increase. A range coder compresses the differences. A decoder must
//! therefore receive every message of its encoder, in order and intact.
//!
//! A message starts with a flag byte. If it is 1, the layout has changed and follows as a 32-bit
//! little-endian length and a zstd frame. The rest of the message is the range coder's output.

mod model;
mod range;

use std::sync::Arc;

use novacron_protocol::encoding::codec;
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::wire::telemetry::{
    BATCH_SAMPLES_MAX, Batch, HOURLY_SERIES_MAX, LAYOUT_SERIES_MAX, Layout, MISSING, Metric,
    MetricKind, SeriesKey,
};
use novacron_protocol::{Timestamp, VmId};

use model::{ColumnModel, TrackedValue};
use range::{BitCoder, BitModel, RangeDecoder, RangeEncoder};

/// Number of probability models for values. Metrics share them, to bound the memory per source.
const VALUE_MODELS: usize = 16;
/// Maximum uncompressed size of a layout that is read from a member's store.
const STORED_LAYOUT_BYTES_MAX: usize = 64 << 20;
const SAME_LAYOUT: u8 = 0;
const NEW_LAYOUT: u8 = 1;

/// A layout on the wire: each metric once, with the VMs that have it.
type GroupedLayout = Vec<(Arc<Metric>, Vec<Option<VmId>>)>;

/// Encodes the batches of one source. They may be in any order of time.
#[derive(Debug, Clone, Default)]
pub struct BatchEncoder {
    state: Box<CoderState>,
}

/// Decodes the messages of one [`BatchEncoder`]. Uses 6 KiB, the layout, and 20 bytes per series.
#[derive(Debug, Clone)]
pub struct BatchDecoder {
    state: Box<CoderState>,
    series_max: usize,
    layout_bytes_max: usize,
}

/// Error encoding or decoding a telemetry batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("telemetry batch has more than {0} series")]
    TooManySeries(usize),
    #[error("telemetry batch has more than {BATCH_SAMPLES_MAX} samples")]
    TooManySamples,
    #[error("malformed telemetry batch: {0}")]
    Malformed(String),
}

/// Predictions and probability models, of which the encoder and decoder keep identical copies.
///
/// Each `code_` method encodes its argument or, given a decoder, ignores it. It returns the coded
/// value, or `None` if the input is invalid.
#[derive(Debug, Clone, Default)]
struct CoderState {
    layout: Layout,
    series: Vec<SeriesState>,
    rows: TrackedValue,
    /// Time of the previous row.
    at: TrackedValue,
    interval_ms: TrackedValue,
    header_model: ColumnModel,
    value_models: [ColumnModel; VALUE_MODELS],
    has_gaps: BitModel,
    /// Indexed by whether the series' previous sample was missing.
    is_missing: [BitModel; 2],
}

/// Packed, because a member holds one for each series of thousands of hosts.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C, packed)]
struct SeriesState {
    /// A gauge's previous value, or a counter's previous increase.
    tracked: TrackedValue,
    /// A counter's previous value. Zero for a gauge.
    base: u64,
    model: u8,
    is_counter: bool,
    was_missing: bool,
}

impl BatchEncoder {
    /// Encodes `batch`. All later messages depend on this one.
    ///
    /// # Errors
    /// [`BatchError::Malformed`] if the layout cannot be compressed.
    pub fn encode(&mut self, batch: &Batch) -> Result<Vec<u8>, BatchError> {
        let state = &mut self.state;
        let mut message = vec![SAME_LAYOUT];
        if !Arc::ptr_eq(&state.layout, batch.layout()) && state.layout != *batch.layout() {
            let packed = pack_layout(batch.layout())?;
            let len = u32::try_from(packed.len()).map_err(malformed)?;
            message[0] = NEW_LAYOUT;
            message.extend(len.to_le_bytes());
            message.extend(packed);
            state.set_layout(Arc::clone(batch.layout()));
        }
        let mut coder = RangeEncoder::new();
        let rows = batch.times().len() as u64;
        state.code_header(&mut coder, rows, batch.span().after).ok_or_else(overflow)?;
        for (at, row) in batch.rows() {
            state.code_row(&mut coder, at, row, |_| {}).ok_or_else(overflow)?;
        }
        message.extend(coder.finish());
        Ok(message)
    }
}

impl Default for BatchDecoder {
    /// Returns a decoder with the limits for an agent's batches.
    fn default() -> Self {
        let state = Box::default();
        Self { state, series_max: LAYOUT_SERIES_MAX, layout_bytes_max: FRAME_BYTES_MAX }
    }
}

impl BatchDecoder {
    /// Returns a decoder for batches from a member's store, whose layouts can be larger.
    pub fn for_stored() -> Self {
        let state = Box::default();
        Self { state, series_max: HOURLY_SERIES_MAX, layout_bytes_max: STORED_LAYOUT_BYTES_MAX }
    }

    /// Decodes the next message. Batches share one [`Layout`] until it changes.
    ///
    /// # Errors
    /// If the message is invalid or exceeds a limit. Later messages can then not be decoded.
    pub fn decode(&mut self, message: &[u8]) -> Result<Batch, BatchError> {
        let payload = match message {
            [SAME_LAYOUT, payload @ ..] => payload,
            [NEW_LAYOUT, rest @ ..] => self.read_layout(rest)?,
            _ => return Err(malformed("invalid flag byte")),
        };
        let (state, mut coder) = (&mut self.state, RangeDecoder::new(payload));
        let (rows, after) = state.code_header(&mut coder, 0, Timestamp(0)).ok_or_else(overflow)?;
        let rows = usize::try_from(rows).unwrap_or(usize::MAX);
        if rows.saturating_mul(state.series.len().max(1)) > BATCH_SAMPLES_MAX {
            return Err(BatchError::TooManySamples);
        }
        let mut times = Vec::with_capacity(rows);
        let mut values = Vec::with_capacity(rows * state.series.len());
        for _ in 0..rows {
            let at = state.code_row(&mut coder, Timestamp(0), &[], |value| values.push(value));
            times.push(at.ok_or_else(overflow)?);
        }
        if coder.unread() > 0 {
            return Err(malformed("trailing bytes"));
        }
        Batch::new(Arc::clone(&state.layout), after, times, values).map_err(malformed)
    }

    /// Reads the layout at the start of `bytes` and returns the remaining bytes.
    fn read_layout<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8], BatchError> {
        let (packed, rest) = bytes
            .split_first_chunk::<4>()
            .and_then(|(len, rest)| rest.split_at_checked(u32::from_le_bytes(*len) as usize))
            .ok_or_else(|| malformed("truncated layout"))?;
        let len = zstd::zstd_safe::get_frame_content_size(packed).ok().flatten();
        let len = len.filter(|len| *len <= self.layout_bytes_max as u64);
        let len = len.ok_or_else(|| malformed("invalid layout size"))? as usize;
        let plain = zstd::bulk::decompress(packed, len).map_err(malformed)?;
        let groups: GroupedLayout = codec::decode(&plain, len).map_err(malformed)?;
        if groups.iter().any(|(_, vms)| vms.is_empty()) {
            return Err(malformed("a metric has no series"));
        }
        if groups.iter().map(|(_, vms)| vms.len()).sum::<usize>() > self.series_max {
            return Err(BatchError::TooManySeries(self.series_max));
        }
        let keys = groups.into_iter().flat_map(|(metric, vms)| {
            let metric = metric.interned();
            vms.into_iter().map(move |vm| SeriesKey { metric: Arc::clone(&metric), vm })
        });
        self.state.set_layout(keys.collect());
        Ok(rest)
    }
}

impl CoderState {
    /// Switches to `layout`. Series that are also in the old layout keep their predictions.
    fn set_layout(&mut self, layout: Layout) {
        let mut series = Vec::with_capacity(layout.len());
        for (position, keys) in layout.chunk_by(|a, b| a.metric.name == b.metric.name).enumerate() {
            series.extend(keys.iter().map(|key| SeriesState {
                model: (position % VALUE_MODELS) as u8,
                is_counter: key.metric.kind == MetricKind::Counter,
                ..self.layout.binary_search(key).map(|at| self.series[at]).unwrap_or_default()
            }));
        }
        (self.layout, self.series) = (layout, series);
    }

    fn code_header(
        &mut self,
        coder: &mut impl BitCoder,
        rows: u64,
        after: Timestamp,
    ) -> Option<(u64, Timestamp)> {
        self.header_model.code(coder, &mut self.rows, rows)?;
        self.header_model.code(coder, &mut self.at, after.0)?;
        Some((self.rows.value, Timestamp(self.at.value)))
    }

    /// Passes each of the row's values to `output`, and returns the row's time.
    fn code_row(
        &mut self,
        coder: &mut impl BitCoder,
        at: Timestamp,
        row: &[i64],
        mut output: impl FnMut(i64),
    ) -> Option<Timestamp> {
        self.header_model.code(coder, &mut self.interval_ms, at.0.wrapping_sub(self.at.value))?;
        self.at.value = self.at.value.wrapping_add(self.interval_ms.value);
        let has_gaps = coder.bit(&mut self.has_gaps, row.contains(&MISSING).into()) == 1;
        for (index, series) in self.series.iter_mut().enumerate() {
            let value = row.get(index).copied().unwrap_or(0);
            let model = &mut self.is_missing[usize::from(series.was_missing)];
            series.was_missing = has_gaps && coder.bit(model, (value == MISSING).into()) == 1;
            if series.was_missing {
                output(MISSING);
                continue;
            }
            let relative = value.cast_unsigned().wrapping_sub(series.base);
            let model = &mut self.value_models[usize::from(series.model)];
            model.code(coder, &mut series.tracked, relative)?;
            let value = series.base.wrapping_add(series.tracked.value);
            if series.is_counter {
                series.base = value;
            }
            output(value.cast_signed());
        }
        Some(Timestamp(self.at.value))
    }
}

fn pack_layout(layout: &[SeriesKey]) -> Result<Vec<u8>, BatchError> {
    let groups: GroupedLayout = layout
        .chunk_by(|a, b| a.metric == b.metric)
        .map(|keys| (Arc::clone(&keys[0].metric), keys.iter().map(|key| key.vm).collect()))
        .collect();
    zstd::bulk::compress(&codec::encode(&groups).map_err(malformed)?, 3).map_err(malformed)
}

fn malformed(cause: impl std::fmt::Display) -> BatchError {
    BatchError::Malformed(cause.to_string())
}

fn overflow() -> BatchError {
    malformed("a value exceeds 64 bits")
}

#[cfg(test)]
mod tests;
