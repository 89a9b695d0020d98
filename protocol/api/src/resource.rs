//! Request and response shapes that all resource kinds share.
//!
//! An object's JSON has the fields of [`ResourceMeta`], a `spec` if the kind can be updated, and
//! the kind's read-only status fields.

use novacron_protocol::vm::ChangeEffect;
use novacron_protocol::{Labels, LogIndex, Name, UtcTime};
use serde::{Deserialize, Serialize};

/// Metadata of an object in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ResourceMeta<Id> {
    pub id: Id,
    /// The object's project. Cluster objects, such as hosts, have `default`.
    pub project: Name,
    /// Name of the object, unique per resource kind and project. Tokens and operations use their id
    /// as their name.
    pub name: Name,
    pub labels: Labels,
    pub created_at: UtcTime,
    /// The user that created the object, if any.
    pub owner: Option<Name>,
    /// Log index of the object's last change; also sent, quoted, as the `ETag` header.
    pub etag: LogIndex,
}

/// Request body that creates or replaces an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ResourceManifest<S> {
    /// Name of the object. An update cannot change it.
    pub name: Name,
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    pub spec: S,
}

impl<S> ResourceManifest<S> {
    /// Creates a manifest without labels.
    pub fn new(name: Name, spec: S) -> Self {
        Self { name, labels: Labels::default(), spec }
    }
}

/// A resource kind, as listed by `GET /kinds`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct KindInfo {
    /// Singular name, such as `vm`.
    pub name: String,
    /// Plural name, such as `vms`, as used in URL paths.
    pub plural: String,
    /// API actions that the resource kind supports, such as `list` or `create`. If they include
    /// `update`, an existing object can be changed by submitting its new definition (a manifest).
    pub verbs: Vec<ResourceVerb>,
}

/// A generic API action, such as list or create, that a resource kind may support.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum ResourceVerb {
    List,
    Get,
    Create,
    Update,
    Delete,
}

/// Response to the dry run of an update: the fields that would change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UpdatePlan {
    pub changes: Vec<SpecChange>,
    /// Likely mistakes and side effects of the request, which do not prevent it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A changed field of a spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SpecChange {
    /// Path of the field in the spec, such as `networks/0/vlan`.
    pub field: String,
    /// The field's old value: a string as is, any other type as JSON text; `null` if the field was
    /// unset.
    pub from: Option<String>,
    pub to: Option<String>,
    pub effect: ChangeEffect,
}

/// Response to `GET /{kind}/{object}/used-by`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UsedBy {
    /// Up to 1,000 of the objects that refer to it, and that the caller may read.
    pub items: Vec<ReferringObject>,
    /// Number of further objects that refer to it.
    pub omitted: u64,
}

/// An object that refers to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ReferringObject {
    /// Singular name of its kind, such as `vm`.
    pub kind: String,
    /// `null` if the cluster owns it.
    pub project: Option<Name>,
    pub name: Name,
    /// Whether it keeps the other object from being deleted.
    pub blocks_deletion: bool,
}
