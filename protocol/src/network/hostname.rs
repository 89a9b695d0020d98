//! Host names of guests.

use std::fmt;
use std::str::FromStr;

use crate::limits::GUEST_TEXT_LEN_MAX;
use crate::types::repr::serde_as_text;

/// A guest's short or fully qualified host name (RFC 1123 section 2.1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestHostname(String);

/// Error parsing a [`GuestHostname`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("must be a host name such as `web1` or `web1.example.org`")]
pub struct GuestHostnameError;

impl GuestHostname {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for GuestHostname {
    type Err = GuestHostnameError;

    fn from_str(text: &str) -> Result<Self, GuestHostnameError> {
        let text = text.strip_suffix('.').unwrap_or(text);
        let is_label = |label: &str| {
            (1..=63).contains(&label.len())
                && label.trim_matches('-') == label
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let is_valid = text.len() <= GUEST_TEXT_LEN_MAX && text.split('.').all(is_label);
        is_valid.then(|| Self(text.to_owned())).ok_or(GuestHostnameError)
    }
}

impl fmt::Display for GuestHostname {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

serde_as_text!(GuestHostname);
