//! Drift detection for user-data, which the API reports only as `<redacted>`.
//!
//! A dry run of an update tells whether a text equals the stored one, without revealing either.

use anyhow::Result;
use serde_json::{Value, json};

use super::Kind;
use super::collection::Collection;
use crate::wire::{self, items, text};

/// In an update, this keeps the stored text.
const REDACTED: &str = "<redacted>";

/// Returns the JSON pointer of the user-data, in the state and in the API's spec alike.
fn pointer(kind: &Kind) -> &'static str {
    let has_template = kind.spec.iter().any(|field| field.name == "template");
    if has_template { "/template/cloud_init/user_data" } else { "/cloud_init/user_data" }
}

/// Returns the secret from which the user-data in a spec or state comes.
fn secret<'a>(kind: &Kind, spec: &'a Value) -> Option<&'a str> {
    spec.pointer(&format!("{}_secret", pointer(kind)))?.as_str()
}

fn is_stored(api: &Collection<'_>, view: &Value, wanted: &Value) -> Result<bool> {
    let mut spec = view["spec"].clone();
    let Some(stored) = spec.pointer_mut(pointer(api.kind)) else { return Ok(false) };
    *stored = wanted.clone();
    let manifest = json!({ "name": view["name"], "labels": view["labels"], "spec": spec });
    let plan = api.dry_run(view, &manifest)?;
    Ok(!items(&plan["changes"]).any(|change| text(&change["field"]).ends_with("user_data")))
}

/// Replaces `<redacted>` in a refreshed `state` with the text in `prior`, unless that has drifted.
pub fn refresh(api: &Collection<'_>, view: &Value, prior: &Value, state: &mut Value) {
    let pointer = pointer(api.kind);
    let Some(current) = state.pointer_mut(pointer).filter(|it| *it == REDACTED) else { return };
    if secret(api.kind, &view["spec"]).is_some() {
        *current = Value::Null;
    } else if let Some(known) =
        prior.pointer(pointer).filter(|it| it.is_string() && *it != REDACTED)
    {
        // The dry run fails with a read-only token, or during a migration.
        if is_stored(api, view, known).unwrap_or(true) {
            *current = known.clone();
        }
    }
}

/// Plans no change to the user-data of an imported object if it already has the configured text.
pub fn plan(api: &Collection<'_>, prior: &Value, planned: &mut Value) -> Result<()> {
    let pointer = pointer(api.kind);
    if prior.pointer(pointer).is_some_and(|it| it == REDACTED)
        && let Some(wanted) = planned.pointer_mut(pointer)
        && wanted.is_string()
        && wire::is_known(wanted)
        && let Some(view) = api.get(text(&prior["id"]))?
        && is_stored(api, &view, wanted).unwrap_or(false)
    {
        *wanted = REDACTED.into();
    }
    Ok(())
}

/// Keeps an update from picking up the new value of an unchanged `user_data_secret`, which would
/// make the guest repeat its first-boot steps.
pub fn keep_secret_text(kind: &Kind, current: &Value, spec: &mut Value) {
    let is_unchanged = secret(kind, spec).is_some_and(|it| Some(it) == secret(kind, current));
    let cloud_init = spec.pointer_mut(pointer(kind).trim_end_matches("/user_data"));
    if let Some(cloud_init) = cloud_init.filter(|it| is_unchanged && it["user_data"].is_null()) {
        cloud_init["user_data"] = REDACTED.into();
    }
}
