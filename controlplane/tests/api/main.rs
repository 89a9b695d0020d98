//! The admin API as clients meet it: a member of one, its real log, real TLS, real HTTP.

#![allow(clippy::unwrap_used, reason = "a test stops where it fails")]

mod access;
mod backup;
mod fixture;
mod hosts;
mod http2;
mod images;
mod input;
mod reading;
mod vms;
mod volumes;
