//! IP prefixes and address ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

use crate::types::repr::serde_as_text;

/// Error parsing a [`Cidr`] or an [`AddressRange`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum IpParseError {
    #[error("must be a prefix such as 10.0.0.0/24 or fd00::/64")]
    Prefix,
    #[error("has host bits set; did you mean {0}?")]
    HostBits(Cidr),
    #[error("must be an address or an ascending range such as 10.0.0.2-10.0.0.49")]
    Range,
}

/// An IPv4 or IPv6 prefix without host bits, such as `10.0.0.0/24` (RFC 4632).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
#[schema(value_type = String, format = "cidr", example = "10.0.0.0/24")]
#[derive(derive_more::Display)]
pub struct Cidr(IpNet);

impl Cidr {
    /// Returns the prefix of `prefix_len` bits that contains `address`, if that length is valid.
    pub fn around(address: IpAddr, prefix_len: u8) -> Option<Self> {
        IpNet::new(address, prefix_len).ok().map(|net| Self(net.trunc()))
    }

    /// Returns the lowest address.
    pub fn network(self) -> IpAddr {
        self.0.network()
    }

    pub fn netmask(self) -> IpAddr {
        self.0.netmask()
    }

    pub fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    pub fn is_ipv4(self) -> bool {
        self.network().is_ipv4()
    }

    pub fn contains(self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.network()) || other.contains(self.network())
    }

    /// Returns all addresses but the lowest and highest. The prefix must have at least four.
    pub fn usable(self) -> AddressRange {
        AddressRange { first: offset(self.network(), 1), last: offset(self.0.broadcast(), -1) }
    }
}

impl From<IpAddr> for Cidr {
    fn from(address: IpAddr) -> Self {
        Self(address.into())
    }
}

impl FromStr for Cidr {
    type Err = IpParseError;

    fn from_str(text: &str) -> Result<Self, IpParseError> {
        let net: IpNet = text.parse().map_err(|_| IpParseError::Prefix)?;
        let cidr = Self(net.trunc());
        if cidr.0 == net { Ok(cidr) } else { Err(IpParseError::HostBits(cidr)) }
    }
}

serde_as_text!(Cidr);

/// An inclusive range of addresses such as `10.0.0.2-10.0.0.49`, or a single address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AddressRange {
    pub first: IpAddr,
    pub last: IpAddr,
}

impl AddressRange {
    pub fn contains(self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    /// Returns the number of addresses, saturating at `u64::MAX`.
    pub fn count(self) -> u64 {
        let distance = bits(self.last).saturating_sub(bits(self.first));
        u64::try_from(distance).unwrap_or(u64::MAX).saturating_add(1)
    }
}

impl From<IpAddr> for AddressRange {
    fn from(address: IpAddr) -> Self {
        Self { first: address, last: address }
    }
}

impl FromStr for AddressRange {
    type Err = IpParseError;

    fn from_str(text: &str) -> Result<Self, IpParseError> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (first.parse::<IpAddr>(), last.parse::<IpAddr>()) {
            (Ok(first), Ok(last)) if first <= last && first.is_ipv4() == last.is_ipv4() => {
                Ok(Self { first, last })
            }
            _ => Err(IpParseError::Range),
        }
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first == self.last {
            true => self.first.fmt(f),
            false => write!(f, "{}-{}", self.first, self.last),
        }
    }
}

serde_as_text!(AddressRange);

/// Returns the address `by` positions after `address`, saturating within its family.
pub fn offset(address: IpAddr, by: i32) -> IpAddr {
    match address {
        IpAddr::V4(it) => Ipv4Addr::from_bits(it.to_bits().saturating_add_signed(by)).into(),
        IpAddr::V6(it) => Ipv6Addr::from_bits(it.to_bits().saturating_add_signed(by.into())).into(),
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(it) => it.to_bits().into(),
        IpAddr::V6(it) => it.to_bits(),
    }
}
