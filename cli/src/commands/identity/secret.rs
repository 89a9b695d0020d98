//! `novacron secret`: manages encrypted secrets.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use novacron_api::identity::secret::{SecretValue, SecretView};
use novacron_client::ApiRequest;
use novacron_protocol::Name;
use novacron_protocol::limits::SECRET_BYTES_MAX;
use serde_json::json;

use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Create a secret from a file
    #[command(after_help = "Examples:
  novacron secret create web-init -f cloud-config.yaml
  novacron vm create web1 --image debian --user-data-secret web-init")]
    Create(SecretArgs),
    /// Replace a secret's value; existing VMs keep their copy of the old one
    #[command(alias = "update")]
    Edit(SecretArgs),
    /// List secrets, without their values
    List,
    /// Show a secret, without its value
    Show {
        /// Name or ID of the secret
        secret: String,
    },
    /// Print a secret's value, and record the access in the audit log
    Reveal {
        /// Name or ID of the secret
        secret: String,
    },
    /// Delete a secret; existing VMs keep their copy of the value
    Delete {
        /// Name or ID of the secret
        secret: String,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct SecretArgs {
    /// Name of the secret
    name: Name,
    /// Read the value from this file, or from standard input if it is `-`
    #[arg(short, long)]
    file: PathBuf,
}

pub(crate) fn run(invocation: &Invocation, command: SecretCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        SecretCommand::Create(SecretArgs { name, file }) => {
            let body = json!({ "name": name, "spec": read_value(&file)? });
            let created = client.post::<SecretView>("/secrets", &body)?;
            invocation.output.print(&created.value, format!("secret {name} is created\n"))
        }
        SecretCommand::Edit(SecretArgs { name, file }) => {
            let (spec, path) = (read_value(&file)?, format!("/secrets/{name}"));
            let old = client.get::<SecretView>(&path)?.view.meta;
            let body = json!({ "name": old.name, "labels": old.labels, "spec": spec });
            let response = client.execute(&ApiRequest::replace(&path, &body, old.etag))?;
            let updated = response.json::<SecretView>()?;
            invocation.output.print(&updated.value, format!("secret {name} is updated\n"))
        }
        SecretCommand::Show { secret } => {
            resource::show_fields(invocation, "secret", "secrets", &secret)
        }
        SecretCommand::List => resource::list(invocation, "", list),
        SecretCommand::Reveal { secret } => {
            let id = resolve::find::<SecretView>(client, &secret)?.view.meta.id;
            let revealed = client.get::<SecretValue>(&format!("/secrets/{id}/value"))?;
            invocation.output.print(&revealed.value, revealed.view.value)
        }
        SecretCommand::Delete { secret } => resource::delete::<SecretView>(invocation, &secret),
    }
}

fn read_value(path: &Path) -> CliResult<SecretValue> {
    let (mut bytes, limit) = (Vec::new(), SECRET_BYTES_MAX as u64 + 1);
    let read = match path == Path::new("-") {
        true => io::stdin().take(limit).read_to_end(&mut bytes),
        false => File::open(path).and_then(|file| file.take(limit).read_to_end(&mut bytes)),
    };
    let len = read.map_err(|error| CliError::unreadable(path, &error))?;
    // Refuse empty input, which usually means that the command before the pipe failed.
    match String::from_utf8(bytes) {
        Ok(value) if (1..=SECRET_BYTES_MAX).contains(&len) => Ok(SecretValue { value }),
        _ => Err(CliError::new(format!(
            "a secret must be 1 to {SECRET_BYTES_MAX} bytes of UTF-8 text"
        ))),
    }
}

fn list(invocation: &Invocation, secrets: &[SecretView]) -> String {
    let mut table = Table::new(&["NAME", "OWNER", ">AGE", "ID"]);
    for (secret, id) in resolve::with_short_ids(secrets, |secret| secret.meta.id) {
        table.row(vec![
            Cell::new(&secret.meta.name),
            Cell::or_dash(secret.meta.owner.as_ref()),
            Cell::new(age::since(secret.meta.created_at, invocation.now)),
            Cell::dim(id),
        ]);
    }
    invocation.output.table_or(&table, "no secrets")
}
