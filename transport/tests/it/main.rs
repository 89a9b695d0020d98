//! The transport over real sockets on the loopback interface.

#![allow(clippy::unwrap_used, reason = "a failed expectation is a failed test")]

mod calls;
mod channels;
mod classes;
mod cluster;
mod emulated;
mod fallback;
mod faults;
mod foreign;
mod handshake;
mod hostile;
mod identity;
mod joining;
mod links;
mod raw;
mod relay;
mod renewal;
mod revocation;
mod rotation;
