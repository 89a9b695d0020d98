//! Fuzzes the OVF, VMX and VMDK descriptors of imported VMs.

#![no_main]

use novacron_import::appliance::{ovf, vmx};
use novacron_import::vmdk;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let text = String::from_utf8_lossy(bytes);
    let _ = ovf::parse(&text);
    let _ = vmx::parse(&text);
    let _ = vmdk::extents(&text);
});
