//! Checks that Debian's cloud-init applies the hostname and SSH key from the agent's seed image.
//! Booting takes minutes under emulation, so `make test SUITE=long` runs this and `make test` does
//! not.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, binaries, process};
use novacron_tests::wait;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExample ann@desk";
/// Console marker that the guest prints after cloud-init, followed by its hostname and keys.
const MARKER: &str = "NOVACRON CLOUD-INIT";
/// Boot timeout. Booting takes 2 to 4 minutes on an idle core.
const BOOT: Duration = Duration::from_secs(20 * 60);
const BUILD: &str = "tests/scripts/debian-guest.sh";

mod long {
    use super::*;

    #[test]
    fn cloud_init_applies_hostname_and_ssh_key() -> Result<()> {
        let plan = Plan { name: "cloud".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            let dir = obtain()?;
            let file = |name: &str| dir.join(name).to_string_lossy().into_owned();
            let key = lab.dir().join("key.pub");
            fs::write(&key, format!("{KEY}\n"))?;

            let fleet = lab.fleet();
            let (kernel, initrd, disk) = (file("vmlinuz"), file("initrd.img"), file("root.raw"));
            let files = ["--kernel", &kernel, "--initrd", &initrd, "--disk", &disk];
            let cmdline = ["--cmdline", "console=ttyS0 root=/dev/vda rw no_timer_check"];
            fleet
                .cli
                .run(&[&["image", "import", "debian"], files.as_slice(), &cmdline].concat())?;
            let key = key.to_string_lossy();
            let size = ["--memory", "512MiB", "--cpus", "2", "--ssh-key", &key, "--detach"];
            fleet
                .cli
                .run(&[&["vm", "create", "www", "--image", "debian"], size.as_slice()].concat())?;
            let expected = format!("{MARKER} www {KEY}");
            wait::for_true("cloud-init to apply the hostname and key", BOOT, || {
                Ok(fleet.console("www")?.contains(&expected))
            })?;
            Ok(())
        })
    }
}

/// Returns the directory of the Debian image, rebuilding it if the build script has changed.
fn obtain() -> Result<PathBuf> {
    let dir = binaries::target_dir()?.join("lab/debian");
    process::output(Command::new(binaries::workspace().join(BUILD)).arg(&dir))?;
    Ok(dir)
}
