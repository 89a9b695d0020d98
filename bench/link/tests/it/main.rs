//! Integration tests of the link model.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

mod properties;
mod timeline;
