//! Network addresses that may contain a DNS name.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};

use crate::types::name::Name;
use crate::types::repr::serde_as_text;

/// Longest DNS name in text form (RFC 1035 section 2.3.4).
const DNS_NAME_LEN_MAX: usize = 253;

/// An IP address or DNS name with a port, such as `cp1.example.org:7410`. Encoded as text.
#[derive(Clone, PartialEq, Eq)]
pub struct DialAddress(DialTarget);

#[derive(Clone, PartialEq, Eq)]
enum DialTarget {
    Ip(SocketAddr),
    Dns { name: String, port: u16 },
}

/// Error parsing a [`DialAddress`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "expected a DNS name or IP address with a port, such as cp1.example.org:7410, \
     192.0.2.1:7410 or [2001:db8::1]:7410"
)]
pub struct DialAddressError;

impl DialAddress {
    /// Returns the socket address, or `None` for a DNS name.
    pub fn literal(&self) -> Option<SocketAddr> {
        match self.0 {
            DialTarget::Ip(addr) => Some(addr),
            DialTarget::Dns { .. } => None,
        }
    }

    /// Returns the DNS name in lower case without a trailing dot, or `None` for an IP address.
    pub fn dns_name(&self) -> Option<&str> {
        match &self.0 {
            DialTarget::Ip(_) => None,
            DialTarget::Dns { name, .. } => Some(name),
        }
    }

    pub fn port(&self) -> u16 {
        match self.0 {
            DialTarget::Ip(addr) => addr.port(),
            DialTarget::Dns { port, .. } => port,
        }
    }
}

impl From<SocketAddr> for DialAddress {
    fn from(addr: SocketAddr) -> Self {
        Self(DialTarget::Ip(addr))
    }
}

impl<I: Into<IpAddr>> From<(I, u16)> for DialAddress {
    fn from(parts: (I, u16)) -> Self {
        Self(DialTarget::Ip(parts.into()))
    }
}

impl FromStr for DialAddress {
    type Err = DialAddressError;

    fn from_str(text: &str) -> Result<Self, DialAddressError> {
        if let Ok(addr) = text.parse() {
            return Ok(Self(DialTarget::Ip(addr)));
        }
        let (name, port) = text.rsplit_once(':').ok_or(DialAddressError)?;
        let port = port.parse().map_err(|_| DialAddressError)?;
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        // A numeric last label indicates a mistyped IPv4 address (RFC 1123 section 2.1).
        let last = name.rsplit('.').next().unwrap_or_default();
        let is_valid = name.len() <= DNS_NAME_LEN_MAX
            && name.split('.').all(|label| label.parse::<Name>().is_ok())
            && !last.bytes().all(|byte| byte.is_ascii_digit());
        is_valid.then_some(Self(DialTarget::Dns { name, port })).ok_or(DialAddressError)
    }
}

impl fmt::Display for DialAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            DialTarget::Ip(addr) => write!(f, "{addr}"),
            DialTarget::Dns { name, port } => write!(f, "{name}:{port}"),
        }
    }
}

impl fmt::Debug for DialAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Encode for DialAddress {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.to_string().encode(encoder)
    }
}

impl<C> Decode<C> for DialAddress {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let text = String::decode(decoder)?;
        Self::from_str(&text).map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}
bincode::impl_borrow_decode!(DialAddress);
serde_as_text!(DialAddress);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_ip_addresses_are_parsed() {
        for text in ["cp.example.org:7410", "cp1:1", "192.0.2.1:7410", "[2001:db8::1]:7410"] {
            assert_eq!(DialAddress::from_str(text).unwrap().to_string(), text);
        }
        let address = DialAddress::from_str("CP.Example.org.:7410").unwrap();
        assert_eq!((address.dns_name(), address.port()), (Some("cp.example.org"), 7410));
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let long = format!("{}org:1", "a.".repeat(126));
        for text in ["cp", ":1", "cp:65536", "a..b:1", "10.0.1:1", "::1:1", "https://cp:1", &long] {
            assert_eq!(DialAddress::from_str(text), Err(DialAddressError), "{text}");
        }
    }
}
