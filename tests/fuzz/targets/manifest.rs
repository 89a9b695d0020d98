//! Fuzzes uploaded image manifests.

#![no_main]

use novacron_protocol::storage::image::{ImageManifest};

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(manifest) = ImageManifest::open(bytes) else { return };
    let (id, sealed) = manifest.seal().expect("a decoded manifest can be encoded");
    assert_eq!(ImageManifest::open(&sealed), Ok(manifest.clone()));
    let _ = manifest.boot(id).size();
});
