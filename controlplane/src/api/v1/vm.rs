//! Handlers for `/vms`.

pub(super) mod action;
pub(super) mod cloud_init;
mod console;
mod explain;
mod export;
mod guest;
pub(super) mod migration;
mod platform;
mod search;
mod side_effects;
mod site_edit;
mod snapshot;
pub(super) mod user_data;

use action::accepted_with;
use novacron_api::Page;
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_api::vm::{
    CloneVm, CreateVm, PlacementExplanation, RenameVm, StartChoice, VmAccepted, VmDryRun, VmView,
};
use novacron_controlplane_core::command::{NewClone, NewVm, StartPolicy, VmCommand};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::state::selection::VmFilter;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::limits::PAGE_LIMIT_DEFAULT;
use novacron_protocol::vm::{VmSpec, VmState, VmStatus};
use novacron_protocol::{Labels, Name, VmId};

use super::view;
use crate::api::context::Api;
use crate::api::crud::handlers::{ListQuery, check_unchanged};
use crate::api::crud::{self, ApiKind};
use crate::api::http::problem::check_fields;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::{diff, find};

pub(super) fn group() -> RouteGroup {
    let changes = routes![
        update,
        set_spec,
        rename,
        platform::repin,
        action::delete,
        action::recover,
        action::rebuild,
        clone,
        migration::start,
        migration::resolve,
        migration::move_disks
    ];
    let power = routes![action::start, action::stop, action::restart, action::reset];
    let pauses = routes![action::pause, action::resume];
    let snapshots = routes![snapshot::take, snapshot::revert, snapshot::delete];
    let conditional = changes.into_iter().chain(power).chain(pauses).chain(snapshots);
    let consoles =
        routes![console::tail, console::serial, console::vnc, console::tcp, console::screenshot];
    crud::group::<VmSpec>()
        .with(routes![list, create, search::search])
        .with([crud::get::<VmSpec>()])
        .with(conditional.map(Route::conditional))
        .with([user_data::route()])
        .with(consoles.map(Route::console))
        .with(routes![export::export].map(Route::console))
        .with(routes![guest::exec, guest::poll, guest::read, guest::write].map(Route::console))
        .with(routes![
            explain,
            migration::show,
            migration::candidates,
            snapshot::list,
            console::guest
        ])
}

impl ApiKind for VmSpec {
    const PLURAL: &'static str = "vms";
    const ACCESS: AccessKind = AccessKind::Vms;
    type View = VmView;

    fn view(_: &Api, state: &State, vm: &Vm) -> VmView {
        view::vm(state, vm)
    }
}

/// List the VMs.
#[utoipa::path(get, path = "/api/v1/vms",
    params(
        ("host" = Option<String>, Query, description = "Only VMs placed on this host: id or name"),
        ("state" = Option<VmStatus>, Query, description = "Only VMs in this state"),
    ),
    responses((status = 200, description = "A page of VMs", body = Page<VmView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let (host, status) = (ctx.params.text("host")?, ctx.params.choice("state", &VmStatus::ALL)?);
    let query = ListQuery::take(&mut ctx.params, &format!("vms {host:?} {status:?}"))?;
    let read = ctx.read().await?;
    let state = &read.state;
    let host = ctx.host_filter(state, host.as_deref())?;
    // `vms_like` uses indexes to avoid scanning all VMs, but may return false positives. Its
    // results must therefore be filtered again.
    let mut keys: Vec<_> = host.map(VmFilter::Host).into_iter().collect();
    keys.extend(status.map(index_key));
    keys.extend((!query.all_projects).then_some(VmFilter::Project(ctx.project())));
    keys.extend(query.labels.iter().map(|(key, value)| VmFilter::Label(key, value)));
    keys.push(VmFilter::NamePrefix(&query.name_prefix));
    let vms = state.vms_like(&keys, query.page.after).filter(|vm| {
        (host.is_none() || vm.status.host == host)
            && status.is_none_or(|status| vm.display_status(&state.observed(vm)) == status)
    });
    Ok(query.respond(&ctx, &read, vms))
}

/// Converts `status` to a filter for looking up VMs in the cluster state. The filter is
/// approximate: it may also match VMs with another status.
fn index_key<'a>(status: VmStatus) -> VmFilter<'a> {
    match status {
        VmStatus::Unknown => VmFilter::Unreachable,
        VmStatus::Pending => VmFilter::Unplaced,
        VmStatus::Placed => VmFilter::State(None),
        VmStatus::Deleting => VmFilter::State(Some(VmState::Absent)),
        VmStatus::Preparing => VmFilter::State(Some(VmState::Preparing)),
        VmStatus::Stopped => VmFilter::State(Some(VmState::Stopped)),
        VmStatus::Running => VmFilter::State(Some(VmState::Running)),
        VmStatus::Paused => VmFilter::State(Some(VmState::Paused)),
        VmStatus::Stopping => VmFilter::State(Some(VmState::Stopping)),
        VmStatus::Failed => VmFilter::State(Some(VmState::Failed)),
    }
}

/// Create a VM.
///
/// The operation completes when the VM reaches its target state on a host. With `dry_run=true` the
/// response explains where the VM would be placed.
#[utoipa::path(post, path = "/api/v1/vms",
    params(("dry_run" = Option<bool>, Query,
        description = "Explain the placement without creating the VM")),
    request_body = CreateVm,
    responses(
        (status = 202, description = "The operation has started", body = VmAccepted),
        (status = 200, description = "The placement (dry run)", body = VmDryRun),
    ))]
async fn create(mut ctx: RequestContext, Json(request): Json<CreateVm>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let mut spec = Box::new(with_labels(request.spec, &request.labels)?);
    user_data::resolve(&ctx, None, &mut spec.cloud_init, "/spec").await?;
    check_spec(&spec, "/spec")?;
    ctx.caller.require_spec_powers(&ctx.api.cluster.state(), None, &spec)?;
    let mut warnings = cloud_init::warnings(&spec.cloud_init);
    user_data::seal(&ctx, None, &mut spec.cloud_init).await?;
    let (id, operation) = (VmId::from_uuid(ctx.new_id()), ctx.new_operation());
    let new = NewVm { id, name: request.name, spec, start: start_policy(request.start), operation };
    let change = ctx.submit(VmCommand::Create(new), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    warnings.extend(platform::secure_boot_warning(&change.state, id));
    if !dry_run {
        return accepted_with(&change, warnings);
    }
    let vm = change.state.store().require(id)?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let explanation = explain::explain(
        &change.state,
        vm,
        &forecasts,
        PAGE_LIMIT_DEFAULT as usize,
        ctx.sees_hosts(&change.state),
    );
    let best = explanation.hosts.first().filter(|best| best.filter_reasons.is_empty());
    let price = best.and_then(|it| change.state.hourly_price(vm, change.state.host(it.host.id)?));
    Ok(ApiResponse::ok(&VmDryRun {
        cost: price.map(Into::into),
        host: best.map(|best| best.host.clone()),
        explanation,
        warnings,
    }))
}

/// Adds `labels` to the labels in `spec`. API clients may send a VM's labels outside the spec, but
/// the cluster stores them in the spec.
pub(super) fn with_labels(spec: VmSpec, labels: &Labels) -> Result<VmSpec, ApiError> {
    let all = spec.labels.iter().chain(labels.iter());
    let all = all.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    let labels = Labels::parse(all).map_err(|error| ApiError::invalid("/labels", error))?;
    Ok(VmSpec { labels, ..spec })
}

const fn start_policy(choice: StartChoice) -> StartPolicy {
    match choice {
        StartChoice::Start => StartPolicy::Start,
        StartChoice::LeaveStopped => StartPolicy::LeaveStopped,
    }
}

/// Clone a VM on the same host.
///
/// The clone's disks are an independent point-in-time copy, and the source keeps running. The clone
/// gets its own id, name, MAC addresses and cloud-init instance id. A failed clone is deleted.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/clone", operation_id = "clone",
    params(("vm" = String, Path, description = "Id or name of the source VM")),
    request_body = CloneVm,
    responses((status = 202, description = "The operation has started", body = VmAccepted)))]
async fn clone(mut ctx: RequestContext, Json(request): Json<CloneVm>) -> ApiResult {
    let read = ctx.read_latest().await?;
    let mut warnings = Vec::new();
    // A retried request gets its first result, even if the source has changed since.
    if ctx.previous_outcome(&read.state)?.is_none() {
        let source = find::vm(&read.state, ctx.project(), &ctx.target)?;
        ctx.caller.require_spec_powers(&read.state, None, &source.spec)?;
        // A concurrent rename must not substitute a VM that was not checked.
        ctx.target = source.meta.id.to_string();
        let mut spec = source.spec.clone();
        let config = &mut spec.cloud_init.network_config;
        *config = request.network_config.clone().or(config.take());
        check_fields(
            spec.errors().into_iter().map(|it| ("/network_config".to_owned(), it.message)),
        )?;
        cloud_init::check_clone(source, &spec.cloud_init)?;
        spec.cloud_init.user_data = user_data::open(&ctx, source).await?;
        warnings.extend(cloud_init::clone_warning(&spec.cloud_init));
        if spec.platform().tpm {
            warnings.push(format!("the clone's TPM has the same secrets and identity as {source}"));
        }
    }
    let new = NewClone {
        network_config: request.network_config,
        id: VmId::from_uuid(ctx.new_id()),
        name: request.name,
        start: start_policy(request.start),
        operation: ctx.new_operation(),
    };
    let expected = ctx.expected;
    let command = |source| VmCommand::Clone { source, new, expected }.into();
    accepted_with(&ctx.change_target::<VmSpec>(command).await?, warnings)
}

/// Rename a VM.
///
/// The guest keeps running. The VM's id, MAC addresses and libvirt domain name do not change.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/rename",
    request_body = RenameVm,
    responses((status = 200, description = "The renamed VM", body = VmView)))]
async fn rename(ctx: RequestContext, Json(request): Json<RenameVm>) -> ApiResult {
    let (name, expected) = (request.name, ctx.expected);
    let command = |vm| VmCommand::Rename { vm, name, expected }.into();
    let change = ctx.change_target::<VmSpec>(command).await?;
    let Outcome::Stored(ResourceId::Vm(id)) = change.outcome else {
        return Err(ApiError::internal("a rename returned no VM"));
    };
    Ok(ApiResponse::ok(&view::vm(&change.state, change.state.store::<VmSpec>().require(id)?)))
}

/// Replace a VM's spec.
///
/// Changes that need a restart take effect at the VM's next start. With `dry_run=true` the response
/// lists each changed field and when it would take effect.
#[utoipa::path(put, path = "/api/v1/vms/{vm}/spec",
    params(("dry_run" = Option<bool>, Query,
        description = "List the changes without applying them")),
    request_body = VmSpec,
    responses(
        (status = 202, description = "The operation has started", body = VmAccepted),
        (status = 200, description = "The changes (dry run)", body = UpdatePlan),
    ))]
async fn set_spec(ctx: RequestContext, Json(spec): Json<VmSpec>) -> ApiResult {
    replace_spec(ctx, None, spec).await
}

/// Update a VM from a manifest.
///
/// The manifest's `labels` are merged into its `spec.labels`. The resulting spec then replaces the
/// VM's spec.
#[utoipa::path(put, path = "/api/v1/vms/{vm}",
    params(("dry_run" = Option<bool>, Query,
        description = "List the changes without applying them")),
    request_body = ResourceManifest<VmSpec>,
    responses(
        (status = 202, description = "The operation has started", body = VmAccepted),
        (status = 200, description = "The changes (dry run)", body = UpdatePlan),
    ))]
async fn update(ctx: RequestContext, Json(body): Json<ResourceManifest<VmSpec>>) -> ApiResult {
    replace_spec(ctx, Some(body.name), with_labels(body.spec, &body.labels)?).await
}

/// Replaces the spec of the VM named in the URL path. If the request body was a manifest, `name` is
/// the manifest's name and must match the VM's.
async fn replace_spec(mut ctx: RequestContext, name: Option<Name>, mut spec: VmSpec) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let prefix = if name.is_some() { "/spec" } else { "" };
    let read = ctx.read_latest().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    ctx.caller.require_spec_powers(&read.state, Some(&vm.spec), &spec)?;
    check_unchanged("/name", &vm.meta.name, name.as_ref().unwrap_or(&vm.meta.name))?;
    let stored = &vm.spec.cloud_init;
    user_data::resolve(&ctx, Some(stored), &mut spec.cloud_init, prefix).await?;
    if ctx.caller.by_site.is_some() {
        ctx.expected = Some(site_edit::check(&ctx, vm, &spec)?);
    }
    check_spec(&spec, prefix)?;
    let found = cloud_init::warnings(&spec.cloud_init);
    user_data::seal(&ctx, Some(stored), &mut spec.cloud_init).await?;
    let mut warnings = cloud_init::change_warnings(stored, &spec.cloud_init, found);
    let (operation, expected) = (ctx.new_operation(), ctx.expected);
    let command = VmCommand::SetSpec { vm: vm.meta.id, spec: Box::new(spec), operation, expected };
    let change = ctx.submit(command, dry_run).await.map_err(|error| error.with_spec_at(prefix))?;
    if let Some(updated) = change.state.vm(vm.meta.id) {
        warnings.extend(side_effects::of_edit(vm, updated));
    }
    if !dry_run {
        return accepted_with(&change, warnings);
    }
    // Compare with the spec as it would be stored, with rounded sizes and device addresses.
    let updated: &Vm = change.state.store().require(vm.meta.id)?;
    let plan = UpdatePlan { changes: diff::between_vms(&vm.spec, &updated.spec), warnings };
    Ok(ApiResponse::ok(&plan).read_from(&read))
}

/// Validates a spec and reports all invalid fields. `prefix` is the JSON pointer of the spec in the
/// request body.
pub(super) fn check_spec(spec: &VmSpec, prefix: &str) -> Result<(), ApiError> {
    check_fields(spec.errors().into_iter().map(|it| (format!("{prefix}/{}", it.field), it.message)))
}

/// Explain a VM's placement, or why it is pending.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/explain",
    params(("limit" = Option<u32>, Query,
        description = "Maximum number of hosts to list, 1 to 1000")),
    responses((status = 200, description = "The scheduler's evaluation of each host",
        body = PlacementExplanation)))]
async fn explain(mut ctx: RequestContext) -> ApiResult {
    let limit = ctx.params.limit()?;
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let explanation = match ctx.caller.by_site {
        Some(_) => explain::explain_in_sites(&read.state, vm, &forecasts, limit, &ctx.caller),
        None => explain::explain(&read.state, vm, &forecasts, limit, ctx.sees_hosts(&read.state)),
    };
    Ok(ApiResponse::ok(&explanation).read_from(&read))
}
