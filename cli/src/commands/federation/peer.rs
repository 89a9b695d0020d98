//! Creates peer tokens, and adds, shows, changes and removes peers.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use novacron_api::federation::peer::{AddPeer, CreatePeerToken, PeerView};
use novacron_api::resource::ResourceManifest;
use novacron_client::ApiRequest;
use novacron_protocol::federation::peer::{DEFAULT_PEER_ROLE, PeerGrant};
use novacron_protocol::{Millis, Name};
use serde::Deserialize;

use crate::commands::identity::token::ttl;
use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table, Tone};
use crate::output::{self, age};
use crate::{prompt, resolve};

/// Additional time for `peer create`, in which the member tries each address in the token.
const ADD_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub(crate) enum ManageCommand {
    /// Create a one-time token with which another cluster becomes a peer, and print it
    #[command(after_help = "Examples:
  novacron peer token west --projects shop,blog
  novacron delete peer-token west     # revoke the token before it is used")]
    Token {
        /// Name that this cluster will use for the peer
        name: Name,
        #[command(flatten)]
        grant: GrantArgs,
        /// Set how long the token is valid, from 1s to 30d
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = ttl)]
        ttl: Millis,
    },
    /// Peer with the cluster that created a token, in both directions
    #[command(after_help = "Examples:
  novacron peer create east --projects shop,blog     # asks for the token")]
    #[command(alias = "add")]
    Create {
        /// Name that this cluster will use for the peer
        name: Name,
        /// Token from `novacron peer token` in the other cluster [default: ask for it]
        token: Option<String>,
        #[command(flatten)]
        grant: GrantArgs,
    },
    /// List peers, and whether they are reachable
    List,
    /// Show a peer's addresses, permissions and link
    Show {
        /// Name or cluster ID of the peer
        peer: String,
    },
    /// Change what a peer may do in this cluster
    #[command(alias = "set")]
    Edit {
        /// Name or cluster ID of the peer
        peer: String,
        /// Replace the projects in which the peer may act; without a value, allow none
        #[arg(long, value_name = "NAME,...", value_delimiter = ',', num_args = 0..=1)]
        projects: Option<Vec<Name>>,
        /// Set the role that the peer cannot exceed
        #[arg(long)]
        role: Option<Name>,
        /// Choose whether the peer may migrate VMs to this cluster
        #[arg(long, value_name = "BOOL")]
        accept_migrations: Option<bool>,
    },
    /// Stop trusting a peer, and close its sessions
    #[command(alias = "remove")]
    Delete {
        /// Name or cluster ID of the peer
        peer: String,
        /// Remove the peer even if there is unfinished work with it
        #[arg(long)]
        force: bool,
    },
}

/// What the peer may do in this cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct GrantArgs {
    /// Let the peer act in these projects of this cluster; without a value, in none
    #[arg(long, required = true, value_name = "NAME,...", value_delimiter = ',', num_args = 0..=1)]
    projects: Vec<Name>,
    /// Set the role that the peer cannot exceed
    #[arg(long, default_value = DEFAULT_PEER_ROLE)]
    role: Name,
    /// Let the peer migrate VMs to this cluster, which gives its hosts access to libvirt here
    #[arg(long)]
    accept_migrations: bool,
}

#[derive(Deserialize)]
struct CreatedToken {
    token: String,
}

pub(super) fn run(invocation: &Invocation, command: ManageCommand) -> CliResult {
    let client = invocation.client()?;
    match command {
        ManageCommand::Token { name, grant, ttl } => {
            let GrantArgs { projects, role, accept_migrations } = grant;
            let projects = BTreeSet::from_iter(projects);
            let spec = CreatePeerToken { projects, role, accept_migrations, ttl_ms: ttl };
            let created =
                client.post::<CreatedToken>("/peer-tokens", &ResourceManifest::new(name, spec))?;
            invocation.output.print(&created.value, format!("{}\n", created.view.token))
        }
        ManageCommand::Create { name, token, grant } => {
            let GrantArgs { projects, role, accept_migrations } = grant;
            let token = token.map_or_else(|| prompt::secret("Peer token"), Ok)?;
            let projects = BTreeSet::from_iter(projects);
            let manifest =
                ResourceManifest::new(name, AddPeer { token, projects, role, accept_migrations });
            let request = ApiRequest::post_json("/peers", &manifest).extend_timeout(ADD_TIMEOUT);
            let added = client.execute(&request)?.json::<PeerView>()?;
            output::warn(&added.view.error);
            let meta = &added.view.meta;
            let text = format!("cluster {} is now peer {}\n", meta.id, meta.name);
            invocation.output.print(&added.value, text)
        }
        ManageCommand::List => resource::list(invocation, "", list),
        ManageCommand::Show { peer } => {
            let peer = resolve::find::<PeerView>(client, &peer)?;
            invocation.output.print(&peer.value, show(invocation, &peer.view))
        }
        ManageCommand::Edit { peer, projects, role, accept_migrations } => {
            let found = resolve::find::<PeerView>(client, &peer)?;
            let PeerView { meta, spec, .. } = found.view;
            let spec = PeerGrant {
                projects: projects.map_or(spec.projects, BTreeSet::from_iter),
                role: role.unwrap_or(spec.role),
                accept_migrations: accept_migrations.unwrap_or(spec.accept_migrations),
            };
            let manifest = ResourceManifest { name: meta.name, labels: meta.labels, spec };
            let (path, read) = (format!("/peers/{}", meta.id), (&found.value, meta.etag));
            let updated = resource::replace(client, &path, read, &manifest)?.json::<PeerView>()?;
            invocation.output.print(&updated.value, format!("peer {} is updated\n", manifest.name))
        }
        ManageCommand::Delete { peer, force } => {
            let peer = resolve::find::<PeerView>(client, &peer)?;
            client.delete(&format!("/peers/{}?force={force}", peer.view.meta.id))?;
            output::note("remove this cluster from the peer's list too");
            let text = format!("peer {} is removed\n", peer.view.meta.name);
            invocation.output.print(&peer.value, text)
        }
    }
}

fn list(invocation: &Invocation, peers: &[PeerView]) -> String {
    let mut table = Table::new(&["NAME", "STATE", ">RTT", "ROLE", "PROJECTS", ">AGE"]);
    for peer in peers {
        table.row(vec![
            Cell::new(&peer.meta.name),
            state(peer),
            rtt(peer),
            Cell::new(&peer.spec.role),
            projects(peer),
            Cell::new(age::since(peer.meta.created_at, invocation.now)),
        ]);
    }
    invocation.output.table_or(&table, "no peers; start with `novacron peer token`")
}

fn show(invocation: &Invocation, peer: &PeerView) -> String {
    let seen = peer.last_seen.map(|at| format!("{} ago", age::since(at, invocation.now)));
    let migrations = if peer.spec.accept_migrations { "accepted" } else { "refused" };
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&peer.meta.name))
        .push("cluster id", Cell::new(peer.meta.id))
        .push("addresses", Cell::new(peer.addresses.join(", ")))
        .push("projects", projects(peer))
        .push("role", Cell::new(&peer.spec.role))
        .push("migrations", Cell::new(migrations))
        .push("state", state(peer))
        .push("round trip", rtt(peer))
        .push("last seen", Cell::or_dash(seen));
    if let Some(error) = &peer.error {
        fields.push("error", Cell::toned(error, Tone::Bad));
    }
    invocation.output.fields(&fields)
}

fn state(peer: &PeerView) -> Cell {
    match (peer.reachable, &peer.error) {
        (true, _) => Cell::toned("reachable", Tone::Good),
        (false, Some(_)) => Cell::toned("unreachable", Tone::Bad),
        (false, None) => Cell::dim("connecting"),
    }
}

fn rtt(peer: &PeerView) -> Cell {
    Cell::or_dash(peer.rtt_ms.map(|ms| format!("{ms:.1} ms")))
}

fn projects(peer: &PeerView) -> Cell {
    let names: Vec<&str> = peer.spec.projects.iter().map(Name::as_str).collect();
    Cell::or_dash((!names.is_empty()).then(|| names.join(", ")))
}
