//! Guest hardware, images and data, and the hosts that run them.

mod cloud_init;
mod devices;
mod guest_agent;
mod hosts;
mod import;
mod names;
mod safety;
