//! Untrusted information reported by the QEMU guest agent.

use std::net::IpAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::limits::{GUEST_ADDRESSES_MAX, GUEST_TEXT_LEN_MAX};

/// Host name, OS and IP addresses reported by the guest agent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[derive(Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GuestIdentity {
    pub hostname: Option<String>,
    /// Operating system, such as `Debian GNU/Linux 13 (trixie)`.
    pub os: Option<String>,
    /// IP addresses, excluding loopback and link-local ones.
    #[schema(value_type = Vec<String>)]
    pub addresses: Vec<IpAddr>,
}

impl GuestIdentity {
    /// Sanitizes the values reported by a guest agent. Truncates the names and removes their
    /// control characters. Drops loopback and link-local addresses.
    pub fn identity(hostname: &str, os: &str, addresses: impl IntoIterator<Item = IpAddr>) -> Self {
        let is_link_local = |address: &IpAddr| match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        let is_routable = |address: &IpAddr| !address.is_loopback() && !is_link_local(address);
        let addresses = addresses.into_iter().filter(is_routable).take(GUEST_ADDRESSES_MAX);
        Self { hostname: clean(hostname), os: clean(os), addresses: addresses.collect() }
    }
}

fn clean(text: &str) -> Option<String> {
    let text: String = text.chars().filter(|c| !c.is_control()).take(GUEST_TEXT_LEN_MAX).collect();
    Some(text.trim().to_owned()).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_guest_data_is_truncated_and_sanitized() {
        let endless = (1..=u32::MAX).map(|n| IpAddr::from((0x0a00_0000 + n).to_be_bytes()));
        let identity =
            GuestIdentity::identity("\u{1b}]0;root\u{7}web\n", &"ä".repeat(1 << 20), endless);
        assert_eq!(identity.hostname.as_deref(), Some("]0;rootweb"));
        assert_eq!(identity.os.unwrap().chars().count(), GUEST_TEXT_LEN_MAX);
        assert_eq!(identity.addresses.len(), GUEST_ADDRESSES_MAX);
        let own = ["127.0.0.1", "::1", "169.254.1.1", "fe80::1", "2001:db8::1"];
        let identity = GuestIdentity::identity(" \t", "", own.map(|text| text.parse().unwrap()));
        let addresses = vec!["2001:db8::1".parse().unwrap()];
        assert_eq!(identity, GuestIdentity { addresses, ..GuestIdentity::default() });
    }
}
