//! Names of things on a host, such as bridges and pools.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::name::NAME_LEN_MAX;

/// Name of a host-defined object such as a bridge, libvirt network or CPU model: 1 to 63 letters,
/// digits, `.`, `_` and `-`, starting with a letter or digit.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$")]
pub struct LocalName(Arc<str>);

/// Error parsing a [`LocalName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "must have 1 to {NAME_LEN_MAX} letters, digits, `.`, `_` or `-`, a letter or digit first, not {0:?}"
)]
pub struct LocalNameError(String);

impl LocalName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for LocalName {
    type Error = LocalNameError;

    fn try_from(text: String) -> Result<Self, LocalNameError> {
        let plain = |b: u8| b.is_ascii_alphanumeric() || b"._-".contains(&b);
        let begins = text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
        match begins && text.len() <= NAME_LEN_MAX && text.bytes().all(plain) {
            true => Ok(Self(text.into())),
            false => Err(LocalNameError(text.chars().take(NAME_LEN_MAX + 1).collect())),
        }
    }
}

impl FromStr for LocalName {
    type Err = LocalNameError;

    fn from_str(text: &str) -> Result<Self, LocalNameError> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for LocalName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
