//! Support code shared by both daemons: configuration, clock, logging and systemd integration.

pub mod clock;
pub mod config;
pub mod encryption;
pub mod log;
pub mod systemd;

pub use clock::Clock;
