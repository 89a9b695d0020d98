//! Integration tests of the agent against a fake control-plane member, with real sockets,
//! certificates and journal.

#![allow(clippy::unwrap_used, reason = "a failed expectation is a failed test")]

mod agent;
mod images;
mod life;
mod member;
mod pools;
mod thousand;
