//! Handlers for `/secrets`.

use novacron_api::identity::secret::{SecretValue, SecretView};
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::store::{Manifest, Object};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::secret::{REDACTED, Sealed};
use novacron_protocol::limits::SECRET_BYTES_MAX;

use crate::api::context::Api;
use crate::api::crud::handlers::{check_unchanged, respond_with_target, submit_new};
use crate::api::crud::{self, ApiKind};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::api::{diff, find};
use crate::secrets::SealPurpose;

pub(crate) fn group() -> RouteGroup {
    let example = SecretValue { value: "#cloud-config\npassword: change-me\n".to_owned() };
    crud::group::<SecretSpec>()
        .with([
            crud::list::<SecretSpec>(),
            crud::get::<SecretSpec>(),
            crud::used_by::<SecretSpec>(),
        ])
        .with([crud::create_with::<SecretSpec, _, _>(create, &example)])
        .with([crud::update_with::<SecretSpec, SecretValue, _>(update)])
        .with([crud::delete::<SecretSpec>()])
        .with(routes![reveal].map(|route| route.needs(Verb::Reveal, AccessKind::Secrets)))
}

impl ApiKind for SecretSpec {
    const PLURAL: &'static str = "secrets";
    const ACCESS: AccessKind = AccessKind::Secrets;
    type View = SecretView;

    fn view(_: &Api, _: &State, secret: &Object<Self>) -> SecretView {
        redacted(secret)
    }
}

fn redacted(secret: &Object<SecretSpec>) -> SecretView {
    SecretView { meta: view::meta(&secret.meta), spec: SecretValue { value: REDACTED.to_owned() } }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<SecretValue>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let spec = SecretSpec { value: seal(&ctx, None, &body.spec.value).await? };
    let id = ObjectId::from_uuid(ctx.new_id());
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, None, dry_run).await
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<SecretValue>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let old = find::object::<SecretSpec>(&read.state, ctx.project(), &ctx.target)?;
    check_unchanged("/name", &old.meta.name, &body.name)?;
    // A receiver's secret can hold the URL to which the members send alerts.
    if read.state.receiver_using(old).is_some() {
        ctx.caller.require(&read.state, Verb::Write, AccessKind::Receivers, None)?;
    }
    let spec = SecretSpec { value: seal(&ctx, Some(&old.spec.value), &body.spec.value).await? };
    let mut changes = diff::between("labels", &old.meta.labels, &body.labels);
    changes.extend((spec != old.spec).then(|| diff::redacted("value")));
    // Writing the old ciphertext back must not undo a concurrent change of the value.
    let expected = ctx.expected.or((spec == old.spec).then_some(old.meta.generation));
    let manifest = Manifest { labels: body.labels, spec, ..Manifest::from(old) };
    let change = ctx.submit(Command::update(manifest, expected), dry_run).await?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<SecretSpec>(&ctx, &change.state),
    }
}

/// Reveal a secret's value.
///
/// The access is recorded in the audit log.
#[utoipa::path(get, path = "/api/v1/secrets/{secret}/value",
    responses((status = 200, description = "The decrypted value", body = SecretValue)))]
async fn reveal(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let secret = find::object::<SecretSpec>(&read.state, ctx.project(), &ctx.target)?;
    let purpose = SealPurpose::Project(ctx.project());
    let value = ctx.api.keyring.open_text(purpose, &secret.spec.value).await?;
    ctx.audit_reveal(secret, &format!("{secret} revealed")).await?;
    Ok(ApiResponse::ok(&SecretValue { value }).read_from(&read))
}

/// Validates and encrypts the text that replaces `old`.
async fn seal(ctx: &RequestContext, old: Option<&Sealed>, text: &str) -> Result<Sealed, ApiError> {
    let invalid = |message: &str| ApiError::invalid("/spec/value", message);
    if text.trim() == REDACTED {
        return old
            .cloned()
            .ok_or_else(|| invalid("is `<redacted>`, but there is no stored value to keep"));
    }
    if text.len() > SECRET_BYTES_MAX {
        return Err(invalid(&format!("must be at most {SECRET_BYTES_MAX} bytes")));
    }
    Ok(ctx.api.keyring.seal_update(SealPurpose::Project(ctx.project()), old, text).await?)
}
