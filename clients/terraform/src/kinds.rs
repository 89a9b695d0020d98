//! The resource types. Most need only a table of fields; a [`Lifecycle`] covers the rest.

pub mod collection;
mod group;
pub mod image;
mod plain;
mod redaction;
pub mod user_data;
mod vm;
mod volume;

use anyhow::Result;
use collection::Collection;
use novacron_client::Method;
use serde_json::Value;

use crate::field::{Field, Shape, labels, optional, output, required};
use crate::wire::text;

pub const ALL: [&Kind; 8] = [
    &plain::PROJECT,
    &image::KIND,
    &plain::NETWORK,
    &volume::KIND,
    &vm::KIND,
    &group::KIND,
    &plain::SCHEDULE,
    &plain::SITE,
];

const DISK_SIZE: Shape = Shape::Size(512);
pub const ID: Field = output("id", Shape::Text).note("Id of the object.");
const NAME: Field = required("name", Shape::Text).note("Name of the object.");
const LABELS: Field = labels("labels").note("Labels, for selectors.");
const IN_PROJECT: Field =
    optional("project", Shape::Text).kept().note("Defaults to the provider's project at creation.");

/// A resource type.
pub struct Kind {
    /// The type's name after `novacron_`.
    pub name: &'static str,
    /// The word for it in messages.
    pub noun: &'static str,
    /// Its collection in the API.
    pub plural: &'static str,
    /// The fields outside the API's `spec`.
    pub outer: &'static [Field],
    pub spec: &'static [Field],
    /// JSON pointers of the attributes whose change replaces the object.
    pub immutable: &'static [&'static str],
    pub lifecycle: &'static dyn Lifecycle,
}

impl Kind {
    pub fn fields(&self) -> Vec<Field> {
        [self.outer, self.spec].concat()
    }

    fn has_outer(&self, name: &str) -> bool {
        self.outer.iter().any(|field| field.name == name)
    }
}

/// The steps in an object's life. The defaults use the routes that all kinds share. Every error
/// is shown to the user.
pub trait Lifecycle: Sync {
    /// Checks a configuration, which may have unknown values.
    fn validate(&self, _config: &Value) -> Result<()> {
        Ok(())
    }

    /// Returns the API's view of an object, with any other attributes of `outer` added to it.
    /// For an import, `state` has only an `id`, which may be a name.
    fn fetch(&self, api: &Collection<'_>, state: &Value) -> Result<Option<Value>> {
        api.get(text(&state["id"]))
    }

    /// Refuses the plan for a new object if its creation is certain to fail.
    fn check_create(&self, api: &Collection<'_>, planned: &Value) -> Result<()> {
        api.preview_create(planned)
    }

    /// Refuses a replacement that would fail after Terraform has destroyed something.
    fn check_replace(&self, _api: &Collection<'_>, _prior: &Value, _planned: &Value) -> Result<()> {
        Ok(())
    }

    /// Starts to create an object. Returns its view, or a response with an operation.
    fn create(&self, api: &Collection<'_>, planned: &Value) -> Result<Value> {
        api.call(Method::POST, "", Some(&api.manifest(planned, &Value::Null)))
    }

    /// Runs once the object exists and its operation is done.
    fn finish_create(&self, _api: &Collection<'_>, _state: &Value) -> Result<()> {
        Ok(())
    }

    /// Marks the outputs that an update changes as unknown.
    fn plan_outputs(&self, _prior: &Value, _planned: &mut Value) {}

    fn update(&self, api: &Collection<'_>, prior: &Value, planned: &Value) -> Result<()> {
        api.update(prior, planned)
    }

    /// Returns a warning if deleting the object loses data, or an error if that is not allowed.
    fn check_delete(&self, _state: &Value) -> Result<Option<&'static str>> {
        Ok(None)
    }

    fn delete(&self, api: &Collection<'_>, state: &Value) -> Result<()> {
        api.delete(text(&state["id"]), "")
    }
}
