//! Handler for `/federation/placements`: chooses the cluster for a new VM and reserves room there.
//!
//! The client then creates the VM in that cluster. A lost response can therefore leave only a
//! reservation, which expires, and never a second VM.

use std::time::Duration;

use axum::body::to_bytes;
use axum::http::Method;
use futures_util::future::join_all;
use novacron_api::ProblemCode;
use novacron_api::federation::placement::{ClusterEvaluation, GlobalPlacement, ReservationView};
use novacron_api::federation::view::{HostTotals, ViewSource};
use novacron_api::vm::CreateVm;
use novacron_controlplane_core::State;
use novacron_controlplane_core::scheduler::global::{self, ClusterOffer};
use novacron_protocol::federation::placement::ClusterPreference;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::limits::{API_BODY_BYTES_MAX, RESERVATION_TTL_DEFAULT};
use novacron_protocol::{ClusterId, Name};
use strum::VariantArray as _;
use tokio::time::timeout;

use super::{reservation, view};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::vm;
use crate::federation::summary;

/// Time for a peer to make an offer, or a reservation.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("federation", AccessKind::Vms).with(routes![place])
}

/// A cluster that shares the request's project.
struct CandidateCluster {
    /// `None` for this cluster.
    peer: Option<ClusterId>,
    source: ViewSource,
    /// Has no price until the cluster has answered.
    offer: ClusterOffer,
}

/// Choose a cluster for a VM, and reserve room for it there.
///
/// Create the VM within two minutes, with `POST /vms?cluster=NAME` and the same body. User-data is
/// not sent to any peer by this request.
#[utoipa::path(post, path = "/api/v1/federation/placements",
    params(
        ("prefer" = inline(Option<ClusterPreference>), Query,
            description = "The deciding criterion; `balanced` if omitted"),
        ("dry_run" = Option<bool>, Query,
            description = "Rank the clusters without reserving anything"),
    ),
    request_body = CreateVm,
    responses((status = 200, description = "The choice and its reasons", body = GlobalPlacement)))]
async fn place(mut ctx: RequestContext, Json(mut request): Json<CreateVm>) -> ApiResult {
    ctx.refuse_peers()?;
    let dry_run = ctx.params.flag("dry_run")?;
    let preference = ctx.params.choice("prefer", ClusterPreference::VARIANTS)?.unwrap_or_default();
    vm::check_spec(&request.spec, "/spec")?;
    request.spec.cloud_init.user_data = None;
    // A retry decides again. Its reservation replaces an earlier one in the same cluster.
    ctx.caller.request = None;
    let state = ctx.read_latest().await?.state;
    let (candidates, sees_hosts) = (candidates(&ctx, &state), ctx.sees_hosts(&state));

    let answers = join_all(candidates.iter().map(|it| ask(&ctx, it, &request, true))).await;
    let (mut offered, mut refused) = (Vec::new(), Vec::new());
    for (candidate, answer) in candidates.iter().zip(answers) {
        let evaluation = candidate.evaluation(answer.as_ref(), sees_hosts);
        match answer {
            Ok(_) => offered.push((candidate, evaluation)),
            // Otherwise a repeated command would create the VM again in another cluster.
            Err(error) if error.problem.is(ProblemCode::NameTaken) => {
                let detail =
                    format!("VM {} exists in cluster {}", request.name, evaluation.cluster);
                return Err(ApiError::new(ProblemCode::NameTaken, detail));
            }
            Err(_) => refused.push(evaluation),
        }
    }
    let offers = offered.iter().map(|(candidate, evaluation)| ClusterOffer {
        price: evaluation.cost.map(|cost| cost.hourly),
        ..candidate.offer
    });
    let mut placement = GlobalPlacement { cluster: None, reservation: None, clusters: Vec::new() };
    for (at, score) in global::rank(&Vec::from_iter(offers), preference) {
        let (candidate, mut evaluation) = offered[at].clone();
        if placement.cluster.is_none() && !dry_run {
            let answer = Box::pin(ask(&ctx, candidate, &request, false)).await;
            evaluation = candidate.evaluation(answer.as_ref(), sees_hosts);
            let Ok(reservation) = answer else {
                refused.push(evaluation);
                continue;
            };
            placement.reservation = Some(reservation);
        }
        placement.cluster.get_or_insert_with(|| evaluation.cluster.clone());
        // The score would reveal the free capacity.
        let score = sees_hosts.then_some(score);
        placement.clusters.push(ClusterEvaluation { score, ..evaluation });
    }
    if placement.cluster.is_none() && !dry_run {
        return Err(no_cluster(&request.name, &refused));
    }
    placement.clusters.append(&mut refused);
    Ok(ApiResponse::ok(&placement))
}

fn candidates(ctx: &RequestContext, state: &State) -> Vec<CandidateCluster> {
    let hosts = Vec::from_iter(state.hosts().map(summary::describe_host));
    let free_permille = Some(HostTotals::of(&hosts).free_permille());
    let offer = ClusterOffer { free_permille, price: None, rtt_ms: Some(0) };
    let local = CandidateCluster { peer: None, source: view::local_source(state), offer };
    let peers = view::peers(ctx, state).filter(|it| match it.source.age_ms {
        Some(_) => it.summary.projects.iter().any(|shared| shared.name == *ctx.project()),
        None => it.peer.grants(ctx.project()),
    });
    let peers = peers.map(|it| {
        let hosts = it.summary.hosts.as_deref();
        let free_permille = hosts.map(|hosts| HostTotals::of(hosts).free_permille());
        let offer = ClusterOffer { free_permille, price: None, rtt_ms: it.rtt_ms };
        CandidateCluster { peer: Some(it.peer.meta.id), source: it.source, offer }
    });
    [local].into_iter().chain(peers).collect()
}

/// Asks a cluster for a reservation, or for an offer if `dry_run` is set.
async fn ask(
    ctx: &RequestContext,
    candidate: &CandidateCluster,
    request: &CreateVm,
    dry_run: bool,
) -> Result<ReservationView, ApiError> {
    let Some(peer) = candidate.peer else {
        let reserving =
            reservation::reserve(ctx, request.clone(), RESERVATION_TTL_DEFAULT, dry_run);
        return Box::pin(reserving).await;
    };
    let failure = |detail: &str| ApiError::new(ProblemCode::Unavailable, detail);
    if !candidate.source.reachable {
        return Err(failure("it is unreachable"));
    }
    let target = format!("/api/v1/reservations?dry_run={dry_run}");
    let body = serde_json::to_vec(request).map_err(ApiError::internal)?;
    let forwarding = Box::pin(async {
        let response = ctx.forward(peer, Method::POST, &target, Some(body), None).await?;
        let bytes = to_bytes(response.into_body(), API_BODY_BYTES_MAX).await.ok();
        let view = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        view.ok_or_else(|| failure("its response is incomplete or malformed"))
    });
    timeout(PEER_TIMEOUT, forwarding).await.unwrap_or_else(|_| Err(failure("it did not answer")))
}

impl CandidateCluster {
    fn evaluation(
        &self,
        answer: Result<&ReservationView, &ApiError>,
        sees_hosts: bool,
    ) -> ClusterEvaluation {
        ClusterEvaluation {
            cluster: self.source.cluster.clone(),
            refusal: answer.err().map(|error| error.problem.detail.clone()),
            score: None,
            host: answer.ok().and_then(|it| Some(it.host.as_ref()?.name.clone())),
            free_permille: self.offer.free_permille.filter(|_| sees_hosts),
            cost: answer.ok().and_then(|it| it.cost),
            rtt_ms: self.offer.rtt_ms,
        }
    }
}

fn no_cluster(vm: &Name, refused: &[ClusterEvaluation]) -> ApiError {
    let line = |it: &ClusterEvaluation| {
        format!("cluster {}: {}", it.cluster, it.refusal.as_deref().unwrap_or_default())
    };
    let reasons = Vec::from_iter(refused.iter().map(line)).join(". ");
    ApiError::new(ProblemCode::Infeasible, format!("no cluster can take VM {vm}. {reasons}"))
}
