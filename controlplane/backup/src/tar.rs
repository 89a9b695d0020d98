//! The little of tar that a backup needs: plain files with short names (POSIX.1-1988 "ustar").

use crate::BackupError;

/// Everything in a tar archive comes in blocks of this length.
pub(crate) const BLOCK_BYTES: usize = 512;
/// An archive ends with two blocks of zeros.
pub(crate) const END_BYTES: usize = 2 * BLOCK_BYTES;
/// The most that eleven octal digits can say.
const SIZE_MAX: u64 = (1 << 33) - 1;

type Block = [u8; BLOCK_BYTES];

/// The block before a file's content.
///
/// # Panics
/// For names beyond 100 bytes and sizes beyond 8 GiB, which nothing in a backup has.
pub(crate) fn header(name: &str, size: u64, modified_s: u64) -> Block {
    assert!(name.len() <= 100 && size <= SIZE_MAX, "{name} of {size} bytes does not fit a header");
    let mut block = [0; BLOCK_BYTES];
    let mut put =
        |at: usize, text: &str| block[at..at + text.len()].copy_from_slice(text.as_bytes());
    put(0, name);
    put(100, "0000600\0");
    put(108, "0000000\0");
    put(116, "0000000\0");
    put(124, &format!("{size:011o} "));
    put(136, &format!("{:011o} ", modified_s.min(SIZE_MAX)));
    put(148, "        ");
    put(156, "0");
    put(257, "ustar\x0000");
    let sum = sum_of(&block);
    block[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    block
}

/// Name and size of the file that follows; `None` for the zeros at the end.
pub(crate) fn parse(block: &Block) -> Result<Option<(String, u64)>, BackupError> {
    if block.iter().all(|byte| *byte == 0) {
        return Ok(None);
    }
    let malformed = |what: &str| BackupError::Malformed(format!("a tar header {what}"));
    let text = |from: usize, to: usize| {
        let field = &block[from..to];
        let end = field.iter().position(|byte| *byte == 0).unwrap_or(field.len());
        std::str::from_utf8(&field[..end]).map_err(|_| malformed("is not text"))
    };
    let number = |from: usize, to: usize| {
        u64::from_str_radix(text(from, to)?.trim(), 8).map_err(|_| malformed("has a bad number"))
    };
    let mut blanked = *block;
    blanked[148..156].fill(b' ');
    if number(148, 156)? != u64::from(sum_of(&blanked)) {
        return Err(malformed("has a wrong checksum"));
    }
    if !matches!(block[156], b'0' | 0) {
        return Err(malformed("is not of a plain file"));
    }
    Ok(Some((text(0, 100)?.to_owned(), number(124, 136)?)))
}

/// Zeros between the end of a content and the next block.
pub(crate) fn padding(size: u64) -> usize {
    let rest = (size % BLOCK_BYTES as u64) as usize;
    if rest == 0 { 0 } else { BLOCK_BYTES - rest }
}

fn sum_of(block: &Block) -> u32 {
    block.iter().map(|byte| u32::from(*byte)).sum()
}
