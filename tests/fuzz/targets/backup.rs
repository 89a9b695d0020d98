//! Fuzzes the decrypted archive of a backup.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = novacron_archive::check(bytes, |_, _| {});
});
