//! Placement rules, policies, costs and dedicated resources.

pub mod cloud;
pub mod cost;
pub mod dedicated;
pub mod device;
pub mod forecast;
pub mod host_group;
pub mod policy;
pub mod rebalance;
pub mod rules;
pub mod usb;
