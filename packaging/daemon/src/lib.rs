//! Support code shared by both daemons: configuration, clock, logging, traces and systemd.

pub mod attempt;
pub mod clock;
pub mod config;
pub mod encryption;
pub mod log;
pub mod repository;
pub mod systemd;
pub mod trace;
pub mod upgrade;

pub use clock::Clock;
