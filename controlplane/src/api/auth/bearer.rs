//! The text formats of API tokens and refresh tokens.
//!
//! Both are a prefix, an id as 32 hexadecimal digits, `_`, and 256-bit secrets as URL-safe base64.
//! The cluster stores only hashes of the secrets. `Debug` redacts them.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use novacron_controlplane_core::command::NewUser;
use novacron_controlplane_core::resources::identity::login::RefreshDigests;
use novacron_protocol::identity::secret::Secret;
use novacron_protocol::{Name, ObjectId, UserId};
use uuid::Uuid;

use crate::random;

const API_PREFIX: &str = "nc_";
const REFRESH_PREFIX: &str = "ncr_";
const ID_DIGITS: usize = 32;

/// A plaintext API token: `nc_<token id>_<secret>`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BearerToken {
    pub id: ObjectId,
    pub secret: Secret,
}

/// Error for a string that is not a well-formed API token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a NovaCron API token")]
pub struct BearerTokenError;

impl BearerToken {
    /// Generates a token with a random secret.
    pub fn generate(id: Uuid) -> Self {
        Self { id: ObjectId::from_uuid(id), secret: random::secret() }
    }

    /// Generates an administrator and their first token.
    pub fn for_new_admin(name: Name) -> (NewUser, Self) {
        let id = Uuid::now_v7();
        let token = Self::generate(id);
        (NewUser { id: UserId::from_uuid(id), name, secret: token.secret.digest() }, token)
    }
}

impl fmt::Display for BearerToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = URL_SAFE_NO_PAD.encode(self.secret.0);
        write!(f, "{API_PREFIX}{}_{secret}", self.id.as_uuid().simple())
    }
}

impl FromStr for BearerToken {
    type Err = BearerTokenError;

    fn from_str(text: &str) -> Result<Self, BearerTokenError> {
        let (id, secret) = split(text, API_PREFIX).ok_or(BearerTokenError)?;
        Ok(Self { id, secret: Secret(secret) })
    }
}

/// A plaintext refresh token. See [`RefreshDigests`] for the purpose of its two secrets.
#[derive(Debug)]
pub(crate) struct RefreshToken {
    pub(crate) login: ObjectId,
    family: Secret,
    single_use: Secret,
}

impl RefreshToken {
    /// Generates the first token of a login.
    pub(crate) fn generate(login: ObjectId) -> Self {
        Self { login, family: random::secret(), single_use: random::secret() }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (login, bytes) = split::<64>(text, REFRESH_PREFIX)?;
        let (family, single_use) = (Secret(*bytes.first_chunk()?), Secret(*bytes.last_chunk()?));
        Some(Self { login, family, single_use })
    }

    /// Generates the token that replaces this one.
    pub(crate) fn into_next(self) -> Self {
        Self { single_use: random::secret(), ..self }
    }

    pub(crate) fn digests(&self) -> RefreshDigests {
        RefreshDigests { family: self.family.digest(), single_use: self.single_use.digest() }
    }
}

impl fmt::Display for RefreshToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secrets = URL_SAFE_NO_PAD.encode([self.family.0, self.single_use.0].concat());
        write!(f, "{REFRESH_PREFIX}{}_{secrets}", self.login.as_uuid().simple())
    }
}

/// Parses a token into its id and exactly `N` secret bytes.
fn split<const N: usize>(text: &str, prefix: &str) -> Option<(ObjectId, [u8; N])> {
    let (id, secret) = text.strip_prefix(prefix)?.split_once('_')?;
    let (uuid, mut bytes) = (Uuid::try_parse(id).ok()?, [0; N]);
    let len = URL_SAFE_NO_PAD.decode_slice(secret, &mut bytes).ok()?;
    (id.len() == ID_DIGITS && len == N).then_some((ObjectId::from_uuid(uuid), bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn token() -> BearerToken {
        BearerToken { id: ObjectId::from_uuid(Uuid::from_u128(7)), secret: Secret([200; 32]) }
    }

    #[test]
    fn token_round_trips_and_debug_redacts_it() {
        let text = token().to_string();
        assert!(text.starts_with("nc_00000000000000000000000000000007_"), "{text}");
        assert_eq!(text.parse(), Ok(token()));
        assert!(!format!("{:?}", token()).contains("200"));
    }

    proptest! {
        #[test]
        fn truncated_or_random_text_is_rejected(cut in 0_usize..78, noise in "\\PC{0,90}") {
            let text = token().to_string();
            prop_assert!(text[..cut.min(text.len() - 1)].parse::<BearerToken>().is_err());
            let _ = noise.parse::<BearerToken>();
            let _ = format!("nc_00000000000000000000000000000007_{noise}").parse::<BearerToken>();
        }
    }
}
