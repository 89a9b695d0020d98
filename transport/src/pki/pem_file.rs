//! Reads and atomically writes PEM files that only their owner may access.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use novacron_atomic_file::Fsync;
use pem::Pem;

/// Maximum size of a PEM file. Ours are under 32 KiB.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// Atomically and durably replaces `path` with `sections`, mode 0600.
pub(crate) fn write(path: &Path, sections: &[Pem]) -> io::Result<()> {
    novacron_atomic_file::replace(path, pem::encode_many(sections).as_bytes(), Fsync::Yes)
}

/// Reads the PEM sections of `path`.
pub(crate) fn read(path: &Path) -> io::Result<Vec<Pem>> {
    let mut text = String::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_string(&mut text)?;
    pem::parse_many(text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the contents of the `nth` PEM section (counting from 0) that has `label`, such as
/// `CERTIFICATE`.
pub(crate) fn section<'a>(sections: &'a [Pem], label: &str, nth: usize) -> Option<&'a [u8]> {
    sections.iter().filter(|pem| pem.tag() == label).nth(nth).map(Pem::contents)
}
