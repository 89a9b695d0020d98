//! Minimal test guests: a Linux that boots in 3 s under emulation, and a 1 MiB bootable disk.
//!
//! The Linux guest is Debian's cloud kernel with a busybox initrd. The disk has a hand-written boot
//! sector. Both print a boot marker on the serial console; the Linux guest then prints a heartbeat
//! every second.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{binaries, process};

/// Paths of the kernel, initrd and disk images of the test guests.
#[derive(Debug, Clone)]
pub struct Guest {
    pub kernel: PathBuf,
    pub initrd: PathBuf,
    pub disk: PathBuf,
    /// An empty 32 MiB raw disk.
    pub blank: PathBuf,
}

/// Console marker printed once per boot, followed by the VM's UUID.
pub const READY: &str = "NOVACRON GUEST READY";
/// Console marker printed every second, followed by a counter.
pub const TICK: &str = "NOVACRON TICK";
/// Console marker printed after each iteration of the guest's write-and-verify workload, followed
/// by a counter.
pub const WORKED: &str = "NOVACRON WORKED";
/// Console marker: the guest has filled the requested memory with random data.
pub const FILLED: &str = "NOVACRON FILLED";
/// Text that the test guest prints on its serial console when it finds its memory or disk data
/// corrupted.
pub const DAMAGED: &str = "NOVACRON DAMAGED";
/// Console marker: the ACPI power button was pressed.
pub const STOPPING: &str = "NOVACRON GUEST STOPPING";
/// Console marker: the guest agent received a shutdown request.
pub const ASKED: &str = "NOVACRON GUEST ASKED";
/// Console marker: the guest agent received a file system freeze request.
pub const FROZEN: &str = "NOVACRON GUEST FROZEN";
pub const THAWED: &str = "NOVACRON GUEST THAWED";
/// Prefix of the serial console line on which the test guest prints the host name and SSH keys
/// from its cloud-init data.
pub const SEED: &str = "NOVACRON SEED";
/// Console marker printed at boot by the test guest that consists only of a boot sector.
pub const DISK_READY: &str = "NOVACRON DISK READY";
/// Kernel command line. `no_timer_check` avoids a false timer failure when emulated CPUs are
/// starved. The guest needs only one CPU, and a boot with two emulated CPUs was seen to stall.
/// The remaining options skip self-tests and hardening, which are slow under emulation.
pub const CMDLINE: &str = "console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests \
    mitigations=off init_on_alloc=0 nokaslr noreplace-smp rodata=off nowatchdog maxcpus=1 \
    initcall_blacklist=init_blk_tracer,tracer_init_tracefs,trace_eval_init,init_kprobe_trace";
/// Kernel argument that makes the test guest continuously write and verify its disk and 24 MiB of
/// memory.
pub const AT_WORK: &str = "work=24";
/// Kernel argument that makes the test guest configure its first NIC by DHCP, and echo TCP
/// connections on port 7.
pub const WITH_DHCP: &str = "dhcp=1";
/// Console marker printed for each DHCP lease, followed by the address.
pub const ADDRESS: &str = "NOVACRON ADDRESS";

impl Guest {
    /// Returns the guest files in `cache`, rebuilding them if they are missing or outdated.
    ///
    /// # Errors
    /// If the cache is not writable, or downloading the kernel or building the initrd fails.
    pub fn obtain(cache: &Path) -> Result<Self> {
        fs::create_dir_all(cache)?;
        let _turn = process::lock(&cache.join("lock"))?;
        let guest = Self::in_dir(cache);
        let stamp = cache.join("stamp");
        let recipe =
            format!("{INIT}{WORK}{AGENT}{NETWORK}{POWER_BUTTON}{}", include_str!("guest.rs"));
        if fs::read_to_string(&stamp).is_ok_and(|built| built == recipe) {
            return Ok(guest);
        }
        let work = cache.join("work");
        let _ = fs::remove_dir_all(&work);
        fs::create_dir_all(&work)?;
        build(&work, &guest).context("build the tiny guest")?;
        fs::remove_dir_all(&work)?;
        // The scripts in tests/scripts/lab read this file.
        fs::write(cache.join("cmdline"), CMDLINE)?;
        fs::write(&stamp, recipe)?;
        Ok(guest)
    }

    fn in_dir(dir: &Path) -> Self {
        let file = |name| dir.join(name);
        Self {
            kernel: file("vmlinuz"),
            initrd: file("initrd.img"),
            disk: file("disk.raw"),
            blank: file("blank.raw"),
        }
    }
}

/// Returns the counter of the guest's latest heartbeat line in `console`, or `None` if there is
/// none yet.
pub fn newest_tick(console: &str) -> Option<u64> {
    // Ignore the last line, which may be incomplete.
    let (whole, _) = console.rsplit_once('\n')?;
    whole.lines().rev().find_map(|line| line.trim().strip_prefix(TICK)?.trim().parse().ok())
}

/// Returns how many iterations of its write-and-verify workload the guest has completed.
pub fn worked(console: &str) -> u64 {
    let number = |line: &str| line.trim().strip_prefix(WORKED)?.trim().parse().ok();
    console.lines().rev().find_map(number).unwrap_or(0)
}

/// Returns how many times VM `uuid` has booted, according to its serial console output.
pub fn boots(console: &str, uuid: &str) -> usize {
    let marker = format!("{READY} {uuid} ");
    console.lines().filter(|line| line.contains(&marker)).count()
}

fn build(work: &Path, guest: &Guest) -> Result<()> {
    let modules = copy_kernel(&guest.kernel)?;
    build_initrd(work, &modules, &guest.initrd)?;
    fs::write(&guest.disk, boot_disk())?;
    fs::File::create(&guest.blank)?.set_len(BLANK_BYTES)?;
    Ok(())
}

/// Copies Debian's kernel to `vmlinuz` and returns its module directory.
fn copy_kernel(vmlinuz: &Path) -> Result<PathBuf> {
    let script = binaries::workspace().join("tests/scripts/lab/kernel.sh");
    let root = PathBuf::from(process::output(&mut Command::new(script))?.trim());
    let boot = root.join("boot");
    let kernel = fs::read_dir(&boot)?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .find(|path| path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("vmlinuz")))
        .with_context(|| format!("find vmlinuz in {}", boot.display()))?;
    fs::copy(&kernel, vmlinuz)?;
    Ok(root.join("lib/modules"))
}

fn build_initrd(work: &Path, modules: &Path, initrd: &Path) -> Result<()> {
    let root = work.join("initrd");
    for dir in ["bin", "proc", "sys", "dev", "lib", "etc/acpi/PWRF"] {
        fs::create_dir_all(root.join(dir))?;
    }
    fs::copy(busybox()?, root.join("bin/busybox"))?;
    for module in MODULES.map(|name| format!("{name}.ko")) {
        if let Some(found) = find(modules, &module)? {
            fs::copy(found, root.join("lib").join(module))?;
        }
    }
    // busybox acpid runs `PWRF/00000080` when the power button is pressed.
    for (path, text) in [
        ("init", INIT),
        ("bin/work", WORK),
        ("bin/agent", AGENT),
        ("bin/network", NETWORK),
        ("etc/acpi/PWRF/00000080", POWER_BUTTON),
    ] {
        fs::write(root.join(path), text)?;
        fs::set_permissions(root.join(path), Permissions::from_mode(0o755))?;
    }
    let script = "find . | LC_ALL=C sort | cpio --quiet --reproducible -o -H newc | gzip -9 -n";
    let pack = Command::new("sh").args(["-c", script]).current_dir(&root).output()?;
    ensure!(pack.status.success() && pack.stdout.len() > 100_000, "pack the initrd");
    fs::write(initrd, pack.stdout)?;
    Ok(())
}

fn busybox() -> Result<PathBuf> {
    let places = ["/bin/busybox", "/usr/bin/busybox"];
    let found = places.into_iter().map(PathBuf::from).find(|path| path.exists());
    found.context("find busybox (package busybox-static)")
}

fn find(dir: &Path, name: &str) -> Result<Option<PathBuf>> {
    let found = process::output(Command::new("find").arg(dir).args(["-name", name]))?;
    Ok(found.lines().next().map(PathBuf::from))
}

/// Builds a raw disk whose boot sector prints [`DISK_READY`] and then halts. It
/// ignores ACPI shutdown.
fn boot_disk() -> Vec<u8> {
    const CODE: [u8; 21] = [
        0x31, 0xc0, // xor ax, ax
        0x8e, 0xd8, // mov ds, ax
        0xbe, 0x15, 0x7c, // mov si, 0x7c15: the text, right behind the code
        0xba, 0xf8, 0x03, // mov dx, 0x3f8: the first serial port
        0xac, // lodsb
        0x84, 0xc0, // test al, al
        0x74, 0x03, // jz over the next two
        0xee, // out dx, al
        0xeb, 0xf8, // jmp back to lodsb
        0xf4, // hlt
        0xeb, 0xfd, // jmp back to hlt
    ];
    let mut disk = vec![0; 1 << 20];
    disk[..CODE.len()].copy_from_slice(&CODE);
    let text = format!("{DISK_READY}\r\n");
    disk[CODE.len()..CODE.len() + text.len()].copy_from_slice(text.as_bytes());
    disk[510..512].copy_from_slice(&[0x55, 0xaa]);
    disk
}

/// Builds a bootable CD image from the boot sector of [`boot_disk`]. The image has an El Torito 1.0
/// boot record and catalogue, but no file system.
pub fn boot_cd() -> Vec<u8> {
    const SECTOR: usize = 2048;
    let mut cd = vec![0; 32 * SECTOR];
    let mut put = |sector: usize, offset: usize, bytes: &[u8]| {
        cd[sector * SECTOR + offset..][..bytes.len()].copy_from_slice(bytes);
    };
    // The El Torito boot record in sector 17 points to the boot catalogue in sector 18.
    put(17, 0, b"\0CD001\x01EL TORITO SPECIFICATION");
    put(17, 0x47, &[18]);
    // The El Torito boot catalogue: a validation entry, whose 16-bit words must sum to zero, and a
    // boot entry that loads 512 bytes from sector 19.
    put(18, 0, &[1]);
    put(18, 0x1c, &[0xaa, 0x55, 0x55, 0xaa]);
    put(18, 0x20, &[0x88, 0, 0, 0, 0, 0, 1, 0, 19]);
    put(19, 0, &boot_disk()[..512]);
    cd
}

const BLANK_BYTES: u64 = 32 << 20;
/// Kernel modules in the initrd. The last ten (SCSI, network, watchdog, UEFI) are loaded only by
/// tests that need them.
const MODULES: [&str; 22] = [
    "button",
    "evdev",
    "virtio_ring",
    "virtio",
    "virtio_pci_modern_dev",
    "virtio_pci_legacy_dev",
    "virtio_pci",
    "virtio_blk",
    "virtio_balloon",
    "virtio_console",
    "cdrom",
    "isofs",
    "scsi_common",
    "scsi_mod",
    "sd_mod",
    "virtio_scsi",
    "failover",
    "net_failover",
    "virtio_net",
    "watchdog",
    "softdog",
    "efivarfs",
];
const WORK: &str = include_str!("../../guest/work");
const AGENT: &str = include_str!("../../guest/agent");
const NETWORK: &str = include_str!("../../guest/network");
const INIT: &str = include_str!("../../guest/init");
const POWER_BUTTON: &str = include_str!("../../guest/power-button");

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_read_from_whole_lines_only() {
        assert_eq!(newest_tick("NOVACRON TICK 1\r\nNOVACRON TICK 2\r\nNOVACRON TICK 3"), Some(2));
        assert_eq!(newest_tick("NOVACRON TICK 1"), None);
        assert_eq!(newest_tick("SeaBIOS\nNOVACRON GUEST READY x\n"), None);
    }

    #[test]
    fn a_boot_counts_for_its_own_vm_only() {
        let console = "NOVACRON GUEST READY aa linux\nx\nNOVACRON GUEST READY aa linux\n";
        assert_eq!((boots(console, "aa"), boots(console, "ab")), (2, 0));
    }

    #[test]
    fn the_boot_sector_is_signed_and_its_text_is_where_the_code_looks() {
        let disk = boot_disk();
        assert_eq!((disk.len(), &disk[510..512]), (1 << 20, [0x55, 0xaa].as_slice()));
        assert!(disk[0x15..].starts_with(DISK_READY.as_bytes()));
    }
}
