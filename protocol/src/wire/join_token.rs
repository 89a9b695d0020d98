//! Join tokens for new hosts and members.
//!
//! A token is `novacron1.` followed by the encoded [`JoinToken`] in URL-safe base64. It holds the
//! member addresses, the CA fingerprint that authenticates the cluster, and a secret that
//! authenticates the joining node.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::encoding::codec;
use crate::identity::secret::Secret;
use crate::limits::{HELLO_BYTES_MAX, MEMBERS_MAX};
use crate::{ClusterId, DialAddress, TokenId};

const PREFIX: &str = "novacron1.";

/// The kind of node that may join with a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum JoinRole {
    Host,
    Member,
}

/// A decoded join token, including its secret.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinToken {
    pub cluster: ClusterId,
    pub role: JoinRole,
    pub id: TokenId,
    pub secret: Secret,
    /// SHA-256 of the cluster CA's certificate (DER).
    pub ca_fingerprint: [u8; 32],
    /// QUIC addresses of members at the time the token was made.
    pub members: Vec<DialAddress>,
}

/// Error parsing a [`JoinToken`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid join token: {0}; create one with `novacron token create`")]
pub struct JoinTokenError(&'static str);

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = codec::encode(self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for JoinToken {
    type Err = JoinTokenError;

    fn from_str(text: &str) -> Result<Self, JoinTokenError> {
        let body = text
            .trim()
            .strip_prefix(PREFIX)
            .ok_or(JoinTokenError("missing `novacron1.` prefix"))?;
        let bytes =
            URL_SAFE_NO_PAD.decode(body).map_err(|_| JoinTokenError("truncated or corrupted"))?;
        let token: Self = codec::decode(&bytes, HELLO_BYTES_MAX)
            .map_err(|_| JoinTokenError("truncated or corrupted"))?;
        // Require the canonical encoding. bincode also decodes overlong varints, which only a
        // corrupted join token can contain.
        if codec::encode(&token) != Ok(bytes) {
            return Err(JoinTokenError("truncated or corrupted"));
        }
        if !(1..=MEMBERS_MAX).contains(&token.members.len()) {
            return Err(JoinTokenError("invalid number of member addresses"));
        }
        Ok(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use uuid::Uuid;

    fn token() -> JoinToken {
        JoinToken {
            cluster: ClusterId::from_uuid(Uuid::from_u128(1)),
            role: JoinRole::Host,
            id: TokenId::from_uuid(Uuid::from_u128(2)),
            secret: Secret([7; 32]),
            ca_fingerprint: [9; 32],
            members: vec!["[::1]:7410".parse().unwrap(), "127.0.0.1:7410".parse().unwrap()],
        }
    }

    #[test]
    fn surrounding_whitespace_is_ignored() {
        let text = token().to_string();
        assert_eq!(format!("  {text}\n").parse(), Ok(token()));
    }

    #[test]
    fn a_secret_is_not_printed_by_debug() {
        let text = format!("{:?}", token());
        assert!(!text.contains("7, 7") && !text.contains("0707"), "{text}");
    }

    #[test]
    fn non_canonical_encoding_is_rejected() {
        let members = vec!["a:1".parse().unwrap()];
        let mut bytes = codec::encode(&JoinToken { members, ..token() }).unwrap();
        *bytes.iter_mut().rfind(|byte| **byte == b'a').unwrap() = b'A';
        let text = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
        assert!(text.parse::<JoinToken>().is_err());
    }

    proptest! {
        #[test]
        fn truncated_or_hostile_token_is_rejected(cut in 0_usize..200, noise in ".{0,200}") {
            let text = token().to_string();
            let cut = cut.min(text.len() - 1);
            prop_assert!(text[..cut].parse::<JoinToken>().is_err());
            let _ = format!("{PREFIX}{noise}").parse::<JoinToken>();
        }
    }
}
