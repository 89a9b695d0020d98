//! Site credentials, with which a person on site works on its hosts without the control plane.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Digest, Name};

/// The secret of a site credential: 128 random bits, short enough to be typed from paper.
///
/// Its text is eight groups of four hexadecimal digits. Parsing ignores case, dashes and spaces.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("SiteSecret(..)")]
pub struct SiteSecret(pub u128);

/// Error parsing a [`SiteSecret`]. It does not repeat the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a site credential has 32 hexadecimal digits")]
pub struct SiteSecretError;

/// A site credential as the site's hosts know it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredCredential {
    pub name: Name,
    /// See [`SiteSecret::digest`].
    pub digest: Digest,
}

impl SiteSecret {
    /// Returns the hash that is stored in place of the secret. A random secret of this length needs
    /// no salt or slow hash.
    pub fn digest(&self) -> Digest {
        Digest(blake3::derive_key("novacron site credential", &self.0.to_be_bytes()))
    }
}

impl fmt::Display for SiteSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups = (0..8).rev().map(|at| format!("{:04x}", (self.0 >> (16 * at)) & 0xffff));
        f.write_str(&Vec::from_iter(groups).join("-"))
    }
}

impl FromStr for SiteSecret {
    type Err = SiteSecretError;

    fn from_str(text: &str) -> Result<Self, SiteSecretError> {
        let digits = text.replace(['-', ' '], "");
        if digits.len() != 32 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(SiteSecretError);
        }
        u128::from_str_radix(&digits, 16).map(Self).map_err(|_| SiteSecretError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_may_be_typed_in_any_case_and_grouping() {
        let secret = SiteSecret(0x0001_0203_0405_0607_0809_0a0b_0c0d_0e0f);
        let text = secret.to_string();
        assert_eq!(text, "0001-0203-0405-0607-0809-0a0b-0c0d-0e0f");
        for typed in [text.to_uppercase(), text.replace('-', " "), text.replace('-', "")] {
            assert_eq!(typed.parse::<SiteSecret>().unwrap().digest(), secret.digest());
        }
        for typed in [String::new(), text.replacen('0', "", 1), text.replacen('0', "+", 1)] {
            assert!(typed.parse::<SiteSecret>().is_err(), "{typed}");
        }
    }
}
