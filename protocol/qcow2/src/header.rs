//! What a disk says of itself in its first bytes.

use std::ops::RangeInclusive;

use crate::{MAGIC, Unfit};

/// Of version 3 up to its incompatible features; version 2 has 72 bytes.
pub(crate) const LEN: u64 = 80;
const CLUSTER_BITS: RangeInclusive<u64> = 9..=21;
/// Incompatible features: the data is in another file; entries of L2 tables have a second half.
const EXTERNAL_DATA: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;

/// Of a disk that needs no other file, and no key.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) virtual_size: u64,
    pub(crate) cluster_bits: u64,
    pub(crate) has_halves: bool,
    pub(crate) l1: Extent,
    pub(crate) refcounts: Extent,
}

/// Bytes of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Extent {
    pub(crate) at: u64,
    pub(crate) len: u64,
}

impl Header {
    pub(crate) fn parse(head: &[u8]) -> Result<Self, Unfit> {
        let number = |at: usize, len: usize| -> Result<u64, Unfit> {
            let bytes = head.get(at..at + len).ok_or(Unfit::ShortHeader)?;
            Ok(bytes.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
        };
        let unless = |is_unfit: bool, unfit| if is_unfit { Err(unfit) } else { Ok(()) };
        unless(!head.starts_with(MAGIC), Unfit::NotQcow2)?;
        let features = match number(4, 4)? {
            2 => 0,
            3 => number(72, 8)?,
            _ => return Err(Unfit::Version),
        };
        unless(number(8, 8)? != 0 || number(16, 4)? != 0, Unfit::BackingFile)?;
        unless(number(32, 4)? != 0, Unfit::Encrypted)?;
        unless(features & EXTERNAL_DATA != 0, Unfit::ExternalData)?;
        let (cluster_bits, virtual_size) = (number(20, 4)?, number(24, 8)?);
        unless(virtual_size == 0, Unfit::Empty)?;
        unless(!CLUSTER_BITS.contains(&cluster_bits), Unfit::Damaged)?;
        Ok(Self {
            virtual_size,
            cluster_bits,
            has_halves: features & EXTENDED_L2 != 0,
            l1: Extent { at: number(40, 8)?, len: number(36, 4)? * 8 },
            refcounts: Extent { at: number(48, 8)?, len: number(56, 4)? << cluster_bits },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(version: u8) -> Vec<u8> {
        let mut head = [MAGIC, &[0; 76]].concat();
        (head[7], head[23], head[28]) = (version, 16, 1);
        head
    }

    fn with(version: u8, at: usize, byte: u8) -> Vec<u8> {
        let mut head = header(version);
        head[at] = byte;
        head
    }

    #[test]
    fn both_versions_say_what_a_guest_sees() {
        for head in [&header(3), &header(2)[..72], &with(2, 79, 4)] {
            assert_eq!(Header::parse(head).map(|header| header.virtual_size), Ok(16 << 20));
        }
    }

    #[test]
    fn a_disk_that_is_not_whole_in_itself_is_unfit() {
        for (head, unfit) in [
            (with(3, 0, 0), Unfit::NotQcow2),
            (with(3, 15, 1), Unfit::BackingFile),
            (with(3, 19, 1), Unfit::BackingFile),
            (with(2, 35, 1), Unfit::Encrypted),
            (with(3, 79, 4), Unfit::ExternalData),
            (with(3, 28, 0), Unfit::Empty),
            (with(3, 23, 64), Unfit::Damaged),
            (header(1), Unfit::Version),
            (header(4), Unfit::Version),
            (header(3)[..79].to_vec(), Unfit::ShortHeader),
            (header(2)[..20].to_vec(), Unfit::ShortHeader),
            (MAGIC.to_vec(), Unfit::ShortHeader),
        ] {
            assert_eq!(Header::parse(&head), Err(unfit));
        }
    }
}
