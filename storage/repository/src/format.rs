//! Stored structures, as specified in `docs/reference/repository-format.md`.

pub(crate) mod codec;
pub(crate) mod config;
pub(crate) mod encoding;
pub(crate) mod key;
pub(crate) mod layout;
pub(crate) mod manifest;
pub(crate) mod pack;
pub(crate) mod signature;

/// Runs every decoder on `bytes`, including those that normally see only authenticated input.
pub fn fuzz(bytes: &[u8]) {
    let key = key::RepositoryKey::from_bytes([0; 32]);
    let layout = layout::Layout::default();
    let _ = config::Config::open(&key, bytes);
    let _ = manifest::Manifest::parse("fuzz", bytes, layout);
    let _ = manifest::parse_segment("fuzz", bytes, 2);
    let _ = pack::parse_table(pack::PackId::default(), bytes);
    let text = String::from_utf8_lossy(bytes);
    let _ = (text.parse::<key::RepositoryKey>(), pack::Mark::parse(&text));
}
