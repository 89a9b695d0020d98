//! Terraform and OpenTofu provider for NovaCron.
//!
//! [`kinds`] describes each resource type as a table of [`field`]s, from which [`resource`] derives
//! the schema, the plans and the API requests.

mod client;
mod field;
mod interrupt;
mod kinds;
mod lookup;
mod provider;
#[cfg(test)]
mod reference;
mod resource;
mod units;
mod wire;

fn main() -> anyhow::Result<()> {
    // Terraform sets this variable for its plugins.
    anyhow::ensure!(
        std::env::var_os("TF_PLUGIN_MAGIC_COOKIE").is_some(),
        "this program is a plugin that Terraform or OpenTofu starts; do not run it yourself"
    );
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.spawn(interrupt::listen());
    runtime.block_on(tf_provider::serve("novacron", provider::NovaCron::default()))
}
