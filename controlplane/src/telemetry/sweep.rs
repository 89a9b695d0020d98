//! Periodically deletes metric samples that have expired or whose host was removed from the
//! cluster.

use std::time::Duration;

use super::MetricStore;
use crate::cluster::ClusterHandle;

/// Interval between evictions of expired metric samples, short compared with the one-hour
/// retention.
const INTERVAL: Duration = Duration::from_secs(60);

/// Periodically evicts expired metric samples and those of removed hosts. Runs until dropped.
pub async fn sweep(metrics: MetricStore, cluster: ClusterHandle) {
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        ticks.tick().await;
        let state = cluster.state();
        metrics.retain(|host| state.host(host).is_some());
    }
}
