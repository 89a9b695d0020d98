//! Handlers for `/repositories`.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use novacron_api::operation::OperationRef;
use novacron_api::repository::{
    MaintenanceAccepted, MaintenanceView, PrunePreview, RepositoryKeyView, RepositoryView,
    RotateBackupKeys,
};
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_archive::BackupKey;
use novacron_controlplane_core::command::RepositoryCommand;
use novacron_controlplane_core::resources::backup::catalog::BackupSpec;
use novacron_controlplane_core::resources::backup::repository::{Repository, RepositorySpec};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Outcome, State};
use novacron_protocol::backup::repository::{
    MaintenanceTask, RepositoryLocation, RepositorySecrets, RepositorySettings,
};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::{Name, ObjectId};
use novacron_repository::RepositoryKey;
use novacron_repository::access::open_store;

use crate::api::context::Api;
use crate::api::crud::handlers::{check_unchanged, respond_with_target, submit_new};
use crate::api::crud::{self, ApiKind};
use crate::api::http::extract::check_bounds;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::identity::issuer::require_confirmed;
use crate::api::v1::view;
use crate::api::{diff, find};
use crate::secrets::SealPurpose;
use crate::tasks::maintenance::retention;
use crate::threads::run_blocking;

pub(crate) fn group() -> RouteGroup {
    let path = "/mnt/nas/novacron".to_owned();
    let example = RepositorySettings::new(RepositoryLocation::Directory { path });
    crud::group::<RepositorySpec>()
        .with([
            crud::list::<RepositorySpec>(),
            crud::get::<RepositorySpec>(),
            crud::used_by::<RepositorySpec>(),
        ])
        .with([crud::create_with::<RepositorySpec, _, _>(create, &example)])
        .with([crud::update_with::<RepositorySpec, RepositorySettings, _>(update)])
        .with([crud::delete::<RepositorySpec>()])
        .with(routes![maintain, preview_prune, rotate_keys])
        .with(routes![export_key].map(|route| route.needs(Verb::Reveal, AccessKind::Repositories)))
}

impl ApiKind for RepositorySpec {
    const PLURAL: &'static str = "repositories";
    const ACCESS: AccessKind = AccessKind::Repositories;
    type View = RepositoryView;

    fn view(_: &Api, state: &State, repository: &Repository) -> RepositoryView {
        let (id, status) = (repository.meta.id, &repository.status);
        let operations = state.maintenance_queue(id).filter_map(|it| state.operation(it.operation));
        let results = status.results.iter().map(|(task, result)| MaintenanceView {
            task: task.clone(),
            finished_at: result.at.into(),
            failed: result.failed,
            message: result.message.clone(),
        });
        RepositoryView {
            meta: view::meta(&repository.meta),
            spec: repository.spec.settings.clone(),
            ready: status.ready,
            key_exported: repository.is_key_exported(),
            backups: state.backups_in(id).filter(|it| it.status.metadata.is_some()).count(),
            stored: status.stored,
            operations: operations
                .map(|it| OperationRef { id: it.meta.id, kind: it.spec.kind.to_string() })
                .collect(),
            maintenance: results.collect(),
        }
    }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<RepositorySettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let (id, spec) = (ObjectId::from_uuid(ctx.new_id()), seal(&ctx, None, body.spec).await?);
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, None, dry_run).await
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<RepositorySettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let old = ctx.find::<RepositorySpec>(&read.state)?;
    check_unchanged("/name", &old.meta.name, &body.name)?;
    let spec = seal(&ctx, Some(old), body.spec).await?;
    let mut changes = diff::between("labels", &old.meta.labels, &body.labels);
    changes.extend(diff::between("", &old.spec.settings, &spec.settings));
    changes.extend((spec.secrets != old.spec.secrets).then(|| diff::redacted("secrets")));
    // Writing the old secrets back must not undo a concurrent change of them.
    let expected = ctx.expected.or(Some(old.meta.generation));
    let manifest = Manifest { labels: body.labels, spec, ..Manifest::from(old) };
    let change = ctx.submit(Command::update(manifest, expected), dry_run).await?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<RepositorySpec>(&ctx, &change.state),
    }
}

/// Check, scan, prune, verify or sync a repository, or back up the control plane to it.
///
/// A repository runs one task at a time; others wait. The repository's `maintenance` field has the
/// summary of a finished task.
#[utoipa::path(post, path = "/api/v1/repositories/{repository}/maintenance",
    request_body = MaintenanceTask,
    responses((status = 202, description = "The task is queued", body = MaintenanceAccepted)))]
async fn maintain(ctx: RequestContext, Json(task): Json<MaintenanceTask>) -> ApiResult {
    let operation = ctx.new_operation();
    let command = |repository| RepositoryCommand::Start { repository, task, operation }.into();
    let change = ctx.change_target::<RepositorySpec>(command).await?;
    let Outcome::Operation(id) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let operation = change.state.operation(id).ok_or_else(|| find::missing("operation", id))?;
    let body = MaintenanceAccepted { operation: view::operation(&change.state, operation) };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(&change.state).follow(id))
}

/// List the backups of VMs that a prune would delete now, according to the catalog.
#[utoipa::path(get, path = "/api/v1/repositories/{repository}/prune-preview",
    responses((status = 200, description = "The expired backups", body = PrunePreview)))]
async fn preview_prune(mut ctx: RequestContext) -> ApiResult {
    const LISTED_MAX: usize = 1_000;
    let read = ctx.read().await?;
    run_blocking(move || {
        let (state, now) = (&read.state, ctx.api.clock.timestamp());
        let Repository { meta, spec, .. } = ctx.find::<RepositorySpec>(state)?;
        let stored = || state.backups_in(meta.id).filter(|it| it.status.metadata.is_some());
        let listed = BTreeSet::from_iter(stored().map(|it| it.spec.manifest.to_string()));
        let ids = retention::expired(state, meta.id, &listed, &spec.settings, now);
        let mut expired =
            Vec::from_iter(stored().filter(|it| ids.contains(&it.spec.manifest.to_string())));
        expired.retain(|it| !state.is_being_restored(it.meta.id));
        let visible = expired.iter().filter(|it| {
            ctx.caller.may(state, Verb::Read, AccessKind::Backups, Some(&it.meta.project))
        });
        let backups =
            visible.take(LISTED_MAX).map(|it| BackupSpec::view(&ctx.api, state, it)).collect();
        let preview =
            PrunePreview { expired: expired.len(), kept: listed.len() - expired.len(), backups };
        Ok(ApiResponse::ok(&preview).read_from(&read))
    })
    .await
}

/// Rotate the keys with which the hosts of a site, or of all sites, write backups.
///
/// This applies to all repositories. Existing backups stay restorable, and the exported key of a
/// repository stays valid. The next backup of each VM sends all its data again.
#[utoipa::path(post, path = "/api/v1/backup-keys/rotate",
    request_body = RotateBackupKeys,
    responses((status = 204, description = "The keys are rotated")))]
async fn rotate_keys(ctx: RequestContext, Json(request): Json<RotateBackupKeys>) -> ApiResult {
    let change = ctx.change(RepositoryCommand::RotateKeys { site: request.site }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Export a repository's encryption key.
///
/// The key decrypts the backups of all projects. The access is recorded in the audit log.
#[utoipa::path(post, path = "/api/v1/repositories/{repository}/key",
    responses((status = 200, description = "The key", body = RepositoryKeyView)))]
async fn export_key(ctx: RequestContext) -> ApiResult {
    require_confirmed(&ctx, "export a repository's key").await?;
    let read = ctx.read_latest().await?;
    let access = ctx.api.keyring.repository_access(ctx.find(&read.state)?).await?;
    let change = ctx.change(RepositoryCommand::ExportKey { repository: access.id }).await?;
    let key = access.secrets.key.unwrap_or_default();
    Ok(ApiResponse::ok(&RepositoryKeyView { key }).after(&change.state))
}

/// Validates the settings that replace those of `old`, and encrypts their secrets.
async fn seal(
    ctx: &RequestContext,
    old: Option<&Repository>,
    mut settings: RepositorySettings,
) -> Result<RepositorySpec, ApiError> {
    let keyring = &ctx.api.keyring;
    let given = settings.secrets.take().unwrap_or_default();
    let key = given.key.map(|key| key.parse::<RepositoryKey>().map(|key| key.to_hex())).transpose();
    let key =
        key.map_err(|_| ApiError::invalid("/spec/secrets/key", "must be 64 hexadecimal digits"))?;
    let stored = match old {
        Some(old) => keyring.repository_access(old).await?.secrets,
        None => RepositorySecrets::default(),
    };
    if key.is_some() && old.is_some_and(|old| ctx.api.cluster.state().may_hold_backups(old)) {
        check_unchanged("/spec/secrets/key", &stored.key, &key)?;
    }
    let imported = key.is_some() || old.is_some_and(|old| old.spec.imported);
    let is_scoped =
        old.map_or(!imported, |old| old.spec.is_scoped && old.spec.imported == imported);
    let secrets = RepositorySecrets {
        key: key.or(stored.key).or_else(|| Some(RepositoryKey::generate().to_hex())),
        access_key_id: given.access_key_id.or(stored.access_key_id),
        secret_access_key: given.secret_access_key.or(stored.secret_access_key),
    };
    validate(&settings, &secrets)?;
    let old_key = old.and_then(|old| old.spec.settings.control_plane_key.as_ref());
    if settings.control_plane_key.as_ref().is_some_and(|key| Some(key) != old_key) {
        // The holder of the private key can read the CA's key from the next backup.
        ctx.caller.require(&ctx.api.cluster.state(), Verb::Reveal, AccessKind::Keys, None)?;
    }
    let text = serde_json::to_string(&secrets).map_err(ApiError::internal)?;
    let old = old.map(|old| &old.spec.secrets);
    let secrets = keyring.seal_update(SealPurpose::Repository, old, &text).await?;
    Ok(RepositorySpec { settings, secrets, imported, is_scoped })
}

fn validate(settings: &RepositorySettings, secrets: &RepositorySecrets) -> Result<(), ApiError> {
    let require = |is_valid: bool, field: &str, message: &str| match is_valid {
        true => Ok(()),
        false => Err(ApiError::invalid(&format!("/spec/{field}"), message)),
    };
    check_bounds("/spec", settings)?;
    check_bounds("/spec/secrets", secrets)?;
    let is_s3 = matches!(settings.location, RepositoryLocation::S3 { .. });
    for (field, value) in [
        ("secrets/access_key_id", &secrets.access_key_id),
        ("secrets/secret_access_key", &secrets.secret_access_key),
    ] {
        require(value.is_some() || !is_s3, field, "is required for S3")?;
    }
    match &settings.location {
        RepositoryLocation::Directory { path } => {
            let is_plain = path.starts_with('/') && !path.split('/').any(|part| part == "..");
            let is_valid = is_plain && !path.trim_matches(['/', '.']).is_empty();
            require(is_valid, "location/path", "must be an absolute path below `/`, without `..`")?;
        }
        RepositoryLocation::S3 { region, .. } => {
            let is_name = region.as_ref().is_none_or(|it| it.parse::<Name>().is_ok());
            require(is_name, "location/region", "must be a name such as `eu-west-1`")?;
            open_store(&settings.location, secrets, None)
                .map_err(|error| ApiError::invalid("/spec/location", error.to_string()))?;
        }
    }
    let is_public = |key: &str| key.len() <= TEXT_LEN_MAX && BackupKey::is_public(key);
    let is_valid = settings.control_plane_key.as_deref().is_none_or(is_public);
    require(is_valid, "control_plane_key", "must be an age public key, which starts with `age1`")
}
