//! The simulated environment: clocks, disks and the network.

pub mod clock;
pub mod disk;
pub mod network;
pub mod sessions;
