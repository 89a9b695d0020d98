//! The data source `novacron_image`, for images that Terraform does not manage.

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use serde_json::Value;
use tf_provider::schema::Schema;
use tf_provider::value::ValueEmpty;
use tf_provider::{DataSource, Diagnostics};

use crate::client::SharedCluster;
use crate::field::{self, Field, Shape, optional, required};
use crate::kinds::collection::Collection;
use crate::kinds::{self, ID};
use crate::wire::{self, WireValue, text};

pub const FIELDS: &[Field] = &[
    required("name", Shape::Text).note("Name of the image."),
    optional("project", Shape::Text).note("Defaults to the provider's project."),
    ID,
];

pub struct ImageLookup(pub SharedCluster);

impl ImageLookup {
    fn find(&self, mut config: Value) -> Result<Value> {
        let images = Collection::new(self.0.get()?, &kinds::image::KIND, &config);
        let name = text(&config["name"]);
        let missing = || format!("project {} has no image {name}", images.project);
        config["id"] = images.get(name)?.with_context(missing)?["id"].clone();
        Ok(config)
    }
}

#[async_trait]
impl DataSource for ImageLookup {
    type State<'a> = WireValue;
    type ProviderMetaState<'a> = ValueEmpty;

    fn schema(&self, _: &mut Diagnostics) -> Option<Schema> {
        Some(Schema { version: 1, block: field::schema(FIELDS) })
    }

    async fn read<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        config: Self::State<'a>,
        _: Self::ProviderMetaState<'a>,
    ) -> Option<Self::State<'a>> {
        tokio::task::block_in_place(|| self.find(wire::decode(config)))
            .map_err(|error| diagnostics.root_error("Cannot find the image", format!("{error:#}")))
            .map(wire::encode)
            .ok()
    }
}
