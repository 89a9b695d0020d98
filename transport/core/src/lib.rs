//! Sans-I/O core of the DWCP transport. It uses no sockets, clocks or random sources.
//!
//! | module | purpose |
//! |---|---|
//! | [`acp`] | congestion control |
//! | [`ass`] | scheduling of traffic classes |
//! | [`backoff`] | reconnect delays |
//! | [`certificate`] | certificate renewal timing |
//! | [`class`] | queue limits per traffic class |
//! | [`fallback`] | choice between UDP and TCP |
//! | [`header`] | stream type byte |
//! | [`hedge`] | duplicate sending of urgent messages |
//! | [`link`] | reconnect state machine |
//! | [`pba`] | bandwidth prediction and caps |
//! | [`outage`] | probing of unresponsive peers |
//!
//! Callers pass monotonic time as a `Duration` since an arbitrary origin, wall-clock time as a
//! [`Timestamp`], and randomness as a `u64` of entropy.
//!
//! [`Timestamp`]: novacron_protocol::Timestamp

pub mod acp;
pub mod ass;
pub mod certificate;
pub mod class;
pub mod fallback;
pub mod header;
pub mod hedge;
pub mod keep_alive;
pub mod link;
pub mod outage;
pub mod pba;
pub mod uplink_health;

/// Maps uniform `entropy` to a uniform duration in `0..=span`.
fn jitter(span: std::time::Duration, entropy: u64) -> std::time::Duration {
    span.mul_f64(entropy as f64 / u64::MAX as f64)
}
