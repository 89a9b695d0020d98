//! Tests the congestion controller (`acp`) and the stream scheduler (`ass`) on simulated network
//! links.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod acp;
mod ass;
mod rng;
