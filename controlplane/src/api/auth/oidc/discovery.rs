//! Fetches and caches the provider's endpoints and signing keys (OpenID Connect Discovery 1.0).

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, StatusCode, header};
use jsonwebtoken::jwk::Jwk;
use oauth2::{AuthUrl, DeviceAuthorizationUrl, TokenUrl};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::error::OidcError;
use crate::outbound::Outbound;

/// How long metadata is cached, and so how long a key that the provider withdrew stays trusted.
pub(super) const CACHE_TTL: Duration = Duration::from_secs(600);
/// How long a failed fetch is cached, so that login attempts do not flood a failing provider.
const REFETCH_INTERVAL: Duration = Duration::from_secs(2);

/// The provider's discovery document and signing keys.
#[derive(Debug, Deserialize)]
pub(super) struct ProviderMetadata {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: AuthUrl,
    pub(super) token_endpoint: TokenUrl,
    pub(super) device_authorization_endpoint: Option<DeviceAuthorizationUrl>,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    #[serde(skip)]
    pub(super) keys: Vec<Jwk>,
}

#[derive(Deserialize)]
struct KeyList {
    keys: Vec<Value>,
}

/// The result of the latest fetch of the provider's metadata.
#[derive(Debug)]
pub(super) struct CachedMetadata {
    /// Monotonic time at which the fetch ended.
    pub(super) at: Duration,
    /// The metadata, or the message of the error.
    pub(super) result: Result<Arc<ProviderMetadata>, String>,
}

impl CachedMetadata {
    pub(super) fn is_fresh(&self, now: Duration, age_max: Duration) -> bool {
        now < self.at + if self.result.is_ok() { age_max } else { REFETCH_INTERVAL }
    }
}

/// Fetches the metadata of `issuer`. Blocks.
pub(super) fn discover(http: &Outbound, issuer: &str) -> Result<ProviderMetadata, OidcError> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let mut metadata: ProviderMetadata = get_json(http, &url, None)?;
    if metadata.issuer != issuer {
        let message =
            format!("`oidc.issuer` is {issuer:?}, but the provider's is {:?}", metadata.issuer);
        return Err(OidcError::Provider(message));
    }
    // Ignore keys of unknown types (RFC 7517 section 5).
    let KeyList { keys } = get_json(http, &metadata.jwks_uri, None)?;
    metadata.keys = keys.into_iter().filter_map(|key| serde_json::from_value(key).ok()).collect();
    Ok(metadata)
}

/// Fetches a JSON document from the provider. Blocks.
pub(super) fn get_json<T: DeserializeOwned>(
    http: &Outbound,
    url: &str,
    bearer: Option<&str>,
) -> Result<T, OidcError> {
    let failure = |cause: String| OidcError::Provider(format!("cannot fetch {url}: {cause}"));
    let mut request = Request::get(url).header(header::ACCEPT, "application/json");
    if let Some(token) = bearer {
        request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
    }
    let request = request.body(Vec::new()).map_err(|error| failure(error.to_string()))?;
    let response = http.send_blocking(request)?;
    if response.status() != StatusCode::OK {
        return Err(failure(format!("HTTP status {}", response.status())));
    }
    serde_json::from_slice(response.body()).map_err(|error| failure(error.to_string()))
}
