//! The structure common to all resources, such as VMs and hosts: metadata, spec and status.

use std::fmt;
use std::str::FromStr;

use novacron_protocol::version::Version;
use novacron_protocol::{Labels, LogIndex, Name, Timestamp};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use novacron_protocol::identity::project::DEFAULT_PROJECT;

/// Returns the name of the default project, [`DEFAULT_PROJECT`].
pub fn default_project() -> Name {
    DEFAULT_PROJECT.parse().expect("the default project has a valid name")
}

/// Shorthand for the trait bounds that a type needs in order to be stored in the cluster state.
pub trait StoredData:
    fmt::Debug + Clone + Eq + Serialize + DeserializeOwned + Send + Sync + 'static
{
}

impl<T: fmt::Debug + Clone + Eq + Serialize + DeserializeOwned + Send + Sync + 'static> StoredData
    for T
{
}

/// Defines a kind of resource. It is implemented by the type that holds the user's settings.
pub trait Spec: StoredData {
    type Id: StoredData + Copy + Ord + fmt::Display + FromStr;
    /// The part of the resource that the control plane maintains, or `()` if there is none. A new
    /// resource starts with the default value.
    type Status: StoredData + Default;
    /// Key type of this resource kind's secondary indexes, or `()` if it has none.
    type Key: fmt::Debug + Clone + Ord + Send + Sync;
    /// Name of the resource kind in user-facing messages, such as `VM`.
    const NOUN: &str;
    /// Maximum number of resources of this kind in a cluster.
    const LIMIT: usize;
    /// The cluster version that introduced this resource kind. Older clusters reject commands for
    /// it.
    const SINCE: Version;
    /// Whether users name resources of this kind. If not, each resource uses its id as its name,
    /// and names are not indexed.
    const IS_NAMED: bool = true;
    /// Whether resources of this kind belong to projects. If not, they belong to the cluster and
    /// are stored under [`DEFAULT_PROJECT`].
    const IN_PROJECT: bool = false;

    /// Returns the project that owns a resource, or `None` if the cluster owns it.
    fn project(object: &Object<Self>) -> Option<&Name> {
        Self::IN_PROJECT.then_some(&object.meta.project)
    }

    /// Returns a resource's secondary index keys, such as a VM's host.
    fn keys(_object: &Object<Self>) -> Vec<Self::Key> {
        Vec::new()
    }

    /// Returns the oldest cluster version that can store this spec. If the spec sets a field added
    /// in a later release, return that release's version, because older members cannot store the
    /// field.
    fn version(&self) -> Version {
        Self::SINCE
    }
}

/// A stored resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Object<S: Spec> {
    pub meta: Metadata<S::Id>,
    pub spec: S,
    pub status: S::Status,
}

/// Names the object in messages, as in `VM db-1`.
impl<S: Spec> fmt::Display for Object<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", S::NOUN, self.meta.name)
    }
}

/// The fields that resources of all kinds have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata<Id> {
    pub id: Id,
    pub project: Name,
    /// The resource's name, which identifies it among the resources of the same kind and project.
    pub name: Name,
    pub labels: Labels,
    /// Index of the log entry that last changed the object. The API uses it as the ETag.
    pub generation: LogIndex,
    pub created_at: Timestamp,
    /// The user that created the object. `None` if the control plane created it, for example when a
    /// host joined.
    pub owner: Option<Name>,
}

/// The part of an object that a client provides to create or update it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "")]
pub struct Manifest<S: Spec> {
    pub id: S::Id,
    pub project: Name,
    pub name: Name,
    pub labels: Labels,
    pub spec: S,
}

impl<S: Spec> Manifest<S> {
    /// Creates the definition of a resource that is in the default project and has no labels.
    pub fn new(id: S::Id, name: Name, spec: S) -> Self {
        Self { id, project: default_project(), name, labels: Labels::default(), spec }
    }

    /// Creates a manifest whose name is the resource's id.
    ///
    /// # Panics
    /// If the id is not a valid name. A UUID is always a valid name.
    pub fn unnamed(id: S::Id, spec: S) -> Self {
        Self::new(id, id.to_string().try_into().expect("a UUID is a valid name"), spec)
    }
}

impl<S: Spec> From<&Object<S>> for Manifest<S> {
    fn from(object: &Object<S>) -> Self {
        let Metadata { id, project, name, labels, .. } = object.meta.clone();
        Self { id, project, name, labels, spec: object.spec.clone() }
    }
}
