//! `novacron site credential`: manages the credentials for the page that a site's hosts serve.

use novacron_api::resource::ResourceManifest;
use novacron_api::site_credential::{SiteCredentialInput, SiteCredentialView};
use novacron_client::JsonResponse;
use novacron_protocol::Name;

use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum CredentialCommand {
    /// Create a credential and print its secret; it cannot be shown again
    #[command(after_help = "Examples:
  novacron site credential create shop-12-manager --site shop-12")]
    Create {
        /// Name of the credential, which appears in the audit log
        name: Name,
        /// Name the site whose hosts accept the credential
        #[arg(long)]
        site: Name,
    },
    /// List the credentials of all sites without their secrets
    List,
    /// Revoke a credential; a host that is cut off accepts it until it reconnects
    #[command(alias = "delete")]
    Revoke {
        /// Name or ID of the credential
        credential: String,
    },
}

#[derive(Debug, serde::Deserialize)]
struct CreatedCredential {
    token: String,
}

pub(super) fn run(invocation: &Invocation, command: CredentialCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        CredentialCommand::Create { name, site } => {
            let manifest = ResourceManifest::new(name, SiteCredentialInput { site });
            let created: JsonResponse<CreatedCredential> =
                client.post("/site-credentials", &manifest)?;
            invocation.output.print(&created.value, format!("{}\n", created.view.token))
        }
        CredentialCommand::List => resource::list(invocation, "", list),
        CredentialCommand::Revoke { credential } => {
            let found = resolve::find::<SiteCredentialView>(client, &credential)?;
            let SiteCredentialView { meta, spec } = &found.view;
            client.delete(&format!("/site-credentials/{}", meta.id))?;
            let text = format!(
                "credential {} is revoked; a host of site {} that is cut off accepts it until it \
                 reconnects\n",
                meta.name, spec.site
            );
            invocation.output.print(&found.value, text)
        }
    }
}

fn list(invocation: &Invocation, credentials: &[SiteCredentialView]) -> String {
    let mut table = Table::new(&["NAME", "SITE", "BY", ">AGE"]);
    let mut credentials = Vec::from_iter(credentials);
    credentials.sort_by_key(|it| (it.spec.site.clone(), it.meta.name.clone()));
    for SiteCredentialView { meta, spec } in credentials {
        table.row(vec![
            Cell::new(&meta.name),
            Cell::new(&spec.site),
            Cell::or_dash(meta.owner.as_ref()),
            Cell::new(age::since(meta.created_at, invocation.now)),
        ]);
    }
    let hint = "no site credentials; create one with `novacron site credential create`";
    invocation.output.table_or(&table, hint)
}
