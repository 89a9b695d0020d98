//! Periodically evicts expired samples and those of removed hosts.

use std::time::Duration;

use super::MetricStore;
use crate::cluster::ClusterHandle;

/// Sweep interval, short compared with the one-hour retention.
const INTERVAL: Duration = Duration::from_secs(60);

/// Sweeps the metric store until the future is dropped.
pub async fn sweep(metrics: MetricStore, cluster: ClusterHandle) {
    let mut ticks = tokio::time::interval(INTERVAL);
    loop {
        ticks.tick().await;
        let state = cluster.state();
        metrics.retain(|host| state.host(host).is_some());
    }
}
