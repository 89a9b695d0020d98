//! Handlers for `/keys`: the data keys that encrypt secrets, user-data and credentials.

use novacron_api::ProblemCode;
use novacron_api::identity::secret::{DataKeyView, KeyringView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::KeyCommand;
use novacron_protocol::identity::access::AccessKind;

use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::secrets::Keyring;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("keys", AccessKind::Keys).with(routes![show, rotate])
}

/// List the data keys.
#[utoipa::path(get, path = "/api/v1/keys",
    responses((status = 200, description = "The data keys", body = KeyringView)))]
async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&view(&ctx.api.keyring, &read.state)).read_from(&read))
}

/// Rotate the data key.
///
/// New values use the new key at once. The leader encrypts all stored values again in the
/// background, and then removes the older keys. No VM is affected.
#[utoipa::path(post, path = "/api/v1/keys/rotate",
    params(("root" = Option<bool>, Query, description = "Also replace the root key")),
    responses((status = 200, description = "The data keys", body = KeyringView)))]
async fn rotate(mut ctx: RequestContext) -> ApiResult {
    let new_root = ctx.params.flag("root")?;
    let (keyring, mut state) = (&ctx.api.keyring, ctx.read_latest().await?.state);
    if ctx.previous_outcome(&state)?.is_none() {
        let key = keyring.prepare_key(&state, new_root).await.map_err(|error| {
            ApiError::new(ProblemCode::Conflict, format!("cannot rotate the data key: {error}"))
        })?;
        state = ctx.change(KeyCommand::Add(key)).await?.state;
    }
    Ok(ApiResponse::ok(&view(keyring, &state)).after(&state))
}

fn view(keyring: &Keyring, state: &State) -> KeyringView {
    let usage = state.key_usage();
    let keys = state.data_keys().map(|key| DataKeyView {
        id: key.id,
        created_at: key.created_at.into(),
        root: key.wrapped.to_string(),
        values: usage.get(&key.id).copied().unwrap_or(0),
        unlocked: keyring.is_unlocked(key),
    });
    KeyringView { keys: keys.collect() }
}
