//! Applies the commands that involve peer clusters.

mod cluster_move;
mod peer;
mod recovery;
mod reservation;

use crate::apply::transaction::Transaction;
use crate::command::FederationCommand;
use crate::outcome::ApplyResult;

impl Transaction<'_> {
    pub(super) fn execute_federation(&mut self, command: &FederationCommand) -> ApplyResult {
        match command {
            FederationCommand::Move(command) => self.execute_move(command),
            FederationCommand::Peer(command) => self.execute_peer(command),
            FederationCommand::Recovery(command) => self.execute_recovery(command),
            FederationCommand::Reservation(command) => self.execute_reservation(command),
        }
    }
}
