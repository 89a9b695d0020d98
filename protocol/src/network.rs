//! Managed networks, their addresses and security groups.

pub mod address;
mod desired;
pub mod hostname;
pub mod interface;
pub mod mac;
pub mod security;
mod spec;
pub mod status;
pub mod wireguard;

pub use address::{AddressRange, Cidr};
pub use desired::{
    DesiredForward, DesiredNetwork, DesiredSubnet, NetworkHealth, NetworkPort, NetworkReport,
    RemotePort, StaticConfig,
};
pub use spec::{
    AddressReservation, ForwardProtocol, NetworkLink, NetworkSpec, PortForward, Subnet,
};
