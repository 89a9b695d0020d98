//! Encrypts the user-data in a VM spec, and reveals it to users with the permission.

use novacron_api::identity::secret::UserDataView;
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::secret::REDACTED;
use novacron_protocol::vm::CloudInit;

use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, routes};
use crate::secrets::SealPurpose;

pub(super) fn route() -> Route {
    let [route] = routes![user_data];
    route.needs(Verb::Reveal, AccessKind::Vms)
}

/// Reveal a VM's user-data.
///
/// The access is recorded in the audit log.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/user-data",
    responses((status = 200, description = "The decrypted user-data", body = UserDataView)))]
async fn user_data(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = find::vm(&read.state, ctx.project(), &ctx.target)?;
    let user_data = open(&ctx, vm).await?;
    ctx.audit_reveal(vm, &format!("user-data of {vm} revealed")).await?;
    Ok(ApiResponse::ok(&UserDataView { user_data }).read_from(&read))
}

/// Resolves the references in the settings `new` from a client: `<redacted>` to the ciphertext in
/// `old`, and `user_data_secret` to the secret's text. `prefix` is the JSON pointer of the spec.
pub(crate) async fn resolve(
    ctx: &RequestContext,
    old: Option<&CloudInit>,
    new: &mut CloudInit,
    prefix: &str,
) -> Result<(), ApiError> {
    let invalid = |field: &str, message: &str| {
        ApiError::invalid(&format!("{prefix}/cloud_init/{field}"), message)
    };
    if new.sealed_user_data.is_some() {
        return Err(invalid("sealed_user_data", "cannot be set"));
    }
    let is_redacted = new.user_data.take_if(|text| text.trim() == REDACTED).is_some();
    // Adding lines to the placeholder would replace the stored text instead of extending it.
    if new.user_data.iter().flat_map(|text| text.lines()).any(|line| line.trim_end() == REDACTED) {
        return Err(invalid("user_data", "must be either `<redacted>` or the complete new text"));
    }
    let old_secret = old.and_then(|old| old.user_data_secret.as_ref());
    // An edit of other fields must not pick up a secret's new value, which would make the guest
    // repeat its first-boot steps.
    if is_redacted && new.user_data_secret.as_ref().is_none_or(|name| Some(name) == old_secret) {
        let stored = old.and_then(|old| old.sealed_user_data.clone());
        let missing =
            || invalid("user_data", "is `<redacted>`, but there is no stored text to keep");
        new.sealed_user_data = Some(stored.ok_or_else(missing)?);
    } else if let Some(name) = &new.user_data_secret {
        if new.user_data.is_some() {
            return Err(invalid("user_data", "cannot be set together with user_data_secret"));
        }
        let (state, project) = (ctx.read_latest().await?.state, ctx.project());
        // The guest can read the value, so the permission to list secrets is not enough.
        ctx.caller.require(&state, Verb::Write, AccessKind::Secrets, Some(project))?;
        let Some(secret) = state.store::<SecretSpec>().by_name(project.as_str(), name) else {
            return Err(invalid("user_data_secret", &format!("there is no secret {name}")));
        };
        if state.hosts_using_secret(secret.meta.id).next().is_some() {
            let message = format!("secret {name} holds the credentials of a cloud host");
            return Err(invalid("user_data_secret", &message));
        }
        let text = ctx.api.keyring.open_text(SealPurpose::Project(project), &secret.spec.value);
        new.user_data = Some(text.await?);
    }
    Ok(())
}

/// Encrypts the user-data in `new`. Text that equals that in `old` keeps its ciphertext.
pub(crate) async fn seal(
    ctx: &RequestContext,
    old: Option<&CloudInit>,
    new: &mut CloudInit,
) -> Result<(), ApiError> {
    if let Some(text) = new.user_data.take() {
        let old = old.and_then(|old| old.sealed_user_data.as_ref());
        let purpose = SealPurpose::Project(ctx.project());
        new.sealed_user_data = Some(ctx.api.keyring.seal_update(purpose, old, &text).await?);
    }
    Ok(())
}

/// Decrypts the user-data of `vm`.
pub(super) async fn open(ctx: &RequestContext, vm: &Vm) -> Result<Option<String>, ApiError> {
    let Some(sealed) = &vm.spec.cloud_init.sealed_user_data else { return Ok(None) };
    Ok(Some(ctx.api.keyring.open_text(SealPurpose::Project(&vm.meta.project), sealed).await?))
}
