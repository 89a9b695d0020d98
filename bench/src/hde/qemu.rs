//! Runs the test guest directly in QEMU, without libvirt.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::guest::{self, Guest};

use crate::harness::program::Program;

/// A running QEMU guest, killed on drop.
#[derive(Debug)]
pub(super) struct Qemu {
    program: Program,
    monitor: PathBuf,
}

/// How long a guest may take to boot under emulation on a busy machine.
const BOOT_TIMEOUT: Duration = Duration::from_secs(180);
const MEMORY_MIB: usize = 384;

impl Qemu {
    /// Boots `guest` in QEMU. `words` holds extra kernel command-line arguments. Creates the
    /// directory `dir` for the guest's disk, serial log and monitor socket.
    pub(super) fn boot(guest: &Guest, words: &str, dir: &Path) -> Result<Self> {
        fs::create_dir_all(dir)?;
        let [serial, disk, monitor] = ["serial", "disk", "monitor"].map(|name| dir.join(name));
        fs::copy(&guest.blank, &disk)?;
        let options = [
            ("-machine", "q35,accel=tcg".to_owned()),
            ("-m", MEMORY_MIB.to_string()),
            ("-display", "none".to_owned()),
            ("-kernel", guest.kernel.display().to_string()),
            ("-initrd", guest.initrd.display().to_string()),
            ("-append", format!("{} {words}", guest::CMDLINE)),
            ("-drive", format!("file={},format=raw,if=virtio", disk.display())),
            ("-serial", format!("file:{}", serial.display())),
            ("-monitor", format!("unix:{},server=on,wait=off", monitor.display())),
        ];
        let mut argv = vec!["qemu-system-x86_64".to_owned()];
        argv.extend(options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]));
        let mut program = Program::start("QEMU", &argv, &[], &dir.join("log"))?;
        let deadline = Instant::now() + BOOT_TIMEOUT;
        while !fs::read_to_string(&serial).is_ok_and(|console| console.contains(guest::READY)) {
            program.expect_running()?;
            ensure!(Instant::now() < deadline, "the guest did not boot within {BOOT_TIMEOUT:?}");
            thread::sleep(Duration::from_millis(100));
        }
        Ok(Self { program, monitor })
    }

    pub(super) fn pid(&self) -> Result<u32> {
        self.program.pid()
    }

    /// Dumps guest memory to the file `dump`, stops QEMU and returns the contents.
    pub(super) fn into_memory(self, dump: &Path) -> Result<Vec<u8>> {
        let mut monitor = UnixStream::connect(&self.monitor).context("reach QEMU's monitor")?;
        let bytes = MEMORY_MIB << 20;
        writeln!(monitor, "pmemsave 0 {bytes} \"{}\"\nquit", dump.display())?;
        // Wait until QEMU has run `pmemsave` and `quit` and closes the monitor. Read errors are
        // ignored, because the dump's length is checked below.
        let _ = io::copy(&mut monitor, &mut io::sink());
        let memory = fs::read(dump).context("read the guest's memory")?;
        ensure!(memory.len() == bytes, "the dump has {} bytes", memory.len());
        Ok(memory)
    }
}
