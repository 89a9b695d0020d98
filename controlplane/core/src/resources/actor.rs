//! Identifies the user or node that issued a command, for example for the audit log.

use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::{HostId, MemberId, Name, TokenId, UserId};
use serde::{Deserialize, Serialize};

/// The user or node that issued a command.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode)]
pub enum Actor {
    /// The control plane itself, acting through a controller on the Raft leader.
    System,
    User {
        id: UserId,
        name: Name,
    },
    Host(HostId),
    Member(MemberId),
    /// A joining node, identified by the join token that it presented.
    Token(TokenId),
    /// An unauthenticated client.
    Unknown {
        address: String,
    },
    /// The peer cluster `name`, acting for one of its users or for itself.
    PeerCluster {
        name: Name,
        user: Option<Name>,
    },
}

impl fmt::Display for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::System => f.write_str("system"),
            Self::User { name, .. } => write!(f, "user {name}"),
            Self::Host(id) => write!(f, "host {id}"),
            Self::Member(id) => write!(f, "member {id}"),
            Self::Token(id) => write!(f, "token {id}"),
            Self::Unknown { address } => write!(f, "unauthenticated client at {address}"),
            Self::PeerCluster { name, user: Some(user) } => write!(f, "user {user}@{name}"),
            Self::PeerCluster { name, user: None } => write!(f, "peer {name}"),
        }
    }
}
