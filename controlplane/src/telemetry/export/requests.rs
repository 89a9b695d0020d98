//! Counters and latency histograms of API requests.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::http::{Method, StatusCode};
use parking_lot::RwLock;
use prometheus_client::metrics::histogram::Histogram;

/// Upper bounds of the histogram buckets, in seconds.
const BUCKETS_S: [f64; 11] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0, 5.0, 30.0];
/// Values of the `method` label. Clients can invent methods, so the last stands for all others.
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "DELETE", "other"];
const SLOW_REQUEST: Duration = Duration::from_secs(1);

/// Statistics of the API requests that this process has answered.
#[derive(Debug, Default)]
pub struct RequestCounts {
    by_class: [AtomicU64; 6],
    slow: AtomicU64,
    /// Histograms by method and route. Unlike with a `Family`, a lookup allocates no key.
    latencies: [RwLock<BTreeMap<String, Histogram>>; METHODS.len()],
}

impl RequestCounts {
    /// Records a response. `route` is a path template, or empty if no route matched.
    pub(crate) fn observe(
        &self,
        method: &Method,
        route: &str,
        status: StatusCode,
        elapsed: Duration,
    ) {
        if let Some(counter) = self.by_class.get(usize::from(status.as_u16() / 100)) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
        if elapsed > SLOW_REQUEST {
            self.slow.fetch_add(1, Ordering::Relaxed);
        }
        let method = METHODS.iter().position(|known| *known == method.as_str());
        let routes = &self.latencies[method.unwrap_or(METHODS.len() - 1)];
        let route = if route.is_empty() { "other" } else { route };
        let known = routes.read().get(route).cloned();
        let histogram = known.unwrap_or_else(|| {
            routes
                .write()
                .entry(route.to_owned())
                .or_insert_with(|| Histogram::new(BUCKETS_S))
                .clone()
        });
        histogram.observe(elapsed.as_secs_f64());
    }

    /// Yields each status class (2 to 5) with its response count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (usize, u64)> {
        let counts = self.by_class.iter().enumerate().skip(2);
        counts.map(|(class, count)| (class, count.load(Ordering::Relaxed)))
    }

    /// Returns the number of requests that took more than a second.
    pub(crate) fn slow(&self) -> u64 {
        self.slow.load(Ordering::Relaxed)
    }

    /// Lists each method and route that has been requested, with its latencies in seconds.
    pub(crate) fn latencies(&self) -> Vec<(&'static str, String, Histogram)> {
        let mut all = Vec::new();
        for (method, routes) in METHODS.into_iter().zip(&self.latencies) {
            all.extend(routes.read().iter().map(|(route, it)| (method, route.clone(), it.clone())));
        }
        all
    }
}
