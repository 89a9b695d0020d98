//! Access tokens: short-lived JWTs (RFC 7519) that name a login and carry no permissions.

mod provider;

use std::collections::HashMap;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::login::ACCESS_TOKEN_TTL;
use novacron_protocol::{ClusterId, Digest, ObjectId, Timestamp, UserId};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};

use crate::api::http::ApiError;
use crate::secrets::{Keyring, SealPurpose};

pub(crate) use provider::install_provider;

const ISSUER: &str = "novacron";
/// Maximum length of an access token in bytes, about twice the length of those issued.
const TOKEN_BYTES_MAX: usize = 1024;
/// Number of verified tokens, at 72 bytes each, at which the cache is cleared.
const CACHED_TOKENS_MAX: usize = 10_000;

#[derive(Serialize, Deserialize)]
struct AccessClaims {
    iss: String,
    aud: ClusterId,
    sub: UserId,
    /// Id of the login.
    sid: ObjectId,
    /// Expiry in seconds since 1970.
    exp: u64,
}

/// Signs access tokens with the cluster's current key.
pub(crate) struct AccessTokenSigner {
    cluster: ClusterId,
    key_id: ObjectId,
    key: EncodingKey,
}

impl AccessTokenSigner {
    /// Decrypts the current key of `state`, which must have one.
    pub(crate) async fn load(state: &State, keyring: &Keyring) -> Result<Self, ApiError> {
        let found = state.cluster().zip(state.access_token_keys().current.as_ref());
        let (cluster, key) =
            found.ok_or_else(|| ApiError::internal("no key signs access tokens"))?;
        let pkcs8 = keyring.open(SealPurpose::SigningKey, &key.private).await?;
        Ok(Self { cluster: cluster.id, key_id: key.id, key: EncodingKey::from_ed_der(&pkcs8) })
    }

    pub(crate) fn sign(
        &self,
        user: UserId,
        login: ObjectId,
        now: Timestamp,
    ) -> Result<String, ApiError> {
        let mut header = Header::new(Algorithm::EdDSA);
        header.kid = Some(self.key_id.to_string());
        let (iss, exp) = (ISSUER.to_owned(), (now + ACCESS_TOKEN_TTL).0 / 1000);
        let claims = AccessClaims { iss, aud: self.cluster, sub: user, sid: login, exp };
        jsonwebtoken::encode(&header, &claims, &self.key).map_err(ApiError::internal)
    }
}

/// The reason why an access token was refused. The messages never quote the token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum AccessTokenError {
    #[error("the token is malformed")]
    Malformed,
    #[error("the access token has an unknown or retired signing key")]
    UnknownKey,
    #[error("the access token has the wrong algorithm")]
    Algorithm,
    #[error("the access token has an invalid signature")]
    Signature,
    #[error("the access token has the wrong issuer or audience")]
    Audience,
    #[error("the access token has expired")]
    Expired,
}

/// Verifies access tokens. Caches valid signatures, each of which costs as much as a small request.
#[derive(Debug, Default)]
pub(super) struct AccessTokenVerifier {
    by_digest: RwLock<HashMap<[u8; 32], SignedToken>>,
}

/// The content of an access token whose signature, issuer and audience are valid.
#[derive(Debug, Clone, Copy)]
struct SignedToken {
    key: ObjectId,
    login: ObjectId,
    expires_at: Timestamp,
}

impl AccessTokenVerifier {
    /// Returns the id of the token's login, which may have been revoked.
    pub(super) fn verify(
        &self,
        state: &State,
        text: &str,
        now: Timestamp,
    ) -> Result<ObjectId, AccessTokenError> {
        if text.len() > TOKEN_BYTES_MAX {
            return Err(AccessTokenError::Malformed);
        }
        let digest = Digest::of(text.as_bytes()).0;
        let cached = self.by_digest.read().get(&digest).copied();
        let token = cached.map_or_else(|| decode(state, text, now), Ok)?;
        if token.expires_at <= now {
            return Err(AccessTokenError::Expired);
        }
        state.access_token_keys().public(token.key, now).ok_or(AccessTokenError::UnknownKey)?;
        if cached.is_none() {
            let mut cache = self.by_digest.write();
            if cache.len() >= CACHED_TOKENS_MAX {
                cache.clear();
            }
            cache.insert(digest, token);
        }
        Ok(token.login)
    }
}

fn decode(state: &State, text: &str, now: Timestamp) -> Result<SignedToken, AccessTokenError> {
    let header = jsonwebtoken::decode_header(text).map_err(|_| AccessTokenError::Malformed)?;
    let key: ObjectId =
        header.kid.and_then(|id| id.parse().ok()).ok_or(AccessTokenError::Malformed)?;
    let found = state.cluster().zip(state.access_token_keys().public(key, now));
    let (cluster, public) = found.ok_or(AccessTokenError::UnknownKey)?;
    let mut validation = Validation::new(Algorithm::EdDSA);
    validation.set_issuer(&[ISSUER]);
    validation.set_audience(&[cluster.id]);
    // The caller checks the expiry, because it must also do so for cached tokens.
    validation.validate_exp = false;
    let decoded =
        jsonwebtoken::decode::<AccessClaims>(text, &DecodingKey::from_ed_der(public), &validation);
    let decoded = decoded.map_err(|error| match error.kind() {
        ErrorKind::InvalidAlgorithm => AccessTokenError::Algorithm,
        ErrorKind::InvalidSignature => AccessTokenError::Signature,
        ErrorKind::InvalidAudience | ErrorKind::InvalidIssuer => AccessTokenError::Audience,
        _ => AccessTokenError::Malformed,
    })?;
    let expires_at = Timestamp(decoded.claims.exp.saturating_mul(1000));
    Ok(SignedToken { key, login: decoded.claims.sid, expires_at })
}
