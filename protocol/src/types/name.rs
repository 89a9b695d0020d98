//! Validated resource names and labels.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// Longest name of a VM, host, image, user or cluster: one DNS label (RFC 1035 section 2.3.4).
pub const NAME_LEN_MAX: usize = 63;
/// Maximum number of labels on an object.
pub const LABELS_MAX: usize = 32;
/// Maximum length of a label key or value, in bytes.
pub const LABEL_LEN_MAX: usize = 63;
/// Maximum total size of an object's label keys and values, in bytes.
pub const LABELS_BYTES_MAX: usize = 1024;

/// A DNS label: 1 to 63 lower-case letters, digits and hyphens, no hyphen at either end
/// (RFC 1123 section 2.1). Safe as a file name, host name, XML text and URL path segment.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Serialize, Deserialize)]
#[serde(try_from = "String")]
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, pattern = "^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?$")]
pub struct Name(Arc<str>);

/// Error parsing a [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a name must not be empty")]
    Empty,
    #[error("a name must have at most {NAME_LEN_MAX} characters, not {0}")]
    TooLong(usize),
    #[error("a name may contain only lower-case letters, digits and inner hyphens, not {0:?}")]
    BadCharacter(char),
}

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Name {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        if text.is_empty() {
            return Err(NameError::Empty);
        }
        if text.len() > NAME_LEN_MAX {
            return Err(NameError::TooLong(text.chars().count()));
        }
        let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        if let Some(bad) = text.chars().find(|c| !inner(*c)) {
            return Err(NameError::BadCharacter(bad));
        }
        if text.starts_with('-') || text.ends_with('-') {
            return Err(NameError::BadCharacter('-'));
        }
        Ok(Self(text.into()))
    }
}

impl FromStr for Name {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        Self::try_from(text.to_owned())
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl<C> Decode<C> for Name {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let text = String::decode(decoder)?;
        Self::try_from(text).map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}
bincode::impl_borrow_decode!(Name);

/// Key-value pairs for selectors and placement, sorted by key.
#[derive(Clone, Default, PartialEq, Eq, Encode, Deserialize, utoipa::ToSchema)]
#[serde(try_from = "BTreeMap<String, String>")]
#[schema(value_type = BTreeMap<String, String>)]
pub struct Labels(Arc<[LabelPair]>);

/// A key and its value. Pairs are sorted by key; a map would take ten times the memory.
type LabelPair = (Box<str>, Box<str>);

/// Error validating [`Labels`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LabelError {
    #[error("an object can have at most {LABELS_MAX} labels, not {0}")]
    TooMany(usize),
    #[error(
        "a label key must have 1 to {LABEL_LEN_MAX} letters, digits, `-`, `_`, `.` or `/`, \
         not {0:?}"
    )]
    BadKey(String),
    #[error(
        "a label value must have at most {LABEL_LEN_MAX} letters, digits, `-`, `_`, `.`, `/` \
         or `:`, not {0:?}"
    )]
    BadValue(String),
    #[error("an object's labels must total at most {LABELS_BYTES_MAX} characters, not {0}")]
    TooLong(usize),
    #[error("a label must have the form key=value, not {0:?}")]
    NoEquals(String),
}

impl Labels {
    /// Validates key-value pairs.
    ///
    /// # Errors
    /// If a key or value is invalid, or the labels exceed the count or size limit.
    pub fn parse(pairs: BTreeMap<String, String>) -> Result<Self, LabelError> {
        if pairs.len() > LABELS_MAX {
            return Err(LabelError::TooMany(pairs.len()));
        }
        let bytes = pairs.iter().map(|(key, value)| key.len() + value.len()).sum();
        if bytes > LABELS_BYTES_MAX {
            return Err(LabelError::TooLong(bytes));
        }
        let plain = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        for (key, value) in &pairs {
            if key.is_empty() || key.len() > LABEL_LEN_MAX || !key.chars().all(plain) {
                return Err(LabelError::BadKey(key.chars().take(64).collect()));
            }
            if value.len() > LABEL_LEN_MAX || !value.chars().all(|c| plain(c) || c == ':') {
                return Err(LabelError::BadValue(value.chars().take(64).collect()));
            }
        }
        if pairs.is_empty() {
            return Ok(Self::default());
        }
        Ok(Self(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect()))
    }

    /// Parses labels from `key=value` strings.
    ///
    /// # Errors
    /// If a string lacks `=`, or [`Self::parse`] fails.
    pub fn from_pairs<'a>(pairs: impl IntoIterator<Item = &'a str>) -> Result<Self, LabelError> {
        let split = |pair: &str| match pair.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(LabelError::NoEquals(pair.chars().take(64).collect())),
        };
        Self::parse(pairs.into_iter().map(split).collect::<Result<_, _>>()?)
    }

    /// Returns these labels with `key` set to a valid `value`, or without it. The last of the others give
    /// way if the limits leave no room.
    #[must_use]
    pub fn with(&self, key: &'static str, value: Option<&str>) -> Self {
        if self.value(key) == value {
            return self.clone();
        }
        let mut others = BTreeMap::from(self.clone());
        others.remove(key);
        loop {
            let pairs =
                others.clone().into_iter().chain(value.map(|it| (key.to_owned(), it.to_owned())));
            match Self::parse(pairs.collect()) {
                Err(_) if others.pop_last().is_some() => {}
                result => return result.unwrap_or_default(),
            }
        }
    }

    pub fn value(&self, key: &str) -> Option<&str> {
        self.iter().find(|(own, _)| *own == key).map(|(_, value)| value)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&**key, &**value))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the first label of `self` that is missing from `other` or has a different value
    /// there.
    pub fn first_missing_in(&self, other: &Self) -> Option<(&str, &str)> {
        self.iter().find(|(key, value)| other.value(key) != Some(value))
    }
}

impl TryFrom<BTreeMap<String, String>> for Labels {
    type Error = LabelError;

    fn try_from(pairs: BTreeMap<String, String>) -> Result<Self, LabelError> {
        Self::parse(pairs)
    }
}

impl From<Labels> for BTreeMap<String, String> {
    fn from(labels: Labels) -> Self {
        labels.iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }
}

impl Serialize for Labels {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl fmt::Debug for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Labels").field(&self.iter().collect::<BTreeMap<_, _>>()).finish()
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, (key, value)) in self.iter().enumerate() {
            write!(f, "{}{key}={value}", if at == 0 { "" } else { "," })?;
        }
        Ok(())
    }
}

impl<C> Decode<C> for Labels {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let pairs = BTreeMap::decode(decoder)?;
        Self::parse(pairs).map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}
bincode::impl_borrow_decode!(Labels);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_dns_labels() {
        for valid in ["a", "web1", "a-b", &"x".repeat(63)] {
            assert_eq!(valid.parse::<Name>().map(|name| name.0), Ok(valid.into()));
        }
        for bad in ["", "-a", "a-", "Web", "a_b", "a/b", "../x", "a b", "ä", "a\0", &"x".repeat(64)]
        {
            assert!(bad.parse::<Name>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn labels_reject_invalid_characters() {
        assert!(Labels::from_pairs(["zone=a", "rack/row=3"]).is_ok());
        for bad in ["zone", "=a", "zo ne=a", "zone=<x>"] {
            assert!(Labels::from_pairs([bad]).is_err(), "{bad}");
        }
    }
}
