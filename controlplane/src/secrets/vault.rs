//! Client for Vault's [transit engine](https://developer.hashicorp.com/vault/api-docs/secret/transit).

use std::fmt::Display;

use axum::http::Request;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use novacron_protocol::identity::secret::SymmetricKey;
use serde_json::{Value, json};

use super::error::KeyringError;
use super::key_file::decode_key;
use crate::config::VaultConfig;
use crate::outbound::Outbound;

/// Wraps and unwraps data keys with a root key that never leaves Vault.
#[derive(Debug)]
pub(super) struct VaultTransit {
    config: VaultConfig,
    http: Outbound,
}

impl VaultTransit {
    pub(super) fn new(config: &VaultConfig) -> Result<Self, KeyringError> {
        let http = Outbound::new(config.ca_file.as_deref()).map_err(failed)?;
        Ok(Self { config: config.clone(), http })
    }

    pub(super) async fn wrap_key(&self, key: &SymmetricKey) -> Result<String, KeyringError> {
        let body = json!({ "plaintext": STANDARD.encode(key.0) });
        let reply = self.post(&format!("encrypt/{}", self.config.key), &body).await?;
        let ciphertext = reply["data"]["ciphertext"].as_str();
        let ciphertext = ciphertext.ok_or_else(|| failed("the response has no ciphertext"))?;
        // A token that may only encrypt would otherwise go unnoticed until all members restart.
        if self.unwrap_key(ciphertext).await? != *key {
            return Err(failed("decryption returned a different key"));
        }
        Ok(ciphertext.to_owned())
    }

    pub(super) async fn unwrap_key(&self, ciphertext: &str) -> Result<SymmetricKey, KeyringError> {
        let body = json!({ "ciphertext": ciphertext });
        let reply = self.post(&format!("decrypt/{}", self.config.key), &body).await?;
        let key = reply["data"]["plaintext"].as_str().and_then(decode_key);
        key.ok_or_else(|| failed("the response has no key"))
    }

    /// Creates a new version of the root key. Older versions still decrypt.
    pub(super) async fn rotate(&self) -> Result<(), KeyringError> {
        self.post(&format!("keys/{}/rotate", self.config.key), &json!({})).await.map(drop)
    }

    async fn post(&self, path: &str, body: &Value) -> Result<Value, KeyringError> {
        let VaultConfig { address, token_file, mount, .. } = &self.config;
        // Read the token each time, so that Vault Agent can replace it.
        let token = tokio::fs::read_to_string(token_file)
            .await
            .map_err(|error| failed(format!("cannot read {}: {error}", token_file.display())))?;
        let request = Request::post(format!("{}/v1/{mount}/{path}", address.trim_end_matches('/')))
            .header("x-vault-token", token.trim())
            .header("content-type", "application/json")
            .body(body.to_string().into_bytes())
            .map_err(failed)?;
        let response = self.http.send(request).await.map_err(failed)?;
        let reply: Value = serde_json::from_slice(response.body()).unwrap_or_default();
        if !response.status().is_success() {
            let (status, errors) = (response.status(), &reply["errors"]);
            return Err(failed(format!("{mount}/{path} returned {status}: {errors}")));
        }
        Ok(reply)
    }
}

fn failed(cause: impl Display) -> KeyringError {
    KeyringError::Vault(cause.to_string())
}
