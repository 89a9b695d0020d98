//! The guard with a real watchdog device, the kernel's `softdog`, on a machine that may be reset: one of QEMU's.
//!
//! `guest/guarded` sets the stage for each story. Times are on that machine's own clock.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_agent::lease_file::{GuardedVm, LeaseFile};
use novacron_protocol::lease::{FENCE_LEAD, LIFE, OVER_AFTER};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::guest::{self, Guest};
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{self, process};

const VM: &str = "00000000-0000-4000-8000-000000000001";
/// Of a machine's life. The longest takes 34 s on an idle core.
const LIMIT_S: u64 = 180;
/// Adds the agent `$1` and its libraries to this directory, and makes one initrd of that and the tiny guest's, `$2`.
const PACK: &str = r#"
strip -o novacron-agent "$1"
ldd "$1" | grep -o '/[^ ]*' | xargs cp --parents --dereference -t .
cat /proc/sys/kernel/random/boot_id >boot_id
chmod +x guarded
find . | cpio --quiet -o -H newc | cat - "$2" >../initrd
"#;

#[test]
fn a_lost_link_ends_the_guest_and_resets_nothing() -> Result<()> {
    play("at 20; test ! -e /proc/$guest/exe; at 22", Life::expect_survival)
}

#[test]
fn a_guard_that_is_stopped_early_in_a_lease_ends_nothing() -> Result<()> {
    play("kill $guard; wait $guard; sleep 12; test -e /proc/$guest/exe", Life::expect_survival)
}

#[test]
fn a_guard_that_is_stopped_late_in_a_lease_ends_the_guest_first() -> Result<()> {
    let story = "at 14; kill $guard; at 20; test ! -e /proc/$guest/exe; wait $guard; at 30";
    play(story, Life::expect_survival)
}

#[test]
fn a_host_whose_guard_hangs_is_reset_before_others_may_start_its_guest() -> Result<()> {
    play("at 14; kill -STOP $guard; at 30", Life::expect_reset)
}

#[test]
fn a_guest_that_no_signal_ends_takes_its_host_with_it_though_the_guard_is_stopped() -> Result<()> {
    // No signal ends the first process.
    play("echo 1 >/run/libvirt/qemu/init.pid; at 14; kill $guard; at 30", Life::expect_reset)
}

fn play(story: &str, judge: fn(&Life) -> Result<()>) -> Result<()> {
    let test = thread::current();
    if acquire_for_test(test.name().context("name this test")?)? == Privilege::Delegated {
        return Ok(());
    }
    judge(&Life::of(story)?)
}

/// Of a machine, from its boot to its end.
struct Life {
    console: String,
}

impl Life {
    /// `story` is for the machine's shell; a command that fails ends it.
    fn of(story: &str) -> Result<Self> {
        let _turn = lab::wait_for_turn()?;
        let binaries = Binaries::obtain()?;
        let guest = Guest::obtain(&binaries.guest_cache())?;
        let dir = tempfile::tempdir()?;
        let root = dir.path().join("root");
        write_leases(&root.join("leases"))?;
        fs::write(root.join("guarded"), include_str!("../../guest/guarded"))?;
        fs::write(root.join("story"), story)?;
        let mut pack = Command::new("sh");
        pack.args(["-ec", PACK, "pack"]).args([&binaries.agent, &guest.initrd]).current_dir(&root);
        process::output(&mut pack)?;

        let mut qemu = Command::new("timeout");
        qemu.args(["--foreground", &LIMIT_S.to_string(), "qemu-system-x86_64"]);
        qemu.args("-m 768 -nodefaults -display none -serial file:console -no-reboot".split(' '));
        qemu.arg("-kernel").arg(&guest.kernel).args(["-initrd", "initrd", "-append"]);
        qemu.arg(format!("{} rdinit=/guarded -- -uuid {VM}", guest::CMDLINE));
        let ended = process::output(qemu.current_dir(&dir));
        let console = fs::read_to_string(dir.path().join("console")).unwrap_or_default();
        ended.with_context(|| format!("run a machine, which said:\n{console}"))?;
        Ok(Self { console })
    }

    fn expect_survival(&self) -> Result<()> {
        let console = &self.console;
        ensure!(console.contains("SURVIVED"), "its story broke off:\n{console}");
        Ok(())
    }

    /// By the watchdog, at the end of the lease.
    fn expect_reset(&self) -> Result<()> {
        let console = &self.console;
        ensure!(console.contains("softdog: Initiating system reboot"), "no reset:\n{console}");
        let ages = console.lines().filter_map(|line| line.strip_prefix("AGE ")?.parse().ok());
        let age = ages.map(Duration::from_secs_f64).max().context("no lease began")?;
        println!("last heard {age:?} into its lease");
        ensure!((LIFE - FENCE_LEAD..OVER_AFTER).contains(&age), "reset at {age:?}:\n{console}");
        Ok(())
    }
}

/// A lease for each second of a machine's life, in a directory of that number.
fn write_leases(dir: &Path) -> Result<()> {
    let vm = GuardedVm { id: VM.parse()?, name: "guest".parse()?, since: None };
    for second in 0..LIMIT_S {
        let dir = dir.join(second.to_string());
        fs::create_dir_all(&dir)?;
        LeaseFile::open(&dir)?.write(Some(Duration::from_secs(second)), vec![vm.clone()])?;
    }
    Ok(())
}
