//! The text form of peer tokens: `novacron-peer1.` followed by URL-safe base64.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bincode::{Decode, Encode};

use crate::encoding::codec;
use crate::identity::secret::Secret;
use crate::limits::{HELLO_BYTES_MAX, MEMBERS_MAX};
use crate::{ClusterId, DialAddress, TokenId};

const PREFIX: &str = "novacron-peer1.";

/// A decoded peer token, including its secret.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct PeerToken {
    /// The cluster that created the token.
    pub cluster: ClusterId,
    pub id: TokenId,
    pub secret: Secret,
    /// SHA-256 of that cluster's CA certificate (DER).
    pub ca_fingerprint: [u8; 32],
    /// QUIC addresses of its members.
    pub members: Vec<DialAddress>,
}

/// Error parsing a [`PeerToken`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid peer token: {0}; create one with `novacron peer token` in the other cluster")]
pub struct PeerTokenError(&'static str);

impl fmt::Display for PeerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode(self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for PeerToken {
    type Err = PeerTokenError;

    fn from_str(text: &str) -> Result<Self, PeerTokenError> {
        let body = text.trim().strip_prefix(PREFIX);
        let body = body.ok_or(PeerTokenError("missing `novacron-peer1.` prefix"))?;
        let bytes = URL_SAFE_NO_PAD.decode(body).ok();
        bytes
            .and_then(|bytes| codec::decode::<Self>(&bytes, HELLO_BYTES_MAX).ok())
            .filter(|token| (1..=MEMBERS_MAX).contains(&token.members.len()))
            .ok_or(PeerTokenError("truncated or corrupted"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use uuid::Uuid;

    use super::*;

    proptest! {
        #[test]
        fn only_the_whole_token_parses(cut in 0_usize..200, noise in "[A-Za-z0-9_-]{0,200}") {
            let token = PeerToken {
                cluster: ClusterId::from_uuid(Uuid::from_u128(1)),
                id: TokenId::from_uuid(Uuid::from_u128(2)),
                secret: Secret([7; 32]),
                ca_fingerprint: [9; 32],
                members: vec!["cp1.example.org:7410".parse().unwrap()],
            };
            let text = token.to_string();
            prop_assert_eq!(format!(" {text}\n").parse::<PeerToken>(), Ok(token));
            prop_assert!(text[..cut.min(text.len() - 1)].parse::<PeerToken>().is_err());
            let _ = format!("{PREFIX}{noise}").parse::<PeerToken>();
        }
    }
}
