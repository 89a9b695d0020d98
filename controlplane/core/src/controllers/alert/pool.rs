//! The alert condition on storage pools.

use novacron_protocol::metrics::query::SeriesLabels;

use super::condition::Findings;
use crate::state::State;

/// Returns one finding for each pool that is full, or that a connected host cannot use.
pub(super) fn unhealthy(state: &State) -> Findings {
    let findings = state.pools().filter_map(|pool| {
        let failing = state.failing_hosts(pool).next().map(|host| {
            let (count, problem) =
                (state.failing_hosts(pool).count(), state.pool_problem(pool, host));
            format!("{count} host(s) cannot use it; {host}: {problem}")
        });
        let detail =
            failing.or_else(|| pool.is_full().then(|| "its storage is full".to_owned()))?;
        Some((SeriesLabels::from([("pool".to_owned(), pool.meta.name.to_string())]), Some(detail)))
    });
    findings.collect()
}
