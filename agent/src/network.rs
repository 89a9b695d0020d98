//! Managed networks on this host.
//!
//! The agent has no network privileges. Its `client` sends the desired [`config`] to the network
//! [`service`], a separate process. There, the `reconciler` decides what to apply or roll back,
//! and a [`backend`] applies it.

pub mod backend;
pub(crate) mod client;
pub mod command;
pub mod config;
pub mod firewall;
pub mod linux;
pub mod reconciler;
pub mod service;
