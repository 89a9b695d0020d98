//! Raft commands for work with peer clusters.

use novacron_protocol::federation::peer::PeerContact;
use novacron_protocol::{ClusterId, Digest, LogIndex, TokenId};
use serde::{Deserialize, Serialize};

use super::Command;
use crate::resources::federation::peer::PeerClusterSpec;
use crate::resources::federation::recovery::RecoveryCommand;
use crate::resources::federation::reservation::ReservationCommand;
use crate::resources::vm::cluster_move::MoveCommand;
use crate::store::Manifest;

/// A change that involves a peer cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FederationCommand {
    Peer(PeerCommand),
    Reservation(ReservationCommand),
    Recovery(RecoveryCommand),
    Move(MoveCommand),
}

/// Adds, updates or removes a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerCommand {
    /// Adds the cluster that presents one of this cluster's peer tokens, and deletes the token.
    Redeem(PeerRedemption),
    /// Adds a cluster that has accepted this one as its peer.
    Add { manifest: Box<Manifest<PeerClusterSpec>>, contact: PeerContact },
    /// Stores the CAs and addresses that a peer has announced.
    Refresh { peer: ClusterId, contact: PeerContact },
    /// Removes a peer. With `force`, also if other objects depend on it.
    Remove { peer: ClusterId, force: bool, expected: Option<LogIndex> },
}

/// A peer token as another cluster presents it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRedemption {
    pub token: TokenId,
    /// BLAKE3 hash of the presented secret.
    pub secret: Digest,
    pub cluster: ClusterId,
    pub contact: PeerContact,
}

impl From<PeerCommand> for Command {
    fn from(command: PeerCommand) -> Self {
        Self::Federation(FederationCommand::Peer(command))
    }
}

impl From<MoveCommand> for Command {
    fn from(command: MoveCommand) -> Self {
        Self::Federation(FederationCommand::Move(command))
    }
}

impl From<RecoveryCommand> for Command {
    fn from(command: RecoveryCommand) -> Self {
        FederationCommand::Recovery(command).into()
    }
}
