//! Host networks: inventory, placement, VLANs, and hosts that are cut off.

mod addresses;
mod connectivity;
mod forwards;
mod host_safety;
mod interfaces;
mod inventory;
mod offline;
mod partition;
mod rejoin;
mod security;
mod vlan;
