//! The provider's configuration, and its resource types.

use std::collections::HashMap;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context as _, Result, anyhow, ensure};
use async_trait::async_trait;
use novacron_client::{BearerToken, Client, trusted_roots};
use serde::Deserialize;
use serde_json::Value;
use tf_provider::schema::Schema;
use tf_provider::value::ValueEmpty;
use tf_provider::{Diagnostics, DynamicDataSource, DynamicResource, Provider};

use crate::client::{Cluster, SharedCluster};
use crate::field::{self, Field, Shape, optional};
use crate::lookup::ImageLookup;
use crate::resource::ApiResource;
use crate::wire::{self, WireValue};
use crate::{kinds, units};

pub const SETTINGS: &[Field] = &[
    optional("config_file", Shape::Text).note(
        "A context file of the CLI, which supplies `endpoints`, `token`, `ca_pem` and `project` \
         unless they are set. Defaults to `NOVACRON_CONFIG`.",
    ),
    optional("endpoints", Shape::List(&Shape::Text)).note("HTTPS URLs of the members."),
    optional("token", Shape::Secret).note("An API token. Defaults to `NOVACRON_TOKEN`."),
    optional("ca_pem", Shape::Text).note("The cluster's CA. Defaults to the system's CAs."),
    optional("project", Shape::Text).note(
        "The project of new resources that name none. Defaults to `NOVACRON_PROJECT`, or else \
         `default`.",
    ),
    optional("timeout", Shape::Duration).note(
        "How long to wait for one operation, image transfer or instance group. Defaults to `30m`.",
    ),
];

#[derive(Default)]
pub struct NovaCron {
    client: SharedCluster,
}

/// The settings of the provider block. A context file has the same keys.
#[derive(Default, Deserialize)]
struct Settings {
    config_file: Option<String>,
    endpoints: Option<Vec<String>>,
    token: Option<String>,
    ca_pem: Option<String>,
    project: Option<String>,
    timeout: Option<String>,
}

fn connect(config: Value) -> Result<Cluster> {
    let block: Settings = serde_json::from_value(config)?;
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    // The CLI's selected context is not a default: after a switch, every resource would seem to be
    // missing, and be created in the other cluster.
    let file = match block.config_file.or_else(|| variable("NOVACRON_CONFIG")) {
        Some(path) => {
            let text = fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
            // The full error quotes the line, which may hold the token.
            toml::from_str(&text)
                .map_err(|error| anyhow!("{path} is not a context file: {}", error.message()))?
        }
        None => Settings::default(),
    };
    let token = block.token.or_else(|| variable("NOVACRON_TOKEN")).or(file.token);
    let project = block.project.or_else(|| variable("NOVACRON_PROJECT")).or(file.project);
    let timeout_ms = units::parse_duration_ms(block.timeout.as_deref().unwrap_or("30m"));
    let endpoints = block.endpoints.or(file.endpoints).unwrap_or_default();
    ensure!(!endpoints.is_empty(), "set `endpoints`, `config_file` or NOVACRON_CONFIG");
    let endpoints: Result<_, String> = endpoints.iter().map(|url| url.parse()).collect();
    let roots = trusted_roots(block.ca_pem.or(file.ca_pem).as_deref());
    let token = token.context("set `token`, NOVACRON_TOKEN, `config_file` or NOVACRON_CONFIG")?;
    let client = Client::new(
        endpoints.map_err(anyhow::Error::msg)?,
        roots.context("`ca_pem` is not a PEM certificate")?,
        BearerToken::parse(&token).context("the token is empty or has invalid characters")?,
    );
    let timeout_ms = timeout_ms.context("`timeout` must be a duration such as `30m`")?;
    Ok(Cluster {
        client: client.always_retrying(),
        project: project.unwrap_or_else(|| "default".to_owned()),
        timeout: Duration::from_millis(timeout_ms),
    })
}

#[async_trait]
impl Provider for NovaCron {
    type Config<'a> = WireValue;
    type MetaState<'a> = ValueEmpty;

    fn schema(&self, _: &mut Diagnostics) -> Option<Schema> {
        Some(Schema { version: 1, block: field::schema(SETTINGS) })
    }

    async fn configure<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        _version: String,
        config: Self::Config<'a>,
    ) -> Option<()> {
        let config = wire::decode(config);
        if wire::is_known(&config) {
            match connect(config) {
                Ok(client) => _ = self.client.0.set(client),
                Err(error) => {
                    diagnostics.root_error("Cannot configure NovaCron", format!("{error:#}"));
                }
            }
        }
        Some(())
    }

    fn get_resources(
        &self,
        _: &mut Diagnostics,
    ) -> Option<HashMap<String, Box<dyn DynamicResource>>> {
        let resource = |kind| ApiResource::new(kind, self.client.clone()).into();
        Some(kinds::ALL.into_iter().map(|kind| (kind.name.to_owned(), resource(kind))).collect())
    }

    fn get_data_sources(
        &self,
        _: &mut Diagnostics,
    ) -> Option<HashMap<String, Box<dyn DynamicDataSource>>> {
        Some(HashMap::from([("image".to_owned(), ImageLookup(self.client.clone()).into())]))
    }
}
