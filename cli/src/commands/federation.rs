//! `novacron peer`, and the other commands that involve peer clusters.

pub(crate) mod migrate;
mod peer;
pub(crate) mod placement;
pub(crate) mod recovery;
pub(crate) mod view;

use clap::Subcommand;

use crate::error::CliResult;
use crate::invocation::Invocation;

#[derive(Debug, Subcommand)]
pub(crate) enum PeerCommand {
    #[command(flatten)]
    Manage(peer::ManageCommand),
    /// Show the capacity, VMs, cost and alerts of this cluster and each peer
    Overview(super::resource::ProjectScope),
}

pub(crate) fn run(invocation: &Invocation, command: PeerCommand) -> CliResult {
    match command {
        PeerCommand::Manage(command) => peer::run(invocation, command),
        PeerCommand::Overview(scope) => view::overview(invocation, scope),
    }
}
