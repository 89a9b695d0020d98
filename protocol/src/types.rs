//! Basic value types: ids, names, digests and units.

pub mod address;
pub mod backoff;
pub mod bound;
pub mod digest;
pub mod id;
pub mod local_name;
pub mod name;
pub mod reference;
pub(crate) mod repr;
pub mod spec_error;
pub mod time;
pub mod unit;
