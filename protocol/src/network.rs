//! Managed networks, their addresses and security groups.

pub mod address;
mod desired;
pub mod security;
mod spec;
pub mod view;

pub use address::{AddressRange, Cidr};
pub use desired::{
    DesiredForward, DesiredNetwork, DesiredSubnet, NetworkHealth, NetworkPort, NetworkReport,
    RemotePort, StaticConfig,
};
pub use spec::{
    AddressReservation, ForwardProtocol, NetworkLink, NetworkSpec, PortForward, Subnet,
};
