//! Fuzzes the messages that the agent receives from the sandboxed file system reader.

#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = novacron_guest_files::WorkerMessage::read(&mut &*bytes);
});
