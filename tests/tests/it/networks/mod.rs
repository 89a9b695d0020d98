//! Host networks: inventory, placement, VLANs, and hosts that are cut off.

mod inventory;
mod offline;
mod partition;
mod rejoin;
mod vlan;
