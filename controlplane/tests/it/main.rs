//! Integration tests of a member: admin API, Raft driver and membership.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod api;
mod members;
mod pre_release;
mod raft;
mod tls;
