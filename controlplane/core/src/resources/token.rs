//! Join tokens as the state keeps them: without their secret.

use bincode::{Decode, Encode};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, MemberId, Name, Timestamp, TokenId};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Token {
    pub id: TokenId,
    pub role: JoinRole,
    pub secret: Digest,
    pub created_at: Timestamp,
    pub created_by: Option<Name>,
    pub expires_at: Timestamp,
    pub uses_left: u32,
    /// Whose place the member takes that joins with it.
    pub replaces: Option<MemberId>,
}

impl Token {
    pub fn is_expired(&self, now: Timestamp) -> bool {
        now >= self.expires_at
    }
}
