//! The progress of a copy of disks within one host.

use bincode::{Decode, Encode};

use crate::Millis;

/// How far a clone, disk move or volume move has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct CopyProgress {
    pub percent: u8,
    /// Time since the copy began.
    pub elapsed: Millis,
}
