//! The limits and errors of queries.

use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::metrics::query::InvalidQuery;

/// Error running a query.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum QueryError {
    #[error("invalid query: {0}")]
    Invalid(#[from] InvalidQuery),
    #[error("the query exceeds the limit of {0}")]
    Limit(QueryLimit),
    #[error("the query was cancelled")]
    Cancelled,
    #[error("cannot run the query: too many queries are in progress")]
    Busy,
    #[error("cannot run the query: {0}")]
    Unavailable(String),
}

/// A bound on the work or memory of one query.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum QueryLimit {
    Points,
    Series,
    /// Series times points, before aggregation.
    Cells,
    PercentileValues,
    Samples,
    /// Enforced by the caller, because this crate reads no clock.
    Seconds,
    /// Size of an encoded partial result. Enforced by the caller.
    ResponseBytes,
}

impl QueryLimit {
    /// The largest allowed amount.
    pub const fn maximum(self) -> u64 {
        match self {
            Self::Points => 11_000,
            Self::Series => 200_000,
            Self::Cells => 1_000_000,
            Self::PercentileValues => 4_000_000,
            Self::Samples => 200_000_000,
            Self::Seconds => 10,
            Self::ResponseBytes => 60_000_000,
        }
    }

    /// Compares an amount with the limit.
    ///
    /// # Errors
    /// [`QueryError::Limit`] if `amount` exceeds it.
    pub fn check(self, amount: u64) -> Result<(), QueryError> {
        if amount > self.maximum() { Err(QueryError::Limit(self)) } else { Ok(()) }
    }

    pub(super) fn charge(self, used: &mut u64, more: usize) -> Result<(), QueryError> {
        *used += more as u64;
        self.check(*used)
    }
}

impl fmt::Display for QueryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unit = match self {
            Self::Points => "points per series",
            Self::Series => "series",
            Self::Cells => "points in all selected series",
            Self::PercentileValues => "samples for percentiles",
            Self::Samples => "samples per member",
            Self::Seconds => "seconds",
            Self::ResponseBytes => "bytes of results per member",
        };
        write!(f, "{} {unit}", self.maximum())
    }
}
