//! Result types of bandwidth prediction.

use std::fmt;
use std::time::Duration;

use novacron_protocol::Bitrate;

use super::experts::ForecastMethod;

/// Predicted bandwidth with an 80 % interval. `low` and `high` are the 10th and 90th percentiles,
/// and `low <= bandwidth <= high`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prediction {
    pub bandwidth: Bitrate,
    pub low: Bitrate,
    pub high: Bitrate,
    pub reason: PredictionBasis,
}

/// The kind of data from which a bandwidth prediction was derived, such as recent measurements or
/// long-term history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PredictionBasis {
    /// The prediction is a default value, because neither measurements nor the site's bandwidth
    /// history are available.
    Unknown,
    /// The prediction is the long-term typical bandwidth, because there is no recent measurement.
    Typical,
    /// The prediction blends the last measurement with the long-term typical bandwidth. `age` is
    /// the time from that measurement to the predicted moment.
    Aging { age: Duration },
    /// The prediction is based on recent bandwidth measurements of the path.
    Measured(ForecastMethod),
    /// The sender recently exceeded the forecast bandwidth without saturating the path. The
    /// prediction was therefore raised to the rate that the sender reached.
    LowerBound,
}

/// Long-term bandwidth of a path as 10th, 50th and 90th percentiles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TypicalBandwidth {
    pub low: Bitrate,
    pub median: Bitrate,
    pub high: Bitrate,
}

impl fmt::Display for PredictionBasis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("no measurements yet"),
            Self::Typical => f.write_str("typical for this time"),
            Self::Aging { age } => write!(f, "measurement is {} s old", age.as_secs()),
            Self::Measured(pattern) => pattern.fmt(f),
            Self::LowerBound => f.write_str("recently achieved rate"),
        }
    }
}

impl fmt::Display for Prediction {
    /// Formats as, for example, `20 Mbit/s (15 Mbit/s to 22 Mbit/s): latest sample`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bandwidth, low, high, reason } = self;
        match high {
            Bitrate(u64::MAX) => write!(f, "{bandwidth} ({low} or more): {reason}"),
            _ => write!(f, "{bandwidth} ({low} to {high}): {reason}"),
        }
    }
}
