//! Handlers for `/reservations`.

use axum::http::StatusCode;
use novacron_api::federation::placement::ReservationView;
use novacron_api::vm::CreateVm;
use novacron_controlplane_core::command::FederationCommand;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::federation::reservation::{
    Reservation, ReservationCommand, ReservationSpec,
};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::limits::{RESERVATION_TTL_DEFAULT, RESERVATION_TTL_MAX};
use novacron_protocol::{Millis, ObjectId};

use crate::api::context::Api;
use crate::api::crud::{self, ApiKind};
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::{view, vm};

pub(super) fn group() -> RouteGroup {
    crud::group::<ReservationSpec>().with(routes![create]).with([
        crud::list::<ReservationSpec>(),
        crud::get::<ReservationSpec>(),
        crud::delete::<ReservationSpec>(),
    ])
}

impl ApiKind for ReservationSpec {
    const PLURAL: &'static str = "reservations";
    const ACCESS: AccessKind = AccessKind::Vms;
    type View = ReservationView;

    fn view(_: &Api, state: &State, reservation: &Reservation) -> ReservationView {
        ReservationView {
            meta: view::meta(&reservation.meta),
            host: state.host(reservation.spec.host).map(view::host_ref),
            usage: reservation.spec.quota,
            cost: reservation.spec.price.map(Into::into),
            expires_at: reservation.spec.expires_at.into(),
        }
    }
}

/// Reserve capacity and quota for a VM.
///
/// Creating a VM of the same name uses the reservation. An unused one expires, and a new one for
/// the same name replaces it.
#[utoipa::path(post, path = "/api/v1/reservations",
    params(
        ("ttl_ms" = Option<u32>, Query, minimum = 1, maximum = 3_600_000,
            description = "Time until the reservation expires; 2 minutes if omitted"),
        ("dry_run" = Option<bool>, Query,
            description = "Choose the host without reserving anything"),
    ),
    request_body = CreateVm,
    responses(
        (status = 201, description = "The reservation", body = ReservationView),
        (status = 200, description = "The reservation (dry run)", body = ReservationView),
    ))]
async fn create(mut ctx: RequestContext, Json(request): Json<CreateVm>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let ttl = ctx.params.number("ttl_ms", 1..=RESERVATION_TTL_MAX.0)?;
    let view = reserve(&ctx, request, ttl.map_or(RESERVATION_TTL_DEFAULT, Millis), dry_run).await?;
    Ok(ApiResponse::json(if dry_run { StatusCode::OK } else { StatusCode::CREATED }, &view))
}

/// Reserves room in this cluster, after the same checks as for creating the VM.
pub(super) async fn reserve(
    ctx: &RequestContext,
    request: CreateVm,
    ttl: Millis,
    dry_run: bool,
) -> Result<ReservationView, ApiError> {
    let mut spec = Box::new(vm::with_labels(request.spec, &request.labels)?);
    vm::user_data::resolve(ctx, None, &mut spec.cloud_init, "/spec").await?;
    vm::check_spec(&spec, "/spec")?;
    ctx.caller.require_spec_powers(&ctx.api.cluster.state(), None, &spec)?;
    spec.cloud_init = Default::default();
    let id = ObjectId::from_uuid(ctx.new_id());
    let command = ReservationCommand::Reserve { id, name: request.name, spec, ttl };
    let change = ctx.submit(FederationCommand::Reservation(command), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    let Outcome::Stored(ResourceId::Reservation(id)) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    Ok(ReservationSpec::view(&ctx.api, &change.state, change.state.store().require(id)?))
}
