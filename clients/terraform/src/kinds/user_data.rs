//! Drift detection for user-data, which the API reports only as `<redacted>`.
//!
//! A dry run of an update tells whether a text equals the stored one, without revealing either.

use anyhow::Result;
use serde_json::{Value, json};

use super::collection::Collection;
use super::redaction::{REDACTED, pointer, secret};
use crate::wire::{self, items, text};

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
