//! Batches of metric queries, and the list of metrics.

use novacron_protocol::metrics::query::{MetricInfo, QueryResult};
use serde::{Deserialize, Serialize};

/// Maximum number of queries in one request.
pub const BATCH_QUERIES_MAX: usize = 32;

/// Response to `GET /metrics/batch`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct QueryBatch {
    /// One result for each query, in the order of the request.
    pub results: Vec<QueryResult>,
}

/// Response to `GET /metrics/names`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MetricNames {
    pub items: Vec<MetricInfo>,
}
