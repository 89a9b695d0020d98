//! The admin API as clients meet it: a member of one, its real log, real TLS, real HTTP.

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
