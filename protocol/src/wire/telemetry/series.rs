//! Metrics and the keys that identify their series.

use std::cmp::Ordering;
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};

use crate::VmId;
use crate::encoding::intern::Interner;

/// The value of a series that has no sample in a row.
pub const MISSING: i64 = i64::MIN;
/// The label that names the statistic of a series in the hourly tier.
pub const STAT_LABEL: &str = "__stat__";

const LABELS_MAX: usize = 8;
const TEXT_BYTES_MAX: usize = 128;
const DECIMALS_MAX: u8 = 18;

/// Why a metric or a batch is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SampleError {
    #[error("a metric name must match [a-zA-Z_][a-zA-Z0-9_]* and have at most 128 bytes")]
    Name,
    #[error("a metric may have 8 labels, with unique Prometheus names and values up to 128 bytes")]
    Labels,
    #[error("a metric may have at most 18 decimals")]
    Decimals,
    #[error("series must be sorted and unique")]
    Layout,
    #[error("sample times must increase and be below 2^53 milliseconds")]
    Times,
    #[error("a batch needs at least one row, and one value per row and series")]
    Shape,
    #[error("too many series or samples")]
    TooLarge,
}

/// How the values of a metric change over time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum MetricKind {
    Gauge,
    /// Only increases, except when it is reset to zero.
    Counter,
}

/// A measured quantity with its labels. Metrics sort by name first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode)]
pub struct Metric {
    /// The Prometheus name, including a counter's `_total`.
    pub name: String,
    /// Names and values, sorted by name.
    pub labels: Vec<(String, String)>,
    pub kind: MetricKind,
    /// A stored integer `n` stands for `n / 10^decimals` base units.
    pub decimals: u8,
}

impl Metric {
    /// Creates a metric. `labels` may be in any order.
    ///
    /// # Errors
    /// If a name is not valid in Prometheus, a label is repeated, or a limit is exceeded.
    pub fn new(
        name: &str,
        labels: &[(&str, &str)],
        kind: MetricKind,
        decimals: u8,
    ) -> Result<Arc<Self>, SampleError> {
        let mut labels: Vec<_> =
            labels.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect();
        labels.sort();
        Self { name: name.to_owned(), labels, kind, decimals }.validated().map(Arc::new)
    }

    /// Returns an equal metric that shares its memory with those of other sources.
    pub fn interned(self: Arc<Self>) -> Arc<Self> {
        static METRICS: Interner<Metric> = Interner::new();
        METRICS.intern(self)
    }

    /// Converts a stored integer other than [`MISSING`] to base units.
    #[inline]
    pub fn to_f64(&self, value: i64) -> f64 {
        value as f64 / self.scale()
    }

    /// Rounds base units to a stored integer. Returns [`MISSING`] if `value` is NaN or too large.
    pub fn quantize(&self, value: f64) -> i64 {
        let scaled = (value * self.scale()).round();
        if scaled.abs() < i64::MAX as f64 { scaled as i64 } else { MISSING }
    }

    #[inline]
    fn scale(&self) -> f64 {
        10_i64.saturating_pow(self.decimals.into()) as f64
    }

    fn validated(self) -> Result<Self, SampleError> {
        if !is_name(&self.name) {
            return Err(SampleError::Name);
        }
        let mut names = self.labels.iter().map(|(name, _)| name).filter(|name| *name != STAT_LABEL);
        // Prometheus reserves label names that start with two underscores.
        let valid = names.clone().count() <= LABELS_MAX
            && names.all(|name| is_name(name) && !name.starts_with("__"))
            && self.labels.iter().all(|(_, value)| value.len() <= TEXT_BYTES_MAX)
            && self.labels.is_sorted_by(|a, b| a.0 < b.0);
        if !valid {
            return Err(SampleError::Labels);
        }
        if self.decimals > DECIMALS_MAX { Err(SampleError::Decimals) } else { Ok(self) }
    }
}

fn is_name(text: &str) -> bool {
    text.len() <= TEXT_BYTES_MAX
        && text.starts_with(|first: char| !first.is_ascii_digit())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

impl<Context> Decode<Context> for Metric {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (name, labels, kind, decimals) = Decode::decode(decoder)?;
        let metric = Self { name, labels, kind, decimals };
        metric.validated().map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}
bincode::impl_borrow_decode!(Metric);

/// Identifies a series within its source. Keys sort by metric, then by VM.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Encode, Decode)]
pub struct SeriesKey {
    pub metric: Arc<Metric>,
    /// The measured VM, or `None` for a series of the source itself.
    pub vm: Option<VmId>,
}

impl Ord for SeriesKey {
    fn cmp(&self, other: &Self) -> Ordering {
        // Neighbouring keys usually share their metric, which saves comparing its strings.
        if Arc::ptr_eq(&self.metric, &other.metric) {
            return self.vm.cmp(&other.vm);
        }
        (&self.metric, self.vm).cmp(&(&other.metric, other.vm))
    }
}

impl PartialOrd for SeriesKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The series of a row, sorted and unique. Reusing the `Arc` saves consumers a lookup per sample.
pub type Layout = Arc<[SeriesKey]>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unrepresentable_values_become_gaps() {
        let metric = Metric::new("load", &[], MetricKind::Gauge, 3).unwrap();
        assert_eq!(metric.to_f64(metric.quantize(-1.2346)), -1.235);
        for value in [f64::NAN, f64::INFINITY, 1e16, -1e16] {
            assert_eq!(metric.quantize(value), MISSING);
        }
    }

    #[test]
    fn invalid_metrics_are_neither_created_nor_decoded() {
        for name in ["", "1a", "a b", &"a".repeat(129)] {
            assert_eq!(Metric::new(name, &[], MetricKind::Gauge, 0), Err(SampleError::Name));
        }
        for label in ["mode", "__name__", "a-b"] {
            let metric = Metric::new("a", &[("mode", "x"), (label, "y")], MetricKind::Gauge, 0);
            assert_eq!(metric, Err(SampleError::Labels));
        }
        let config = bincode::config::standard();
        for (decimals, valid) in [(18, true), (19, false)] {
            let metric =
                Metric { name: "a".into(), labels: vec![], kind: MetricKind::Gauge, decimals };
            let bytes = bincode::encode_to_vec(metric, config).unwrap();
            assert_eq!(bincode::decode_from_slice::<Metric, _>(&bytes, config).is_ok(), valid);
        }
    }
}
