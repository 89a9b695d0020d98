//! Reads and atomically writes PEM files that only their owner may access.

use std::io;
use std::path::Path;

use novacron_encryption::key_file;
use pem::Pem;

/// Atomically and durably replaces `path` with `sections`, mode 0600.
pub(crate) fn write(path: &Path, sections: &[Pem]) -> io::Result<()> {
    key_file::write(path, pem::encode_many(sections).as_bytes())
}

/// Reads the PEM sections of `path`.
pub(crate) fn read(path: &Path) -> io::Result<Vec<Pem>> {
    pem::parse_many(key_file::read(path)?)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Returns the contents of the `nth` PEM section (counting from 0) that has `label`, such as
/// `CERTIFICATE`.
pub(crate) fn section<'a>(sections: &'a [Pem], label: &str, nth: usize) -> Option<&'a [u8]> {
    sections.iter().filter(|pem| pem.tag() == label).nth(nth).map(Pem::contents)
}
