//! Installs virtio drivers and the guest agent in a guest, with `virt-v2v-in-place`.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;

use crate::message::{self, Conversion, ConversionStage};

/// Debian 13 has the program only in the second place.
const PROGRAMS: [&str; 2] = ["/usr/bin/virt-v2v-in-place", "/usr/libexec/virt-v2v-in-place"];
/// Half the memory of the VM in which the guest's own tools rebuild its initramfs, in MiB.
const MEMORY_MIB: &str = "448";

/// Whether this host has `virt-v2v`.
pub fn can_convert() -> bool {
    PROGRAMS.iter().any(|program| Path::new(program).exists())
}

/// Converts the guest in overlays, which are written to its disks only after a success.
pub(crate) fn serve(request: &Conversion, scratch: &Path) -> io::Result<()> {
    let send = |stage| message::send(io::stdout(), &stage);
    let overlays = Vec::from_iter((0..request.disks.len()).map(|at| scratch.join(at.to_string())));
    let commit = |overlay| run(Command::new("qemu-img").args(["commit", "-d"]).arg(overlay));
    let converted = convert(request, &overlays, scratch).and_then(|()| {
        send(ConversionStage::Writing)?;
        overlays.iter().try_for_each(commit)
    });
    send(ConversionStage::Finished(converted.map_err(|error| error.to_string())))
}

fn convert(request: &Conversion, overlays: &[impl AsRef<Path>], scratch: &Path) -> io::Result<()> {
    let mut disks = String::new();
    for ((uri, overlay), letter) in request.disks.iter().zip(overlays).zip('a'..='z') {
        let create = ["create", "-f", "qcow2", "-F", "raw", "-b", uri];
        run(Command::new("qemu-img").args(create).arg(overlay.as_ref()))?;
        disks += &format!(
            "<disk type='file' device='disk'><driver name='qemu' type='qcow2'/>\
             <source file='{}'/><target dev='sd{letter}' bus='scsi'/></disk>",
            overlay.as_ref().display()
        );
    }
    let firmware = if request.is_uefi { " firmware='efi'" } else { "" };
    let (domain, drivers) = (scratch.join("domain.xml"), scratch.join("virtio-win.iso"));
    let header =
        format!("<name>guest</name><memory>1048576</memory><os{firmware}><type>hvm</type></os>");
    fs::write(&domain, format!("<domain type='kvm'>{header}<devices>{disks}</devices></domain>"))?;

    let program = PROGRAMS.iter().find(|program| Path::new(program).exists());
    let mut v2v = Command::new(program.unwrap_or(&PROGRAMS[0]));
    if let Some(uri) = &request.drivers {
        run(Command::new("qemu-img")
            .args(["convert", "-f", "raw", "-O", "raw", uri])
            .arg(&drivers))?;
        v2v.env("VIRTIO_WIN", &drivers);
    }
    v2v.env("LIBGUESTFS_BACKEND", "direct").env("LIBGUESTFS_MEMSIZE", MEMORY_MIB);
    v2v.env("LIBGUESTFS_BACKEND_SETTINGS", if request.uses_kvm { "" } else { "force_tcg" });
    run(v2v.args(["--root", "first", "-i", "libvirtxml"]).arg(&domain))
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = novacron_process::supervise(command, &[], &|_| false)?;
    // virt-v2v ends its errors with a request for a bug report.
    let errors = String::from_utf8_lossy(&output.stderr);
    let cause = errors.split("If reporting bugs").next().unwrap_or_default().into();
    novacron_process::stdout(std::process::Output { stderr: cause, ..output }).map(drop)
}
