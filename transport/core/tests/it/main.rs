//! Congestion control (ACP) and stream scheduling (ASS) on simulated links.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod acp;
mod ass;
mod rng;
