//! User-data in a spec, which the API reports only as `<redacted>`.

use serde_json::Value;

use super::Kind;

/// In an update, this keeps the stored text.
pub(crate) const REDACTED: &str = "<redacted>";

/// Returns the JSON pointer of the user-data, in the state and in the API's spec alike.
pub(crate) fn pointer(kind: &Kind) -> &'static str {
    let has_template = kind.spec.iter().any(|field| field.name == "template");
    if has_template { "/template/cloud_init/user_data" } else { "/cloud_init/user_data" }
}

/// Returns the secret from which the user-data in a spec or state comes.
pub(crate) fn secret<'a>(kind: &Kind, spec: &'a Value) -> Option<&'a str> {
    spec.pointer(&format!("{}_secret", pointer(kind)))?.as_str()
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
