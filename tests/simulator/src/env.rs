//! The simulated environment: clocks, disks, the network, software upgrades, faults and tracing.

pub mod clock;
pub mod disk;
pub mod faults;
pub mod network;
pub mod release;
pub mod rng;
pub mod sessions;
pub mod trace;
