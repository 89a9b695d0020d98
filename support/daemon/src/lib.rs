//! Support code shared by both daemons: configuration, clock, logging, traces and systemd.

pub mod attempt;
pub mod clock;
pub mod config;
pub mod log;
pub mod systemd;
pub mod trace;
pub mod upgrade;

use std::sync::OnceLock;

pub use clock::Clock;

static VERSION: OnceLock<&str> = OnceLock::new();

/// Sets and returns this program's version: `custom`, or else the workspace's. The first call wins.
///
/// Each `main` passes `NOVACRON_VERSION` from the build's environment. If this crate read the
/// variable, changing it would recompile every library of the daemons.
pub fn init_version(custom: Option<&'static str>) -> &'static str {
    VERSION.get_or_init(|| custom.unwrap_or(env!("CARGO_PKG_VERSION")))
}

/// Returns the version of this program.
pub fn version() -> &'static str {
    init_version(None)
}
