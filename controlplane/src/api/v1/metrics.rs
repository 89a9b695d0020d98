//! Handlers for the last hour of host and VM metrics.
//!
//! An agent sends samples to one member at a time, so a query merges the samples of all members.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::api::metrics::{HostMetricsView, HostPoint, VmMetricsView, VmPoint};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::SampleBatch;
use novacron_protocol::{HostId, Millis, Timestamp, VmId};

use super::view;
use crate::api::context::Api;
use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult, QueryParams};
use crate::api::request::RequestContext;
use crate::telemetry::RETENTION;

/// Timeout for fetching metric samples from another control-plane member. A member that times out
/// is left out of the result.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Show a host's resource usage over the last hour.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/metrics", operation_id = "metrics",
    params(("since_ms" = Option<u64>, Query,
        description = "Length of the time window in milliseconds, ending now")),
    responses((status = 200, description = "Samples, oldest first", body = HostMetricsView)))]
pub(crate) async fn of_host(mut ctx: RequestContext) -> ApiResult {
    let since = since(&ctx.api, &mut ctx.params)?;
    let read = ctx.read().await?;
    let host = find::host(&read.state, &ctx.target)?;
    let batches = ctx.api.gather(host.meta.id, since).await;
    let point = |batch: &SampleBatch| HostPoint { at: batch.at.into(), sample: batch.host };
    let samples = batches.iter().map(point).collect();
    let body = HostMetricsView { host: view::host_ref(host), samples };
    Ok(ApiResponse::ok(&body).read_from(&read))
}

/// Show a VM's resource usage over the last hour.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/metrics", operation_id = "metrics",
    params(("since_ms" = Option<u64>, Query,
        description = "Length of the time window in milliseconds, ending now")),
    responses((status = 200, description = "Samples, oldest first", body = VmMetricsView)))]
pub(crate) async fn of_vm(mut ctx: RequestContext) -> ApiResult {
    let since = since(&ctx.api, &mut ctx.params)?;
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let batches = ctx.api.gather(find::host_of(vm)?, since).await;
    let samples = batches.iter().filter_map(|batch| point_of(vm.meta.id, batch)).collect();
    let body = VmMetricsView { vm: view::vm_ref(vm), samples };
    Ok(ApiResponse::ok(&body).read_from(&read))
}

fn since(api: &Api, params: &mut QueryParams) -> Result<Timestamp, ApiError> {
    let span = params.number("since_ms", 1..=RETENTION.0)?.unwrap_or(RETENTION.0);
    let now = api.clock.timestamp();
    Ok(Timestamp((now - Timestamp(0)).saturating_sub(Millis(span)).0))
}

fn point_of(vm: VmId, batch: &SampleBatch) -> Option<VmPoint> {
    let at = batch.vms.binary_search_by_key(&vm, |sample| sample.vm).ok()?;
    let sample = batch.vms[at];
    Some(VmPoint {
        at: batch.at.into(),
        cpu_milli: sample.cpu_milli,
        memory_bytes: sample.memory_bytes,
        disk_read_bytes_per_s: sample.disk_read_bytes_per_s,
        disk_write_bytes_per_s: sample.disk_write_bytes_per_s,
        net_rx_bytes_per_s: sample.net_rx_bytes_per_s,
        net_tx_bytes_per_s: sample.net_tx_bytes_per_s,
    })
}

impl Api {
    /// Collects a host's resource usage samples from all reachable control-plane members. Returns
    /// them oldest first, without duplicates.
    async fn gather(&self, host: HostId, since: Timestamp) -> Vec<SampleBatch> {
        let request = &CallRequest::Metrics { host, since };
        let members = self.peers.sessions().into_iter().map(|session| session.peer());
        let members = members.filter(|peer| matches!(peer, Peer::Member(_)));
        let responses = join_all(members.map(|member| async move {
            let call = self.peers.call(member, TrafficClass::Telemetry, request);
            match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
                Ok(Ok((CallResponse::Metrics(stored), _))) => stored.unwrap_or_default().batches,
                _ => {
                    tracing::debug!("{member} did not respond to a metrics query");
                    Vec::new()
                }
            }
        }))
        .await;
        let own = self.metrics.range(host, since).unwrap_or_default().batches;
        merge(responses.into_iter().chain([own]))
    }
}

fn merge(stored: impl Iterator<Item = Vec<SampleBatch>>) -> Vec<SampleBatch> {
    let by_time: BTreeMap<Timestamp, SampleBatch> =
        stored.flatten().map(|batch| (batch.at, batch)).collect();
    by_time.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use novacron_protocol::wire::telemetry::HostSample;

    #[test]
    fn parts_held_by_several_members_become_one_series() {
        let batch =
            |at| SampleBatch { at: Timestamp(at), host: HostSample::default(), vms: Vec::new() };
        let merged = merge([vec![batch(1), batch(3)], vec![batch(2), batch(3)]].into_iter());
        let times: Vec<u64> = merged.iter().map(|batch| batch.at.0).collect();
        assert_eq!(times, [1, 2, 3]);
    }
}
