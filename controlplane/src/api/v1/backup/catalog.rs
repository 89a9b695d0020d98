//! `/backups`: the catalog of VM backups, and the coverage of VMs.

use axum::http::StatusCode;
use novacron_api::Page;
use novacron_api::backup::{BackupAccepted, BackupView, CoverageView, CreateBackup};
use novacron_controlplane_core::command::{BackupCommand, NewBackup};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::backup::catalog::{Backup, BackupSpec};
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::backup::catalog::{BackupProgress, CoverageStatus};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::{ByteCount, Name, ObjectId, VmId};

use crate::api::auth::site::beyond_site;
use crate::api::context::Api;
use crate::api::crud::handlers::{ListQuery, respond_with_target};
use crate::api::crud::{self, ApiKind};
use crate::api::find;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, OptionalJson};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::v1::view;
use crate::threads::run_blocking;

pub(in crate::api::v1) fn group() -> RouteGroup {
    crud::group::<BackupSpec>()
        .with([crud::get::<BackupSpec>()])
        .with(routes![list, create, create_for_volume, protect, coverage])
        .with(super::restore::all())
        .with(super::files::all())
        .with(routes![delete].map(Route::conditional))
        // Retention deletes an unprotected backup.
        .with(routes![unprotect].map(|route| route.needs(Verb::Delete, AccessKind::Backups)))
}

impl ApiKind for BackupSpec {
    const PLURAL: &'static str = "backups";
    const ACCESS: AccessKind = AccessKind::Backups;
    type View = BackupView;

    fn view(_: &Api, state: &State, backup: &Backup) -> BackupView {
        let Backup { meta, spec, status } = backup;
        let (metadata, vm) = (status.metadata.as_ref(), state.vm(spec.origin.vm));
        BackupView {
            meta: view::meta(meta),
            state: backup.state(),
            error: status.error.clone(),
            distrust: status.distrust.clone(),
            vm: spec.origin.vm,
            vm_name: vm.map_or(&spec.origin.vm_name, |vm| &vm.meta.name).clone(),
            vm_exists: vm.is_some()
                || spec.origin.volume().is_some_and(|id| state.volume(id).is_some()),
            is_volume: spec.origin.is_volume,
            repository: state.repository(spec.repository).map(|it| it.meta.name.clone()),
            manifest: spec.manifest,
            schedule: spec.origin.schedule.clone(),
            protected: spec.protected,
            taken_at: backup.time().into(),
            consistency: metadata.map(|it| it.consistency),
            disks: metadata.map(|it| it.disks.clone()).unwrap_or_default(),
            size: metadata.map_or(ByteCount::ZERO, |it| it.size()),
            statistics: status.statistics.clone(),
            verified_at: status.verified_at.map(Into::into),
            boot_test: status.boot_test.clone(),
            operation: status.job.map(|job| job.operation),
        }
    }
}

/// List backups, newest first.
#[utoipa::path(get, path = "/api/v1/backups",
    params(
        ("vm" = Option<String>, Query, description = "Name or id of a VM, which may be deleted"),
        ("repository" = Option<Name>, Query, description = "Name of a repository")),
    responses((status = 200, description = "A page of backups", body = Page<BackupView>)))]
async fn list(mut ctx: RequestContext) -> ApiResult {
    let (vm, repository) = (ctx.params.text("vm")?, ctx.params.one::<Name>("repository")?);
    let query = ListQuery::take(&mut ctx.params, &format!("backups {vm:?} {repository:?}"))?;
    let read = ctx.read().await?;
    run_blocking(move || {
        let state = &read.state;
        let vm_id = vm.as_deref().and_then(|text| text.parse::<VmId>().ok());
        let wanted = |Backup { meta, spec, .. }: &&Backup| {
            let origin = &spec.origin;
            let vm_name = || state.vm(origin.vm).map_or(&origin.vm_name, |vm| &vm.meta.name);
            let stored_in = || state.repository(spec.repository).map(|it| &it.meta.name);
            query.page.after.is_none_or(|after| meta.id < after)
                && vm
                    .as_deref()
                    .is_none_or(|vm| vm_id == Some(origin.vm) || vm_name().as_str() == vm)
                && repository.as_ref().is_none_or(|name| stored_in() == Some(name))
        };
        Ok(query.respond(&ctx, &read, state.store::<BackupSpec>().iter().rev().filter(wanted)))
    })
    .await
}

/// Back up a running or stopped VM.
#[utoipa::path(post, path = "/api/v1/vms/{vm}/backups",
    request_body(content = Option<CreateBackup>),
    responses((status = 202, description = "The operation has started", body = BackupAccepted)))]
async fn create(ctx: RequestContext, OptionalJson(body): OptionalJson<CreateBackup>) -> ApiResult {
    if let Some(vm) = ctx.caller.site_target() {
        check_site_backup(&ctx, &ctx.read_latest().await?.state, vm, &body)?;
    }
    let CreateBackup { repository, full, protected } = body;
    let (id, operation) = (ObjectId::from_uuid(ctx.new_id()), ctx.new_operation());
    let command = |vm| {
        BackupCommand::Start(NewBackup { id, operation, vm, repository, full, protected }).into()
    };
    accepted(&ctx, &ctx.change_target::<VmSpec>(command).await?)
}

/// Limits a role in a site to the default repository and those of the site of `vm`.
fn check_site_backup(
    ctx: &RequestContext,
    state: &State,
    vm: ResourceId,
    request: &CreateBackup,
) -> Result<(), ApiError> {
    // The user could not free the space again.
    if request.protected {
        return Err(beyond_site(&ctx.caller, "protect a backup"));
    }
    let Some(name) = &request.repository else { return Ok(()) };
    let id_of =
        |name: Option<&Name>| state.repository_for(ctx.project(), name).ok().map(|it| it.meta.id);
    let is_usable = id_of(Some(name)).is_some_and(|id| {
        let site = state.site_of_object(ResourceId::Repository(id));
        id_of(None) == Some(id) || (site.is_some() && site == state.site_of_object(vm))
    });
    if is_usable {
        return Ok(());
    }
    Err(find::missing("repository", name)
        .hint("a role in a site can use the default repository and those of the site"))
}

/// Back up a detached volume.
///
/// The volume cannot be attached, changed or deleted until the operation ends.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/backups",
    request_body(content = Option<CreateBackup>),
    responses((status = 202, description = "The operation has started", body = BackupAccepted)))]
async fn create_for_volume(
    ctx: RequestContext,
    OptionalJson(body): OptionalJson<CreateBackup>,
) -> ApiResult {
    let CreateBackup { repository, full, protected } = body;
    let state = ctx.read_latest().await?.state;
    let vm = VmId::from_uuid(find::volume(&state, ctx.project(), &ctx.target)?.1.id.as_uuid());
    let (id, operation) = (ObjectId::from_uuid(ctx.new_id()), ctx.new_operation());
    let new = NewBackup { id, operation, vm, repository, full, protected };
    accepted(&ctx, &ctx.change(BackupCommand::StartVolume(new)).await?)
}

/// Delete a backup, and move it to the trash.
///
/// Other backups are not affected. The first prune after it has left the trash frees the space.
#[utoipa::path(delete, path = "/api/v1/backups/{backup}",
    params(("purge" = Option<bool>, Query, description = "Skip the trash; needs `delete trash`")),
    responses((status = 202, description = "The operation has started", body = BackupAccepted)))]
async fn delete(mut ctx: RequestContext) -> ApiResult {
    let (operation, expected, purge) = (ctx.new_operation(), ctx.expected, ctx.purge_flag()?);
    let command = |backup| BackupCommand::Delete { backup, operation, expected, purge }.into();
    accepted(&ctx, &ctx.change_target::<BackupSpec>(command).await?)
}

fn accepted(ctx: &RequestContext, AppliedChange { outcome, state }: &AppliedChange) -> ApiResult {
    let Outcome::Operation(id) = *outcome else { return Err(unexpected_outcome(outcome)) };
    let operation = state.operation(id).ok_or_else(|| find::missing("operation", id))?;
    let OperationSubject::Backup(backup) = operation.spec.subject else {
        return Err(unexpected_outcome(outcome));
    };
    let body = BackupAccepted {
        operation: view::operation(state, operation),
        backup: state.backup(backup).map(|it| BackupSpec::view(&ctx.api, state, it)),
    };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(state).follow(id))
}

/// Exempt a backup from retention and deletion.
#[utoipa::path(post, path = "/api/v1/backups/{backup}/protect",
    responses((status = 200, description = "The backup", body = BackupView)))]
async fn protect(ctx: RequestContext) -> ApiResult {
    set_protected(&ctx, true).await
}

/// Allow the deletion of a protected backup.
#[utoipa::path(post, path = "/api/v1/backups/{backup}/unprotect",
    responses((status = 200, description = "The backup", body = BackupView)))]
async fn unprotect(ctx: RequestContext) -> ApiResult {
    set_protected(&ctx, false).await
}

async fn set_protected(ctx: &RequestContext, protected: bool) -> ApiResult {
    let command = |backup| BackupCommand::SetProtected { backup, protected }.into();
    let change = ctx.change_target::<BackupSpec>(command).await?;
    respond_with_target::<BackupSpec>(ctx, &change.state)
}

/// List how well backups protect each VM.
///
/// Lists only the VMs that the caller may read.
#[utoipa::path(get, path = "/api/v1/backup-coverage",
    params(
        ("unprotected" = Option<bool>, Query, description = "Leave out protected VMs"),
        ("all_projects" = Option<bool>, Query, description = "Include every readable project"),
        ("limit" = Option<u32>, Query, minimum = 1, maximum = 1000, description = "Page size"),
        ("page_token" = Option<String>, Query, description = "Token from the previous page"),
        ("label" = Option<Vec<String>>, Query, description = "Labels of the VMs, as KEY=VALUE"),
        ("name_prefix" = Option<String>, Query, description = "Start of the VMs' names")),
    responses((status = 200, description = "A page of VMs", body = Page<CoverageView>)))]
async fn coverage(mut ctx: RequestContext) -> ApiResult {
    let unprotected = ctx.params.flag("unprotected")?;
    let query = ListQuery::<VmId>::take(&mut ctx.params, &format!("coverage {unprotected}"))?;
    let read = ctx.read().await?;
    run_blocking(move || {
        let (state, now) = (&read.state, ctx.api.clock.timestamp());
        let mut projects = ctx.vm_projects(state, query.all_projects);
        projects.retain(|it| ctx.caller.may(state, Verb::Read, AccessKind::Backups, Some(*it)));
        let vms = state.store::<VmSpec>().after(query.page.after).filter(|vm| {
            projects.contains(&vm.meta.project)
                && query.matches(&vm.meta.name, &vm.meta.labels)
                && !(unprotected && state.backup_coverage(vm, now) == CoverageStatus::Protected)
        });
        let view = |vm: &Vm| CoverageView {
            id: vm.meta.id,
            name: vm.meta.name.clone(),
            project: vm.meta.project.clone(),
            status: state.backup_coverage(vm, now),
            latest_at: state.latest_backup(vm.meta.id).map(|backup| backup.time().into()),
            rpo: vm.spec.rpo,
            scheduled: state.has_backup_schedule(vm),
            error: state
                .unresolved_backup_failure(vm.meta.id)
                .and_then(|it| it.status.error.clone()),
        };
        Ok(ApiResponse::ok(&query.page.collect(vms, |vm| vm.meta.id, view)).read_from(&read))
    })
    .await
}

/// Asks the host of a running backup for its progress.
pub(in crate::api::v1) async fn progress(api: &Api, backup: &Backup) -> Option<BackupProgress> {
    let request = CallRequest::BackupProgress { manifest: backup.spec.manifest };
    match api.progress(backup.status.job?.host, request).await? {
        CallResponse::BackupProgress(progress) => progress,
        _ => None,
    }
}
