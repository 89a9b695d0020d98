//! Bearer tokens.

/// An API token or a login's access token. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("BearerToken(..)")]
pub struct BearerToken(String);

impl BearerToken {
    /// Returns `None` if `text` is empty, or has characters that a header cannot hold.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
        plain.then(|| Self(text.to_owned()))
    }

    /// The value of the `Authorization` header.
    pub fn header(&self) -> String {
        format!("Bearer {}", self.0)
    }
}
