//! Handlers for `/import-batches`.

use axum::http::StatusCode;
use novacron_api::import::{BatchVmView, ImportBatchView, SteerImport};
use novacron_api::resource::ResourceManifest;
use novacron_controlplane_core::command::{ImportCommand, NewImport, NewVm, StartPolicy};
use novacron_controlplane_core::resources::import::{BatchEntry, ImportBatch, ImportSource};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::import::batch::{BatchVm, ImportBatchSpec, PlanError, PlannedVm};
use novacron_protocol::import::source::{SOURCE_PAGE_VMS, SourceVm, name_like};
use novacron_protocol::{Bounded as _, ObjectId, VmId};

use crate::api::context::Api;
use crate::api::crud::handlers::respond_with_target;
use crate::api::crud::{self, ApiKind};
use crate::api::find;
use crate::api::http::problem::{check_fields, unexpected_outcome};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    let vms = vec![BatchVm { from: "Mail Server".to_owned(), name: None }];
    let example = ImportBatchSpec::new("vcenter".parse().expect("the name is valid"), vms);
    crud::group::<ImportBatchSpec>()
        .with([crud::list::<ImportBatchSpec>(), crud::get::<ImportBatchSpec>()])
        .with([crud::create_with::<ImportBatchSpec, _, _>(create, &example)])
        .with([crud::delete::<ImportBatchSpec>()])
        .with(routes![steer])
}

impl ApiKind for ImportBatchSpec {
    const PLURAL: &'static str = "import-batches";
    const ACCESS: AccessKind = AccessKind::Vms;
    type View = ImportBatchView;

    fn view(_: &Api, state: &State, batch: &ImportBatch) -> ImportBatchView {
        let entries = &batch.status.entries;
        ImportBatchView {
            meta: view::meta(&batch.meta),
            spec: batch.spec.clone(),
            vms: entries.iter().map(|entry| vm_view(state, entry)).collect(),
            is_busy: entries.iter().any(|entry| entry.is_working() || !entry.pending.is_empty()),
        }
    }
}

fn vm_view(state: &State, entry: &BatchEntry) -> BatchVmView {
    let vm = state.vm(entry.vm).filter(|vm| vm.status.import.is_some() && entry.error.is_none());
    let step = vm.map(|vm| state.import_step_of(vm)).unwrap_or_default();
    BatchVmView {
        id: entry.vm,
        name: entry.name.clone(),
        from: entry.source_name.clone(),
        state: entry.state,
        percent: step.percent,
        detail: Some(step.detail).filter(|detail| !detail.is_empty()),
        error: entry.error.clone(),
        warning: entry.warning.clone(),
        is_tested: entry.is_tested,
        downtime_ms: entry.downtime,
        notes: entry.notes.clone(),
    }
}

/// A batch reads the disks of the source's VMs, and stops them.
fn require_source_access(ctx: &RequestContext, state: &State) -> Result<(), ApiError> {
    ctx.caller.require(state, Verb::Write, AccessKind::Imports, None)
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<ImportBatchSpec>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let state = ctx.read_latest().await?.state;
    require_source_access(&ctx, &state)?;
    let change = match ctx.previous_outcome(&state)? {
        Some(outcome) => AppliedChange { outcome, state },
        None => {
            let vms = Box::pin(plan(&ctx, &state, &body.spec)).await?;
            let batch = Box::new(Manifest {
                project: ctx.project().clone(),
                labels: body.labels,
                ..Manifest::new(ObjectId::from_uuid(ctx.new_id()), body.name, body.spec)
            });
            let change = ctx.submit(ImportCommand::Start { batch, vms }, dry_run).await;
            change.map_err(|error| error.with_spec_at("/spec"))?
        }
    };
    let Outcome::Stored(id) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let batch = find::object::<ImportBatchSpec>(&change.state, ctx.project(), &id.to_string())?;
    let view = ImportBatchSpec::view(&ctx.api, &change.state, batch);
    Ok(match dry_run {
        true => ApiResponse::ok(&view),
        false => ApiResponse::json(StatusCode::CREATED, &view)
            .etag(batch.meta.generation)
            .after(&change.state),
    })
}

/// Looks the batch's VMs up on their source, and works out what each becomes.
async fn plan(
    ctx: &RequestContext,
    state: &State,
    spec: &ImportBatchSpec,
) -> Result<Vec<NewImport>, ApiError> {
    check_fields(
        spec.breaches().into_iter().map(|it| (format!("/spec/{}", it.field), it.message)),
    )?;
    let source = state.import_source(&spec.source).ok_or_else(|| {
        ApiError::invalid("/spec/source", format!("there is no import source {}", spec.source))
    })?;
    let found = find_vms(ctx, state, source, spec).await?;
    check_mappings(spec, &found)?;
    let mut planned = Vec::new();
    for (index, (wanted, vm)) in spec.vms.iter().zip(found).enumerate() {
        let refuse = |reason: &dyn std::fmt::Display| {
            let message = format!("cannot import {}: {reason}", vm.name);
            ApiError::invalid(&format!("/spec/vms/{index}"), message)
        };
        let PlannedVm { spec, converts, notes } =
            spec.plan(&vm, &source.spec.site).map_err(|error| match error {
                PlanError::Blocked(_) => refuse(&error),
                PlanError::UnmappedNetwork(_) => {
                    refuse(&error).hint("map each network, as in --map-network 'SOURCE=default'")
                }
            })?;
        if let Some(error) = spec.errors().first() {
            return Err(refuse(&format!("{} {}", error.field, error.message)));
        }
        // A host made the spec, and must not reach other data through it.
        let has_foreign_data = spec.image.is_some()
            || spec.disks.iter().any(|disk| disk.volume.is_some())
            || spec.cloud_init != Default::default();
        if has_foreign_data {
            return Err(refuse(&"the host described it wrongly"));
        }
        ctx.caller.require_spec_powers(state, None, &spec)?;
        let name = wanted.name.clone().or_else(|| name_like(&vm.name));
        let name = name.ok_or_else(|| refuse(&"it needs a new name"))?;
        let (id, operation) = (VmId::from_uuid(ctx.new_id()), ctx.new_operation());
        planned.push(NewImport {
            vm: NewVm { id, name, spec: spec.into(), start: StartPolicy::LeaveStopped, operation },
            source_id: vm.id,
            source_name: vm.name,
            disks: vm.disks,
            converts,
            notes,
        });
    }
    Ok(planned)
}

/// Returns the source's description of each VM of the batch, in order.
async fn find_vms(
    ctx: &RequestContext,
    state: &State,
    source: &ImportSource,
    spec: &ImportBatchSpec,
) -> Result<Vec<SourceVm>, ApiError> {
    let wanted = Vec::from_iter(spec.vms.iter().map(|vm| vm.from.clone()));
    let mut all = Vec::new();
    // One page more than the batch needs reveals a name that several VMs have.
    for offset in (0..=wanted.len() + SOURCE_PAGE_VMS).step_by(SOURCE_PAGE_VMS) {
        let page = super::query(ctx, state, source, wanted.clone(), offset).await?;
        all.extend(page.vms);
        if all.len() >= page.total {
            break;
        }
    }
    let choose = |(index, text): (usize, &String)| {
        let matching = Vec::from_iter(all.iter().filter(|vm| vm.id == *text || vm.name == *text));
        let reason = match matching[..] {
            [vm] => return Ok(vm.clone()),
            [] => format!("{source} has no VM {text:?}"),
            _ => format!("{source} has several VMs called {text:?}; use an id"),
        };
        Err(ApiError::invalid(&format!("/spec/vms/{index}/from"), reason))
    };
    wanted.iter().enumerate().map(choose).collect()
}

/// Rejects a mapping that no VM uses, which is most likely mistyped.
fn check_mappings(spec: &ImportBatchSpec, vms: &[SourceVm]) -> Result<(), ApiError> {
    let nics = vms.iter().flat_map(|vm| &vm.nics);
    let disks = vms.iter().flat_map(|vm| &vm.disks);
    let networks = spec.networks.keys().filter(|it| nics.clone().all(|nic| nic.network != **it));
    let storages = spec.pools.keys().filter(|it| disks.clone().all(|disk| disk.storage != **it));
    let unused = networks.map(|it| ("networks", it)).chain(storages.map(|it| ("pools", it)));
    // A VM that is blocked may have no devices, and its error says more.
    check_fields(unused.filter(|_| vms.iter().all(|vm| vm.spec.is_some())).map(|(field, name)| {
        (format!("/spec/{field}"), format!("no VM of the batch uses {name:?}"))
    }))
}

/// Copy, test, cut over or cancel VMs of a batch.
///
/// The batch's `is_busy` is set until that has happened.
#[utoipa::path(post, path = "/api/v1/import-batches/{import-batch}/steer", operation_id = "steer",
    request_body = SteerImport,
    responses((status = 200, description = "The batch", body = ImportBatchView)))]
async fn steer(ctx: RequestContext, Json(request): Json<SteerImport>) -> ApiResult {
    require_source_access(&ctx, &ctx.api.cluster.state())?;
    let SteerImport { action, vms } = request;
    let command = |batch| ImportCommand::Steer { batch, action, vms }.into();
    let change = ctx.change_target::<ImportBatchSpec>(command).await?;
    respond_with_target::<ImportBatchSpec>(&ctx, &change.state)
}
