//! The archive in a backup, behind its encryption.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = novacron_backup::check(bytes, |_, _| {});
});
