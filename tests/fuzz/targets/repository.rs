//! Fuzzes the decoders of a backup repository.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| novacron_repository::fuzz(bytes));
