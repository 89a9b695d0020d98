//! WAL sector framing. A sector is the unit that a disk writes atomically.
//!
//! ```text
//! 0        4       8        12                                512
//! | crc32c | epoch | batch  | payload ...                     |
//! ```
//! `epoch` is the segment's sequence number, and `batch` numbers the writes within the segment.
//! Recovery can thus classify each sector as unwritten (blank, or left over in a recycled file),
//! written, or damaged. A torn write leaves only unwritten and written sectors, so damage always
//! means corruption. The checksum (CRC-32C, RFC 3720 appendix B.4) also covers the sector's
//! position in its file, which detects misdirected writes. A synced sector is never modified until
//! its file is recycled.

/// Sector size in bytes: the smallest atomic disk write. Larger physical sectors are multiples of
/// it.
pub const SECTOR_BYTES: usize = 512;
/// Size of a WAL sector in bytes, excluding its header.
pub(super) const PAYLOAD_BYTES: usize = SECTOR_BYTES - HEADER_BYTES;
const HEADER_BYTES: usize = 12;

/// A decoded sector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sector<'a> {
    Blank,
    Written {
        /// Sequence number of the WAL segment that the sector was written for. Distinguishes
        /// current data from stale sectors in a recycled segment file.
        epoch: u32,
        /// Sequence number, within the WAL segment, of the write that produced the sector.
        batch: u32,
        payload: &'a [u8],
    },
    Damaged,
}

/// Decodes the sector at `position`, counted in sectors from the start of the file.
pub(super) fn read(position: u32, bytes: &[u8]) -> Sector<'_> {
    let [c0, c1, c2, c3, rest @ ..] = bytes else { return Sector::Damaged };
    if bytes.len() != SECTOR_BYTES {
        return Sector::Damaged;
    }
    if u32::from_le_bytes([*c0, *c1, *c2, *c3]) != checksum(position, rest) {
        // An all-zero sector also fails the checksum, but it is unwritten rather than damaged.
        let is_blank = bytes.iter().all(|byte| *byte == 0);
        return if is_blank { Sector::Blank } else { Sector::Damaged };
    }
    let [l0, l1, l2, l3, b0, b1, b2, b3, payload @ ..] = rest else { return Sector::Damaged };
    Sector::Written {
        epoch: u32::from_le_bytes([*l0, *l1, *l2, *l3]),
        batch: u32::from_le_bytes([*b0, *b1, *b2, *b3]),
        payload,
    }
}

/// Frames `content` as sectors starting at `position`, appends them to `out` and returns their
/// number.
pub(super) fn frame(
    epoch: u32,
    batch: u32,
    position: u32,
    content: &[u8],
    out: &mut Vec<u8>,
) -> u32 {
    let mut count = 0;
    for chunk in content.chunks(PAYLOAD_BYTES) {
        let start = out.len();
        out.extend([0; 4]);
        out.extend(epoch.to_le_bytes());
        out.extend(batch.to_le_bytes());
        out.extend(chunk);
        out.resize(start + SECTOR_BYTES, 0);
        let sum = checksum(position + count, &out[start + 4..]);
        out[start..start + 4].copy_from_slice(&sum.to_le_bytes());
        count += 1;
    }
    count
}

fn checksum(position: u32, rest: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&position.to_le_bytes()), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bit_flip_or_misdirected_write_is_detected() {
        let mut bytes = Vec::new();
        assert_eq!(frame(7, 3, 9, &[5; PAYLOAD_BYTES + 1], &mut bytes), 2);
        let (first, second) = bytes.split_at(SECTOR_BYTES);
        let expected = Sector::Written { epoch: 7, batch: 3, payload: &[5; PAYLOAD_BYTES] };
        assert_eq!(read(9, first), expected);
        assert!(matches!(read(10, second), Sector::Written { epoch: 7, batch: 3, .. }));
        assert_eq!(read(10, first), Sector::Damaged, "wrong position");
        assert_eq!(read(9, &[0; SECTOR_BYTES]), Sector::Blank);
        for bit in 0..SECTOR_BYTES * 8 {
            let mut flipped = first.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(9, &flipped), Sector::Damaged, "bit {bit}");
            let mut stained = [0; SECTOR_BYTES];
            stained[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(9, &stained), Sector::Damaged, "bit {bit}");
        }
    }
}
