//! Integration tests of the API against a single member with a real WAL, TLS and HTTP.

mod access;
mod backup;
mod blueprints;
mod claims;
mod conformance;
mod dashboard;
mod federation;
pub(crate) mod fixture;
mod guests;
mod hosts;
mod http2;
mod identity;
mod images;
mod input;
mod metrics;
mod network;
mod openapi;
mod reading;
mod references;
mod scheduling;
mod vms;
mod volumes;
