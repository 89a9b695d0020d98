//! Connects the API client to the CLI's context file, errors and output.

mod credentials;
mod error;
#[cfg(test)]
pub(crate) mod fake;

use novacron_client::Client;

use self::credentials::ContextCredentials;
pub(crate) use self::error::connection_hint;
use crate::context::Context;
use crate::output;

/// Creates a client for the cluster, user and project of `context`.
pub(crate) fn connect(context: &Context) -> Client {
    let credentials = ContextCredentials::new(context.clone());
    Client::new(context.endpoints.clone(), context.roots.clone(), credentials)
        .with_project(context.project.clone())
        .with_notices(output::note)
}

#[cfg(test)]
mod tests;
