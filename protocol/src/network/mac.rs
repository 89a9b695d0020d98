//! MAC addresses of guests.

use std::fmt;
use std::str::FromStr;

use crate::types::repr::serde_as_text;
use crate::{Digest, VmId};

/// A unicast MAC address such as `52:54:00:12:34:56`. The prefix `fe` is reserved by libvirt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, utoipa::ToSchema)]
#[schema(value_type = String,
        pattern = "^([0-9a-eA-E][02468aceACE]|[fF][02468acAC])(:[0-9a-fA-F]{2}){5}$",
        example = "52:54:00:12:34:56")]
pub struct MacAddress([u8; 6]);

/// Error parsing a [`MacAddress`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("must be a unicast MAC address such as 52:54:00:12:34:56, not {0:?}")]
pub struct MacAddressError(String);

impl MacAddress {
    /// Derives the default MAC address of NIC `index` of `vm`. It is stable and locally
    /// administered (IEEE 802). With 40 hashed bits, the chance of a collision among 50,000 VMs is
    /// 1 in 900.
    pub fn for_nic(vm: VmId, index: usize) -> Self {
        let mut seed = vm.as_bytes().to_vec();
        seed.extend((index as u64).to_le_bytes());
        let [first, second, third, fourth, fifth, ..] = Digest::of(&seed).0;
        Self([LOCAL_PREFIX, first, second, third, fourth, fifth])
    }

    pub const fn octets(self) -> [u8; 6] {
        self.0
    }

    /// Creates an address from its octets, in the order of transmission.
    ///
    /// # Errors
    /// If the address is zero or multicast, or has the prefix of libvirt's tap devices.
    pub fn from_bytes(bytes: [u8; 6]) -> Result<Self, MacAddressError> {
        let address = Self(bytes);
        let is_multicast = bytes[0] & MULTICAST_BIT != 0;
        match is_multicast || bytes[0] == TAP_PREFIX || bytes == [0; 6] {
            true => Err(MacAddressError(address.to_string())),
            false => Ok(address),
        }
    }
}

const MULTICAST_BIT: u8 = 0b01;

/// First byte of generated MAC addresses, as in QEMU. It has the locally administered bit set.
const LOCAL_PREFIX: u8 = 0x52;

/// First byte of the MAC addresses that libvirt assigns to host-side tap devices.
const TAP_PREFIX: u8 = 0xfe;

impl FromStr for MacAddress {
    type Err = MacAddressError;

    fn from_str(text: &str) -> Result<Self, MacAddressError> {
        let invalid = || MacAddressError(text.chars().take(32).collect());
        let mut bytes = [0; 6];
        let mut pairs = text.split(':');
        for byte in &mut bytes {
            let pair = pairs.next().ok_or_else(invalid)?;
            let is_pair = pair.len() == 2 && pair.bytes().all(|b| b.is_ascii_hexdigit());
            *byte = u8::from_str_radix(pair, 16).ok().filter(|_| is_pair).ok_or_else(invalid)?;
        }
        if pairs.next().is_some() {
            return Err(invalid());
        }
        Self::from_bytes(bytes)
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        f.pad(&format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}"))
    }
}

impl fmt::Debug for MacAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

serde_as_text!(MacAddress);
