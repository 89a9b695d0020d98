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

/// Returns the version of this program. `NOVACRON_VERSION` overrides it at build time.
// Inlining would spread the text over machine instructions. As data, it can be edited by the upgrade
// test on stock hosts, which saves that test a second release build.
#[inline(never)]
pub fn version() -> &'static str {
    option_env!("NOVACRON_VERSION").unwrap_or(env!("CARGO_PKG_VERSION"))
}
