//! Secrets, and the keys that encrypt them.

use novacron_protocol::{ObjectId, UtcTime};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// The content of a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, derive_more::Debug)]
#[serde(deny_unknown_fields)]
#[debug("SecretValue(..)")]
pub struct SecretValue {
    /// At most 65,536 bytes of text. It reads as `<redacted>`, which in an update keeps the value.
    #[schema(max_length = 65536)]
    pub value: String,
}

/// A secret, with its value redacted.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SecretView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SecretValue,
}

/// The decrypted user-data of a VM.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UserDataView {
    /// Null if the VM has none.
    pub user_data: Option<String>,
}

/// The cluster's data keys.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KeyringView {
    /// Oldest first. The last key encrypts new values; the others remain until a rotation ends.
    pub keys: Vec<DataKeyView>,
}

/// A data key, without its key material.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
pub struct DataKeyView {
    pub id: u32,
    pub created_at: UtcTime,
    /// The root key that wraps this key: `file:FINGERPRINT` or `vault:VERSION`.
    pub root: String,
    /// Number of stored values that this key encrypts.
    pub values: usize,
    /// Whether the responding member has unwrapped this key and can use it.
    pub unlocked: bool,
}
