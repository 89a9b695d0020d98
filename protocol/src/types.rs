//! Basic value types: ids, names, digests and units.

pub mod address;
pub mod digest;
pub mod id;
pub mod name;
pub(crate) mod repr;
pub mod unit;
