//! Tests the fencing daemon, which kills a host's high-availability VMs when the host's lease
//! expires. If the daemon fails, the kernel's `softdog` watchdog must reset the host. The host
//! under test is a QEMU VM, so a reset is harmless.
//!
//! The script `guest/fenced-host` sets up each scenario. Times are measured on the VM's clock.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_agent::fencing::lease_file::{FencedVms, HeldLease, LeaseFile};
use novacron_protocol::site::lease::{HostLease, WITH_WATCHDOG, expired_after};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::guest::{self, Guest};
use novacron_tests::lab::process;
use novacron_tests::lab::testing::{self, CpuLoad};

const VM: &str = "00000000-0000-4000-8000-000000000001";
/// Timeout of one watchdog scenario, in seconds. The longest takes 34 s on an idle core.
const LIMIT_S: u64 = 180;
/// Shell script that builds an initrd from the current directory, the agent binary `$1` with its
/// libraries, and the test guest's initrd `$2`.
const PACK: &str = r#"
strip -o novacron-agent "$1"
ldd "$1" | grep -o '/[^ ]*' | xargs cp --parents --dereference -t .
cat /proc/sys/kernel/random/boot_id >boot_id
chmod +x fenced-host
find . | cpio --quiet -o -H newc | cat - "$2" >../initrd
"#;

/// Shell script that runs its arguments as a command, at high CPU priority if permitted.
const PRIORITIZE: &str = r#"echo -15 >/proc/self/autogroup; exec nice -n -15 "$@""#;

#[test]
fn expired_lease_kills_the_guest_without_reset() -> Result<()> {
    run_scenario("at 20; test ! -e /proc/$guest/exe; at 22", MachineRun::expect_survival)
}

#[test]
fn hung_fencer_resets_the_host_before_failover() -> Result<()> {
    run_scenario("at 14; kill -STOP $fencer; at 30", MachineRun::expect_reset)
}

fn run_scenario(scenario: &str, check: fn(&MachineRun) -> Result<()>) -> Result<()> {
    testing::as_root(CpuLoad::Low, || check(&MachineRun::of(scenario)?))
}

/// Console output of the QEMU VM that ran a watchdog scenario, from boot to power-off or reset.
struct MachineRun {
    console: String,
}

impl MachineRun {
    /// Boots a QEMU VM and runs the shell script `scenario` in it. The script stops at the first
    /// failing command.
    fn of(scenario: &str) -> Result<Self> {
        let binaries = Binaries::obtain()?;
        let guest = Guest::obtain(&binaries.guest_cache())?;
        let dir = tempfile::tempdir()?;
        let root = dir.path().join("root");
        write_leases(&root.join("leases"))?;
        fs::write(root.join("fenced-host"), include_str!("../../guest/fenced-host"))?;
        fs::write(root.join("scenario"), scenario)?;
        let mut pack = Command::new("sh");
        pack.args(["-ec", PACK, "pack"]).args([&binaries.agent, &guest.initrd]).current_dir(&root);
        process::output(&mut pack)?;

        // This test is timing-sensitive, so QEMU needs enough CPU time while other tests run. Linux
        // autogrouping divides CPU time equally between sessions, so `setsid` gives QEMU its own
        // session.
        let mut qemu = Command::new("setsid");
        qemu.args(["--wait", "sh", "-c", PRIORITIZE, "sh", "timeout"]);
        qemu.args(["--foreground", &LIMIT_S.to_string(), "qemu-system-x86_64"]);
        qemu.args("-m 768 -nodefaults -display none -serial file:console -no-reboot".split(' '));
        qemu.arg("-kernel").arg(&guest.kernel).args(["-initrd", "initrd", "-append"]);
        qemu.arg(format!("{} rdinit=/fenced-host -- -uuid {VM}", guest::CMDLINE));
        let ended = process::output(qemu.current_dir(&dir));
        let console = fs::read_to_string(dir.path().join("console")).unwrap_or_default();
        ended.with_context(|| format!("run the test machine; console:\n{console}"))?;
        Ok(Self { console })
    }

    fn expect_survival(&self) -> Result<()> {
        let console = &self.console;
        ensure!(console.contains("SURVIVED"), "scenario did not complete:\n{console}");
        Ok(())
    }

    /// Checks that the watchdog reset the host at about the time when the host's lease expired.
    fn expect_reset(&self) -> Result<()> {
        let console = &self.console;
        ensure!(console.contains("softdog: Initiating system reboot"), "no reset:\n{console}");
        let ages = console.lines().filter_map(|line| line.strip_prefix("AGE ")?.parse().ok());
        let age = ages.map(Duration::from_secs_f64).max().context("no lease began")?;
        println!("last output {age:?} into the lease");
        let stop_at = HostLease::starting_at(Duration::ZERO, WITH_WATCHDOG).stop_at();
        ensure!(
            (stop_at..expired_after(WITH_WATCHDOG)).contains(&age),
            "reset at {age:?}:\n{console}"
        );
        Ok(())
    }
}

/// Writes lease files for the fencing daemon, which runs inside the test VM. The lease must start
/// when the scenario starts, but the VM's boot time varies. There is therefore one file per second:
/// subdirectory `N` holds a lease that starts at `N` seconds of uptime.
fn write_leases(dir: &Path) -> Result<()> {
    for second in 0..LIMIT_S {
        let dir = dir.join(second.to_string());
        fs::create_dir_all(&dir)?;
        let lease = HostLease::starting_at(Duration::from_secs(second), WITH_WATCHDOG);
        let held = HeldLease { lease, is_confirmed: true };
        LeaseFile::open(&dir)?.write(&FencedVms { held, protected: vec![VM.parse()?] })?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[test]
    fn stopping_the_fencer_early_in_a_lease_keeps_the_guest() -> Result<()> {
        run_scenario(
            "kill $fencer; wait $fencer; sleep 12; test -e /proc/$guest/exe",
            MachineRun::expect_survival,
        )
    }

    #[test]
    fn stopping_the_fencer_late_in_a_lease_kills_the_guest() -> Result<()> {
        let scenario =
            "at 14; kill $fencer; at 20; test ! -e /proc/$guest/exe; wait $fencer; at 30";
        run_scenario(scenario, MachineRun::expect_survival)
    }

    #[test]
    fn unkillable_guest_resets_the_host_despite_fencer_stop() -> Result<()> {
        // Simulate an unkillable guest with a QEMU PID file that names PID 1, which ignores SIGKILL.
        run_scenario(
            "echo 1 >/run/libvirt/qemu/init.pid; at 14; kill $fencer; at 30",
            MachineRun::expect_reset,
        )
    }
}
