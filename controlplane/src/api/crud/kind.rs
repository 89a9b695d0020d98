//! The traits that expose a stored resource kind through the API.

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::Kind;
use novacron_controlplane_core::store::Object;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::{Labels, Name};
use serde::Serialize;
use serde::de::DeserializeOwned;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::http::ApiError;
use crate::api::request::RequestContext;

/// A resource kind that the API can list, read and delete. Implemented by the kind's stored spec
/// type.
pub(crate) trait ApiKind: Kind {
    /// Plural name of the resource kind as used in API paths, such as `vms`.
    const PLURAL: &'static str;
    /// The kind of permission that the routes need.
    const ACCESS: AccessKind;
    /// JSON representation of an object. Must not contain secrets.
    type View: Serialize + ToSchema;

    fn view(api: &Api, state: &State, object: &Object<Self>) -> Self::View;
}

/// A resource kind whose labels and spec clients can replace with a PUT request.
pub(crate) trait Updatable: ApiKind {
    /// Whether API clients are barred from changing the labels, as for hosts, whose labels come
    /// from their spec.
    const READ_ONLY_LABELS: bool = false;
    /// The resource's spec in the form that API clients send.
    type Input: Serialize + DeserializeOwned + ToSchema + Send;

    /// Returns the part of the stored spec that clients control.
    fn to_input(&self) -> Self::Input;

    /// Validates the settings that a client sent in `input`, and applies them to this spec.
    fn update(&mut self, input: Self::Input) -> Result<(), ApiError>;

    /// Checks permissions that depend on the spec's content. `old` is `None` for a new resource.
    fn authorize(_: &RequestContext, _old: Option<&Self>, _new: &Self) -> Result<(), ApiError> {
        Ok(())
    }

    /// The same for the labels of the resource `name`, if it is new or they change.
    fn authorize_labels(
        _: &RequestContext,
        _name: &Name,
        _old: Option<&Labels>,
        _new: &Labels,
    ) -> Result<(), ApiError> {
        Ok(())
    }
}

/// A resource kind that the generic POST handler can create from a name, labels and spec.
pub(crate) trait Creatable: Updatable {
    /// Returns a valid spec, for the OpenAPI document and the conformance test.
    fn example() -> Self::Input;

    /// Validates the settings that a client sent in `input`, and builds a new resource with the
    /// given `id`.
    fn create(id: Uuid, input: Self::Input) -> Result<NewObject<Self>, ApiError>;
}

/// The id, spec and optional credential of a new resource, as built by [`Creatable::create`].
pub(crate) struct NewObject<S: ApiKind> {
    pub(crate) id: S::Id,
    pub(crate) spec: S,
    /// The secret generated for the resource, such as a new user's bearer token. The client
    /// receives it only in the creation response, because the cluster does not store the plaintext.
    pub(crate) token: Option<String>,
}
