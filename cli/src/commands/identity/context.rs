//! `novacron context`: manages named contexts, each with a cluster's endpoints and one credential.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use novacron_client::Endpoint;
use novacron_protocol::Name;
use serde_json::{Value, json};
use toml_edit::{Array, DocumentMut, value};

use crate::context::edit::ContextEditor;
use crate::context::named::NamedContexts;
use crate::context::{self, Context};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::output::table::{Cell, Table};

#[derive(Debug, Subcommand)]
pub(crate) enum ContextCommand {
    /// Add a context without credentials; --project sets its project
    #[command(after_help = "Examples:
  novacron context create prod https://m1:7411 https://m2:7411 --ca-file ca.pem --project web
  novacron context create personal      # for the same cluster as the current context
  novacron --context personal login")]
    #[command(alias = "add")]
    Create {
        /// Name of the context
        name: Name,
        /// API endpoints of the cluster [default: the endpoints and CA of the current context]
        #[arg(value_name = "URL")]
        urls: Vec<Endpoint>,
        /// Trust the CA certificates in this PEM file instead of the system's
        #[arg(long, value_name = "FILE", requires = "urls")]
        ca_file: Option<PathBuf>,
    },
    /// Copy a context file, such as admin.toml, with its API token
    Import {
        /// Name of the new context
        name: Name,
        /// Context file to copy
        file: PathBuf,
    },
    /// List contexts
    List,
    /// Select the context that commands use
    Use {
        /// Name of the context
        name: Name,
    },
    /// Set the project in which the current context's commands act
    SetProject {
        /// Name of the project
        name: Name,
    },
    /// Delete a context
    Delete {
        /// Name of the context
        name: Name,
        /// Delete it even if it holds a token or is invalid
        #[arg(long)]
        force: bool,
    },
}

pub(crate) fn run(invocation: &Invocation, command: ContextCommand) -> CliResult {
    let (name, outcome) = match command {
        ContextCommand::Create { name, urls, ca_file } => {
            NamedContexts::locate()?
                .create(&name, &new_file(invocation, urls, ca_file.as_deref())?)?;
            (name, "added")
        }
        ContextCommand::Import { name, file } => {
            if Context::load(&file, &[])?.refresh_at.is_some() {
                let cause =
                    format!("cannot import {}: contexts cannot share a login", file.display());
                return Err(CliError::new(cause).hint("use `novacron context create`, and log in"));
            }
            NamedContexts::locate()?.create(&name, &read(&file)?)?;
            (name, "added")
        }
        ContextCommand::List => return list(invocation, &NamedContexts::locate()?),
        ContextCommand::Use { name } => {
            let contexts = NamedContexts::locate()?;
            contexts.select(&name)?;
            if invocation.context_path()? != contexts.path(&name) {
                output::warn(["NOVACRON_CONFIG, --config and --context override this selection"]);
            }
            (name, "selected")
        }
        ContextCommand::SetProject { name } => {
            let mut file = ContextEditor::open(&invocation.context_path()?)?;
            file.set("project", name.as_str());
            file.save()?;
            return invocation.output.print(
                &json!({ "project": name }),
                format!("commands now act in project {name}\n"),
            );
        }
        ContextCommand::Delete { name, force } => {
            let path = NamedContexts::locate()?.find(&name)?;
            if !force && Context::load(&path, &[])?.token.is_some() {
                let cause = format!("cannot delete context {name}: it holds a token");
                return Err(CliError::new(cause).hint("log out first, or use --force"));
            }
            fs::remove_file(&path).map_err(|error| context::unwritable(&path, &error))?;
            (name, "deleted")
        }
    };
    invocation.output.print(&json!({ "name": name }), format!("context {name} is {outcome}\n"))
}

/// Builds the text of a context file without credentials.
fn new_file(
    invocation: &Invocation,
    urls: Vec<Endpoint>,
    ca_file: Option<&Path>,
) -> CliResult<String> {
    let (endpoints, ca_pem) = if urls.is_empty() {
        invocation.context().map(|current| (current.endpoints, current.ca_pem))?
    } else {
        (urls, ca_file.map(read_ca).transpose()?)
    };
    let mut file = DocumentMut::new();
    file["endpoints"] = value(endpoints.iter().map(ToString::to_string).collect::<Array>());
    if let Some(project) = invocation.project_option() {
        file["project"] = value(project.as_str());
    }
    if let Some(pem) = ca_pem {
        file["ca_pem"] = value(pem);
    }
    Ok(file.to_string())
}

fn list(invocation: &Invocation, contexts: &NamedContexts) -> CliResult {
    let current = invocation.context_path().ok();
    let mut table = Table::new(&["NAME", "CURRENT", "ENDPOINTS", "PROJECT", "CREDENTIAL"]);
    let mut items = Vec::new();
    for name in contexts.names()? {
        let loaded = Context::load(&contexts.path(&name), &[]);
        let Ok(context) = loaded.inspect_err(|error| output::warn([error.to_string()])) else {
            continue;
        };
        let is_current = current.as_ref() == Some(&context.path);
        let endpoints: Vec<String> = context.endpoints.iter().map(ToString::to_string).collect();
        let kind = if context.has_api_token() { "api-token" } else { "login" };
        let credential = context.token.is_some().then_some(kind);
        table.row(vec![
            Cell::new(&name),
            Cell::or_dash(is_current.then_some("yes")),
            Cell::new(endpoints.join(", ")),
            Cell::or_dash(context.project.as_ref()),
            Cell::or_dash(credential),
        ]);
        items.push(json!({
            "name": name, "current": is_current, "endpoints": endpoints,
            "project": context.project, "credential": credential,
        }));
    }
    let when_empty = "no contexts; create one with `novacron context create`";
    invocation
        .output
        .show(&Value::Array(items), || Ok(invocation.output.table_or(&table, when_empty)))
}

fn read_ca(path: &Path) -> CliResult<String> {
    let pem = read(path)?;
    if novacron_client::trusted_roots(Some(&pem)).is_none() {
        let cause = format!("cannot add the context: {} is not a PEM certificate", path.display());
        return Err(CliError::new(cause));
    }
    Ok(pem)
}

fn read(path: &Path) -> CliResult<String> {
    fs::read_to_string(path).map_err(|error| CliError::unreadable(path, &error))
}
