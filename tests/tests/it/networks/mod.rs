//! Host networks: inventory, placement and VLANs.

mod inventory;
mod vlan;
