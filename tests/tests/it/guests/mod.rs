//! Guest hardware, images and data, and the hosts that run them.

mod cloud_init;
mod guest_agent;
mod hosts;
mod names;
mod safety;
