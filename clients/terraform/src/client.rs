//! The API client with the provider's settings, and the API's errors in Terraform's terms.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use novacron_api::{FieldError, Problem, ProblemCode};
use novacron_client::{ApiRequest, Client, ClientError};
use serde_json::Value;

/// The connection to one cluster.
pub struct Cluster {
    pub client: Client,
    /// The project of resources that name none.
    pub project: String,
    /// How long to wait for one operation or image transfer.
    pub timeout: Duration,
}

/// The connection, which exists once Terraform has configured the provider.
#[derive(Clone, Default)]
pub struct SharedCluster(pub Arc<OnceLock<Cluster>>);

/// An error response of the API.
#[derive(Debug)]
pub struct Refusal(pub Box<Problem>);

impl Cluster {
    /// Sends `request`, and returns the JSON of the response, or null if it is empty.
    ///
    /// # Errors
    /// A [`Refusal`] if the API refuses the request, or another error if no member responds.
    pub fn send(&self, request: &ApiRequest) -> Result<Value> {
        match self.client.execute(request) {
            Ok(response) if response.body.is_empty() => Ok(Value::Null),
            Ok(response) => Ok(response.json()?.view),
            Err(ClientError::Rejected(problem)) => Err(Refusal(problem).into()),
            Err(error) => Err(error.into()),
        }
    }
}

impl SharedCluster {
    /// # Errors
    /// If the provider's configuration has values that are known only after apply.
    pub fn get(&self) -> Result<&Cluster> {
        self.0.get().context("the provider's configuration is not known yet")
    }
}

/// Opens a file, with its path in the error.
pub fn open(path: &Path) -> Result<File> {
    File::open(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns whether `error` is the API's problem `code`.
pub fn is_problem(error: &anyhow::Error, code: ProblemCode) -> bool {
    error.downcast_ref().is_some_and(|Refusal(problem)| problem.is(code))
}

/// Returns the steps of the path to the attribute that `error` concerns.
pub fn attribute_steps(error: &FieldError) -> impl Iterator<Item = &str> {
    error.pointer.strip_prefix("/spec").unwrap_or(&error.pointer).split('/').skip(1)
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(problem) = self;
        // The detail often only repeats a field error.
        if !problem.errors.iter().any(|error| problem.detail.ends_with(&error.message)) {
            writeln!(f, "{}", problem.detail)?;
        }
        for error in &problem.errors {
            match attribute_steps(error).collect::<Vec<_>>().join(".").as_str() {
                "" => writeln!(f, "{}", error.message)?,
                path => writeln!(f, "{path}: {}", error.message)?,
            }
        }
        if problem.is(ProblemCode::NameTaken) {
            writeln!(f, "hint: to manage the existing object, import it")?;
        } else if let Some(hint) = &problem.hint {
            writeln!(f, "hint: {hint}")?;
        }
        write!(f, "({}, request {})", problem.code, problem.request_id)
    }
}

impl std::error::Error for Refusal {}
