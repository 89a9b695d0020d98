//! USB devices of hosts.
//!
//! A host reports each [`UsbDevice`] that is plugged in, and a VM is assigned a [`UsbSelector`]. The
//! agent resolves the selector, so a device can be unplugged without the control plane taking part.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::limits::USB_TEXT_LEN_MAX;
use crate::types::repr::serde_as_text;

/// Error parsing a [`UsbId`], [`UsbPort`] or [`UsbText`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UsbSyntaxError {
    #[error("expected a vendor and product ID such as 04b8:0202")]
    Id,
    #[error("expected a USB bus and port such as 1-2 or 1-2.4")]
    Port,
    #[error("expected 1 to {USB_TEXT_LEN_MAX} bytes without control characters")]
    Text,
}

/// The vendor and product ID of a USB device, written like `04b8:0202`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{vendor:04x}:{product:04x}")]
pub struct UsbId {
    vendor: u16,
    product: u16,
}

impl FromStr for UsbId {
    type Err = UsbSyntaxError;

    fn from_str(text: &str) -> Result<Self, UsbSyntaxError> {
        let number = |part: &str| {
            let is_hex = part.len() == 4 && part.bytes().all(|it| it.is_ascii_hexdigit());
            u16::from_str_radix(part, 16).ok().filter(|_| is_hex).ok_or(UsbSyntaxError::Id)
        };
        let (vendor, product) = text.split_once(':').ok_or(UsbSyntaxError::Id)?;
        Ok(Self { vendor: number(vendor)?, product: number(product)? })
    }
}

/// A USB socket as Linux names it: the bus, and the port of each hub on the way, like `1-2.4`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub struct UsbPort(String);

impl FromStr for UsbPort {
    type Err = UsbSyntaxError;

    fn from_str(text: &str) -> Result<Self, UsbSyntaxError> {
        let (bus, ports) = text.split_once('-').ok_or(UsbSyntaxError::Port)?;
        let is_number = |part: &str| part.parse::<u8>().is_ok() && !part.starts_with(['0', '+']);
        // USB allows five hubs below the root hub.
        let is_valid =
            is_number(bus) && ports.split('.').all(is_number) && ports.split('.').count() <= 6;
        is_valid.then(|| Self(text.to_owned())).ok_or(UsbSyntaxError::Port)
    }
}

/// A string from a USB device's descriptors, such as its serial number.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub struct UsbText(String);

impl FromStr for UsbText {
    type Err = UsbSyntaxError;

    fn from_str(text: &str) -> Result<Self, UsbSyntaxError> {
        let is_valid =
            (1..=USB_TEXT_LEN_MAX).contains(&text.len()) && !text.contains(char::is_control);
        is_valid.then(|| Self(text.to_owned())).ok_or(UsbSyntaxError::Text)
    }
}

serde_as_text!(UsbId);
serde_as_text!(UsbPort);
serde_as_text!(UsbText);

/// A USB device that is plugged into a host. It is never a hub.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct UsbDevice {
    /// Vendor and product ID, such as `04b8:0202`.
    #[schema(value_type = String)]
    pub id: UsbId,
    #[schema(value_type = Option<String>)]
    pub serial: Option<UsbText>,
    /// Bus and port, such as `1-2.4`.
    #[schema(value_type = String)]
    pub port: UsbPort,
    /// The product name that the device reports.
    #[schema(value_type = Option<String>)]
    pub description: Option<UsbText>,
}

/// Identifies a USB device on one host. A device must match every field that is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UsbSelector {
    /// Vendor and product ID, such as `04b8:0202`. Required unless `port` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub id: Option<UsbId>,
    /// Serial number, which tells devices with the same `id` apart.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub serial: Option<UsbText>,
    /// Bus and port, such as `1-2.4`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub port: Option<UsbPort>,
}

impl UsbSelector {
    /// Whether the selector has an ID or a port. Otherwise it matches no device.
    pub fn is_complete(&self) -> bool {
        self.id.is_some() || self.port.is_some()
    }

    pub fn matches(&self, device: &UsbDevice) -> bool {
        self.is_complete()
            && self.id.is_none_or(|id| id == device.id)
            && (self.serial.is_none() || self.serial == device.serial)
            && self.port.as_ref().is_none_or(|port| *port == device.port)
    }

    /// Whether both selectors have the same ID or port, and no field tells them apart.
    pub fn overlaps(&self, other: &Self) -> bool {
        fn is_equal<T: PartialEq>(a: Option<T>, b: Option<T>) -> Option<bool> {
            Some(a? == b?)
        }
        let id = is_equal(self.id, other.id);
        let port = is_equal(self.port.as_ref(), other.port.as_ref());
        let serial = is_equal(self.serial.as_ref(), other.serial.as_ref());
        id.or(port).is_some() && ![id, port, serial].contains(&Some(false))
    }
}

impl fmt::Display for UsbSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::from_iter(self.id.map(|id| id.to_string()));
        parts.extend(self.serial.as_ref().map(|serial| format!("serial {serial}")));
        parts.extend(self.port.as_ref().map(|port| format!("port {port}")));
        f.write_str(&parts.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selector(id: &str, serial: &str, port: &str) -> UsbSelector {
        UsbSelector { id: id.parse().ok(), serial: serial.parse().ok(), port: port.parse().ok() }
    }

    #[test]
    fn malformed_ids_ports_and_texts_are_rejected() {
        assert_eq!("04B8:0202".parse::<UsbId>().unwrap().to_string(), "04b8:0202");
        for id in ["04b8", "4b8:0202", "+4b8:0202", "04b8:0202:1"] {
            assert_eq!(id.parse::<UsbId>(), Err(UsbSyntaxError::Id), "{id}");
        }
        for port in ["usb1", "1-", "1-0", "1-02", "1-2:1.0", "1-2..3", "1-1.1.1.1.1.1.1"] {
            assert_eq!(port.parse::<UsbPort>(), Err(UsbSyntaxError::Port), "{port}");
        }
        for text in ["", "a\x1b[2J", &"a".repeat(USB_TEXT_LEN_MAX + 1)] {
            assert_eq!(text.parse::<UsbText>(), Err(UsbSyntaxError::Text));
        }
    }

    #[test]
    fn selectors_overlap_unless_a_field_tells_them_apart() {
        let printer = selector("04b8:0202", "A", "");
        assert!(printer.overlaps(&selector("04b8:0202", "", "1-2")));
        assert!(!printer.overlaps(&selector("04b8:0202", "B", "")));
        assert!(!printer.overlaps(&selector("", "", "1-2")));
        assert!(selector("", "", "1-2").overlaps(&selector("04b8:0202", "", "1-2")));
    }
}
