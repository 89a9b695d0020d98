//! Guest hardware, images and data, and the hosts that run them.

mod adopt;
mod batch;
mod cloud_init;
mod devices;
mod export;
mod firmware;
mod guest_agent;
mod hosts;
mod import;
mod migrate;
mod mixed_hosts;
mod model;
mod names;
mod overlap;
pub(crate) mod safety;
mod sources;
mod upgrade;
