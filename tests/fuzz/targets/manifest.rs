//! Fuzzes uploaded image manifests.

#![no_main]

use novacron_protocol::storage::image::ImageManifest;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let Ok(manifest) = ImageManifest::from_blob(bytes) else { return };
    let (id, blob) = manifest.to_blob().expect("a decoded manifest can be encoded");
    assert_eq!(ImageManifest::from_blob(&blob), Ok(manifest.clone()));
    let _ = manifest.boot(id).size();
});
