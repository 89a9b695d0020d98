//! Checks that Debian's cloud-init applies the hostname and SSH key from the agent's seed image.
//! Booting takes minutes under emulation, so `make cloud-init-test` runs this and `make test` does
//! not.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{Lab, Plan, process};
use novacron_tests::wait;

const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExample ann@desk";
/// Console marker that the guest prints after cloud-init, followed by its hostname and keys.
const MARKER: &str = "NOVACRON CLOUD-INIT";
/// Boot timeout. Booting takes 2 to 4 minutes on an idle core.
const BOOT: Duration = Duration::from_secs(20 * 60);
const BUILD: &str = "tests/scripts/debian-guest.sh";

#[test]
fn a_debian_takes_its_name_and_key_from_our_seed() -> Result<()> {
    if acquire_for_test("a_debian_takes_its_name_and_key_from_our_seed")? == Privilege::Delegated {
        return Ok(());
    }
    let plan = Plan { name: "cloud".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    let lab = Lab::for_test(plan)?;
    let dir = obtain()?;
    let file = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let key = lab.dir().join("key.pub");
    fs::write(&key, format!("{KEY}\n"))?;

    let fleet = lab.fleet();
    let (kernel, initrd, disk) = (file("vmlinuz"), file("initrd.img"), file("root.raw"));
    let files = ["--kernel", &kernel, "--initrd", &initrd, "--disk", &disk];
    let cmdline = ["--cmdline", "console=ttyS0 root=/dev/vda rw"];
    fleet.cli.run(&[&["image", "import", "debian"], files.as_slice(), &cmdline].concat())?;
    let key = key.to_string_lossy();
    let size = ["--memory", "512MiB", "--cpus", "2", "--ssh-key", &key];
    fleet.cli.run(&[&["vm", "create", "www", "--image", "debian"], size.as_slice()].concat())?;
    let expected = format!("{MARKER} www {KEY}");
    wait::for_true("cloud-init to apply the hostname and key", BOOT, || {
        Ok(fleet.console("www")?.contains(&expected))
    })?;
    lab.take_down()
}

/// Returns the directory of the Debian image, rebuilding it if the build script has changed.
fn obtain() -> Result<PathBuf> {
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (script, dir) = (sources.join(BUILD), sources.join("target/lab/debian"));
    fs::create_dir_all(&dir)?;
    let (stamp, recipe) = (dir.join("stamp"), fs::read_to_string(&script)?);
    if !fs::read_to_string(&stamp).is_ok_and(|built| built == recipe) {
        process::run("bash", &[&script.to_string_lossy(), &dir.to_string_lossy()])?;
        fs::write(&stamp, recipe)?;
    }
    Ok(dir)
}
