//! Integration tests of the agent against a fake control-plane member, with real sockets,
//! certificates and journal.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod agent;
mod check;
mod guest_files;
mod images;
mod lifecycle;
mod long;
mod member;
mod pools;
mod pre_release;
