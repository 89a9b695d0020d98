//! Handlers for `/pools`.

use novacron_api::pool::{PoolProblem, StoragePoolView};
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_controlplane_core::resources::pool::{StoragePool, StoragePoolSpec};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::identity::secret::{REDACTED, Sealed};
use novacron_protocol::storage::pool::{PoolBackend, PoolHealth, PoolSecret, PoolSettings};

use crate::api::context::Api;
use crate::api::crud::handlers::{check_unchanged, respond_with_target, submit_new};
use crate::api::crud::{self, ApiKind};
use crate::api::diff;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;
use crate::secrets::SealPurpose;

const PROBLEMS_MAX: usize = 100;

pub(crate) fn group() -> RouteGroup {
    let example = PoolSettings::new(PoolBackend::SharedDirectory { path: "/mnt/vms".to_owned() });
    crud::group::<StoragePoolSpec>().with([
        crud::list::<StoragePoolSpec>(),
        crud::get::<StoragePoolSpec>(),
        crud::used_by::<StoragePoolSpec>(),
        crud::create_with::<StoragePoolSpec, _, _>(create, &example),
        crud::update_with::<StoragePoolSpec, PoolSettings, _>(update),
        crud::delete::<StoragePoolSpec>(),
    ])
}

impl ApiKind for StoragePoolSpec {
    const PLURAL: &'static str = "pools";
    const ACCESS: AccessKind = AccessKind::Pools;
    type View = StoragePoolView;

    fn view(_: &Api, state: &State, pool: &StoragePool) -> StoragePoolView {
        let unready =
            || state.failing_hosts(pool).chain(state.pool_hosts(pool, PoolHealth::Pending));
        let problems = unready().take(PROBLEMS_MAX).map(|host| PoolProblem {
            host: view::host_ref(host),
            health: host.pool_health(&pool.meta.name).unwrap_or(PoolHealth::Pending),
            message: state.pool_problem(pool, host),
        });
        let hosts_ready = state.pool_hosts(pool, PoolHealth::Ready).count();
        StoragePoolView {
            meta: view::meta(&pool.meta),
            spec: PoolSettings {
                // A copy of the spec must not make a plain pool.
                passphrase: pool.spec.passphrase.as_ref().map(|_| PoolSecret(REDACTED.to_owned())),
                ..pool.spec.settings.clone()
            },
            state: state.pool_state(pool),
            fences: pool.status.fences,
            capacity: state.pool_capacity(pool),
            allocated: state.pool_allocated(pool),
            free: pool.status.space.map(|space| space.free),
            vms: pool.status.vms.len(),
            pending_removals: pool.status.removals.len(),
            manager: state.pool_manager(pool).map(view::host_ref),
            hosts: hosts_ready + unready().count(),
            hosts_ready,
            hosts_encrypting: (state.pool_hosts(pool, PoolHealth::Ready))
                .filter(|host| host.can_encrypt(Some(&pool.meta.name)))
                .count(),
            problems: problems.collect(),
        }
    }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<PoolSettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let (id, spec) = (ObjectId::from_uuid(ctx.new_id()), seal(&ctx, None, body.spec).await?);
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, None, dry_run).await
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<PoolSettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let old = ctx.find::<StoragePoolSpec>(&read.state)?;
    check_unchanged("/name", &old.meta.name, &body.name)?;
    let spec = seal(&ctx, Some(old), body.spec).await?;
    let mut changes = diff::between("labels", &old.meta.labels, &body.labels);
    changes.extend(diff::between("", &old.spec.settings, &spec.settings));
    changes.extend((spec.key != old.spec.key).then(|| diff::redacted("key")));
    changes.extend((spec.passphrase != old.spec.passphrase).then(|| diff::redacted("passphrase")));
    // Writing the old key back must not undo a concurrent change of it.
    let expected = ctx.expected.or(Some(old.meta.generation));
    let manifest = Manifest { labels: body.labels, spec, ..Manifest::from(old) };
    let change = ctx.submit(Command::update(manifest, expected), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<StoragePoolSpec>(&ctx, &change.state),
    }
}

/// Validates the settings that replace those of `old`, and encrypts their key and passphrase.
async fn seal(
    ctx: &RequestContext,
    old: Option<&StoragePool>,
    mut settings: PoolSettings,
) -> Result<StoragePoolSpec, ApiError> {
    let stored = old.and_then(|it| it.spec.passphrase.as_ref());
    if settings.passphrase.take_if(|it| it.0 == REDACTED).is_some() && stored.is_none() {
        let message = format!("is {REDACTED}, but there is no stored passphrase to keep");
        return Err(ApiError::invalid("/spec/passphrase", message));
    }
    if let Some((field, message)) = settings.first_error() {
        return Err(ApiError::invalid(&format!("/spec/{field}"), message));
    }
    let key =
        seal_secret(ctx, old.and_then(|it| it.spec.key.as_ref()), settings.key.take()).await?;
    let passphrase = seal_secret(ctx, stored, settings.passphrase.take()).await?;
    if key.is_none() && settings.backend.needs_key() {
        return Err(ApiError::invalid(
            "/spec/key",
            "is required for Ceph, and for iSCSI with a user",
        ));
    }
    Ok(StoragePoolSpec { settings, key, passphrase })
}

/// Encrypts `new`, or keeps the `stored` value if there is none.
async fn seal_secret(
    ctx: &RequestContext,
    stored: Option<&Sealed>,
    new: Option<PoolSecret>,
) -> Result<Option<Sealed>, ApiError> {
    Ok(match new {
        Some(new) => Some(ctx.api.keyring.seal_update(SealPurpose::Pool, stored, &new.0).await?),
        None => stored.cloned(),
    })
}
