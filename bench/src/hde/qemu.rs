//! The tiny guest under a QEMU of its own, without libvirt.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::guest::{self, Guest};

use crate::workspace;

/// A guest that is up. It is killed when this is dropped.
#[derive(Debug)]
pub(super) struct Qemu {
    child: Child,
}

/// How long a guest may take to boot under emulation on a busy machine.
const BOOT_PATIENCE: Duration = Duration::from_secs(180);
const MEMORY_MIB: usize = 384;

impl Qemu {
    /// Boots `guest` with these `words` on its kernel's command line, and with its files in `dir`, which is made.
    pub(super) fn boot(guest: &Guest, words: &str, dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let (serial, disk) = (dir.join("serial"), dir.join("disk"));
        fs::copy(&guest.blank, &disk)?;
        let child = Command::new("qemu-system-x86_64")
            .args(["-machine", "q35,accel=tcg", "-m", &MEMORY_MIB.to_string(), "-display", "none"])
            .arg("-kernel")
            .arg(&guest.kernel)
            .arg("-initrd")
            .arg(&guest.initrd)
            .args(["-append", &format!("{} {words}", guest::CMDLINE), "-monitor", "stdio"])
            .args(["-drive", &format!("file={},format=raw,if=virtio", disk.display())])
            .args(["-serial", &format!("file:{}", serial.display())])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .context("start qemu-system-x86_64")?;
        workspace::adopt(child.id());
        let mut qemu = Self { child };
        let deadline = Instant::now() + BOOT_PATIENCE;
        while !fs::read_to_string(&serial).is_ok_and(|console| console.contains(guest::READY)) {
            ensure!(qemu.child.try_wait()?.is_none(), "QEMU ended before its guest was up");
            ensure!(Instant::now() < deadline, "the guest did not boot within {BOOT_PATIENCE:?}");
            thread::sleep(Duration::from_millis(100));
        }
        Ok(qemu)
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Ends the guest and gives all of its memory, by way of the file `dump`.
    pub(super) fn into_memory(mut self, dump: &Path) -> Result<Vec<u8>> {
        let monitor = self.child.stdin.as_mut().context("QEMU's monitor")?;
        let bytes = MEMORY_MIB << 20;
        writeln!(monitor, "pmemsave 0 {bytes} \"{}\"\nquit", dump.display())?;
        self.child.wait()?;
        let memory = fs::read(dump).context("read the guest's memory")?;
        ensure!(memory.len() == bytes, "the dump has {} bytes", memory.len());
        Ok(memory)
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        // Both fail only for one that has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
        workspace::release(self.pid());
    }
}
