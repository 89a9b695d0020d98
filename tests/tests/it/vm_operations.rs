//! Tests VM operations on real QEMU: cloud-init, consoles, clones, snapshots, edits, drift
//! correction and adoption.

use std::fs;
use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::vm::SnapshotView;
use novacron_api::volume::VolumeView;
use novacron_protocol::vm::{TargetState, VmStatus};
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::{Driver, virsh};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest, process};
use novacron_tests::wait;
use rustix::process::{Pid, Signal, kill_process};

const LAB: &str = "verb";
const VM: &str = "verb-one";
/// Timeout for a guest to boot. An emulated boot takes 3 s on an idle core, and longer under load.
const BOOT: Duration = Duration::from_secs(240);
const KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIExample ann@desk";

#[test]
fn vm_operations_work_and_drift_is_corrected() -> Result<()> {
    let plan = Plan { name: LAB.to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let fleet = lab.fleet();
        fleet.import_linux("tiny", &lab.guest)?;

        create_from_file(lab, &fleet)?;
        console(&fleet)?;
        vnc(lab, &fleet)?;
        clones(lab, &fleet)?;
        pause_and_reset(&fleet)?;
        snapshots(&fleet)?;
        live_edits(lab, &fleet)?;
        disks(lab, &fleet)?;
        edits(&fleet)?;
        drift(lab, &fleet)?;
        adopted_drift(lab, &fleet)?;
        invalid_specs(&fleet)?;
        misbehaving_guest_agent(&fleet)?;
        kept_disks(&fleet)?;
        adoption(lab, &fleet)?;
        Ok(())
    })
}

/// Builds the VM's spec file with cloud-init data and the given data disks.
fn spec(disks: &[(&str, &str)]) -> String {
    let disk = |(name, size)| format!("[[disks]]\nname = '{name}'\nsize = '{size}'\n");
    let disks: String = disks.iter().copied().map(disk).collect();
    format!(
        "name = '{VM}'\nimage = 'tiny'\nmemory = '128MiB'\nmemory_max = '160MiB'\ncpus_max = 2\n\
         display = 'vnc'\n[cloud_init]\nhostname = 'www'\nssh_keys = ['{KEY}']\n\
         user_data = '''\n#!/bin/sh\ntouch /test-identity\n\
         echo \"SCRIPT of $(hostname), on a disk with $(head -c 4 /dev/vda)\"\n\
         echo data | dd of=/dev/vda conv=notrunc,fsync 2>/dev/null\n'''\n{disks}"
    )
}

/// Creates a VM from a spec file and checks its cloud-init data and guest agent information.
fn create_from_file(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let file = lab.dir().join("vm.toml");
    fs::write(&file, spec(&[("data", "64MiB")]))?;
    let file = file.to_string_lossy();
    fleet.cli.run(&["vm", "plan", "-f", &file])?;
    ensure!(fleet.vms()?.is_empty(), "a plan created a VM");
    fleet.cli.run(&["vm", "apply", "-f", &file])?;
    let operations = fleet.operations()?.len();
    fleet.cli.run(&["vm", "apply", "-f", &file])?;
    assert_eq!(fleet.operations()?.len(), operations, "applying the same file was not idempotent");
    let seed = format!("{} www \"{KEY}\"", guest::SEED);
    wait::for_true("the guest's name and key", BOOT, || Ok(fleet.console(VM)?.contains(&seed)))?;
    wait::for_true("its script", BOOT, || Ok(fleet.console(VM)?.contains("SCRIPT of www")))?;
    wait::for_true("guest agent information", BOOT, || {
        Ok(fleet.cli.run(&["vm", "show", VM])?.contains("www[2J, Tiny Linux, 192.0.2.7"))
    })?;
    let picture = lab.dir().join("screen.png");
    fleet.cli.run(&["vm", "screenshot", VM, &picture.to_string_lossy()])?;
    ensure!(fs::read(&picture)?.starts_with(b"\x89PNG"), "screenshot is not a PNG");
    let events = fleet.cli.run(&["event", "list"])?;
    ensure!(events.contains(&format!("of VM {VM} was opened")), "no audit event: {events}");
    Ok(())
}

const NO_PANIC: &str = "lock is not poisoned";

/// The serial console shows guest output and forwards input, which the guest's kernel echoes.
fn console(fleet: &Fleet) -> Result<()> {
    let command = fleet.cli.command(&["vm", "console", VM]);
    // Skip the `timeout` wrapper, which would detach the command from the terminal.
    let words = command.get_args().skip(1).map(|word| word.to_string_lossy());
    let line: Vec<String> = words.map(|word| format!("'{word}'")).collect();
    let mut script = Command::new("script");
    script.args(["-q", "-e", "-c", &line.join(" "), "/dev/null"]);
    script.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut terminal = process::without_our_variables(&mut script).spawn()?;
    let mut keys = terminal.stdin.take().context("a pipe")?;
    let mut output = terminal.stdout.take().context("a pipe")?;
    let shown = Arc::new(Mutex::new(String::new()));
    let reader = std::thread::spawn({
        let shown = Arc::clone(&shown);
        move || {
            let mut piece = [0; 4096];
            while let Ok(len @ 1..) = output.read(&mut piece) {
                shown.lock().expect(NO_PANIC).push_str(&String::from_utf8_lossy(&piece[..len]));
            }
        }
    });
    let wait_shown = |text: &str| {
        wait::for_true(&format!("{text} on the terminal"), BOOT, || {
            Ok(shown.lock().expect(NO_PANIC).contains(text))
        })
    };
    wait_shown(&format!("connected to {VM}"))?;
    wait_shown(guest::TICK)?;
    keys.write_all(b"echo test\r")?;
    // The guest's periodic heartbeat line may appear in the middle of the echoed input. That line
    // has no lower-case letters, so filter it out by keeping only those.
    wait::for_true("the echo on the terminal", BOOT, || {
        let mut text = shown.lock().expect(NO_PANIC).clone();
        text.retain(|c| c.is_ascii_lowercase());
        Ok(text.contains("echotest"))
    })?;
    keys.write_all(&[0x1d])?;
    let status = terminal.wait()?;
    reader.join().expect("it only reads");
    ensure!(status.success(), "{status}: {}", shown.lock().expect(NO_PANIC));
    let events = fleet.cli.run(&["event", "list"])?;
    ensure!(events.contains(&format!("the serial console of VM {VM} was opened")), "{events}");
    Ok(())
}

/// A client of `vm vnc` receives the RFB handshake from the guest's display.
fn vnc(lab: &Lab, fleet: &Fleet) -> Result<()> {
    const PORT: &str = "5999";
    let mut command = fleet.cli.command(&["vm", "vnc", VM, "--port", PORT]);
    let mut relay = command.stdout(Stdio::null()).spawn()?;
    let (entry, viewer) =
        (lab.network.net.entry(), format!("head -c 8 </dev/tcp/127.0.0.1/{PORT}"));
    let greeted = wait::for_true("the greeting of VNC", BOOT, || {
        let mut command = Command::new("timeout");
        command.arg("10").args(&entry).args(["bash", "-c", &viewer]);
        Ok(process::output(&mut command)? == "RFB 003.")
    });
    kill_process(Pid::from_child(&relay), Signal::TERM)?;
    relay.wait()?;
    greeted
}

fn pause_and_reset(fleet: &Fleet) -> Result<()> {
    fleet.cli.run(&["vm", "pause", VM])?;
    assert_eq!(fleet.vm(VM)?.state, VmStatus::Paused);
    assert_rejected(fleet, &["vm", "start", VM], "is paused; resume it instead")?;
    let ticks = newest_tick(fleet)?;
    fleet.cli.run(&["vm", "resume", VM])?;
    assert_rejected(fleet, &["vm", "resume", VM], "is not paused")?;
    wait::for_true("the guest to tick on", BOOT, || Ok(newest_tick(fleet)? > ticks))?;
    fleet.cli.run(&["vm", "pause", VM])?;
    fleet.cli.run(&["vm", "stop", VM, "--within", "5m"])?;
    let console = fleet.console(VM)?;
    ensure!(console.contains(guest::STOPPING), "a paused guest was not told to power off");
    ensure!(console.contains(guest::ASKED), "shutdown did not use the guest agent");
    assert_rejected(fleet, &["vm", "screenshot", VM], "is stopped")?;
    boot(fleet, "start")?;
    boot(fleet, "reset")
}

fn snapshots(fleet: &Fleet) -> Result<()> {
    wait::for_true("a few ticks", BOOT, || Ok(newest_tick(fleet)? >= 3))?;
    fleet.cli.run(&["vm", "snapshot", "create", VM, "before"])?;
    assert_rejected(
        fleet,
        &["vm", "snapshot", "create", VM, "before"],
        "snapshot before already exists",
    )?;
    let kept: Vec<SnapshotView> = fleet.cli.json(&["vm", "snapshot", "list", VM])?;
    assert_eq!(kept.iter().map(|snapshot| snapshot.name.as_str()).collect::<Vec<_>>(), ["before"]);
    let then = newest_tick(fleet)?;
    wait::for_true("some more ticks", BOOT, || Ok(newest_tick(fleet)? > then + 5))?;
    let boots = boots(fleet)?;
    fleet.cli.run(&["vm", "snapshot", "revert", VM, "before"])?;
    // Reverting to the snapshot restores guest memory, so the guest's heartbeat counter goes back
    // without a reboot.
    wait::for_true("the tick counter to go back", BOOT, || Ok(!all_ticks(fleet)?.is_sorted()))?;
    assert_eq!(self::boots(fleet)?, boots);
    fleet.cli.run(&["vm", "snapshot", "delete", VM, "before"])?;
    assert_rejected(
        fleet,
        &["vm", "snapshot", "revert", VM, "before"],
        "there is no snapshot before",
    )
}

/// Clones of a running and of a stopped VM have the source's disk contents and their own identity.
fn clones(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let boots = boots(fleet)?;
    for (clone, flags) in [("verb-two", [].as_slice()), ("verb-three", &["--stopped"])] {
        if !flags.is_empty() {
            fleet.cli.run(&["vm", "stop", VM, "--force"])?;
        }
        fleet.cli.run(&[&["vm", "clone", VM, clone], flags].concat())?;
        assert_rejected(fleet, &["vm", "clone", VM, clone], &format!("VM {clone} already exists"))?;
        fleet.cli.run(&["vm", "start", clone])?;
        let has_booted = format!("SCRIPT of {clone}, on a disk with data");
        wait::for_true(&has_booted, BOOT, || Ok(fleet.console(clone)?.contains(&has_booted)))?;
        if flags.is_empty() {
            assert_eq!(self::boots(fleet)?, boots, "source VM was restarted");
            let ticks = newest_tick(fleet)?;
            wait::for_true("the source to tick on", BOOT, || Ok(newest_tick(fleet)? > ticks))?;
            let console = fleet.console(VM)?;
            let frozen =
                console.rsplit_once(guest::FROZEN).context("filesystems were not frozen")?;
            ensure!(frozen.1.contains(guest::THAWED), "its disks stay frozen");
        }
        let id = fleet.vm(clone)?.meta.id.to_string();
        fleet.cli.run(&["vm", "delete", clone])?;
        for host in &lab.hosts {
            assert_eq!(host.files_about(&id)?, Vec::<std::path::PathBuf>::new());
        }
    }
    boot(fleet, "start")
}

/// Disk, vCPU and memory changes apply to a running guest without a restart.
fn live_edits(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let vm = fleet.vm(VM)?;
    let host = vm.host.as_ref().context("VM has no host")?.name.to_string();
    let (space, domain) = (&lab.host(&host)?.space, vm.meta.id.to_string());
    let boots = boots(fleet)?;
    let file = lab.dir().join("larger.toml");
    fs::write(&file, spec(&[("data", "96MiB"), ("more", "32MiB"), ("most", "48MiB")]))?;
    let file = file.to_string_lossy();
    let plan = fleet.cli.run(&["vm", "edit", VM, "-f", &file, "--dry-run"])?;
    assert_eq!(fleet.cli.run(&["vm", "plan", "-f", &file])?, plan);
    let text = fleet.cli.run(&["vm", "apply", "-f", &file])?;
    ensure!(!fleet.vm(VM)?.needs_restart, "{text}");
    let sizes = virsh(space, &["domblkinfo", &domain, "--all"])?;
    for size in [96_u64 << 20, 32 << 20, 48 << 20] {
        ensure!(sizes.contains(&size.to_string()), "{sizes}");
    }
    let text = fleet.cli.run(&["vm", "resize", VM, "--cpus", "2"])?;
    ensure!(!fleet.vm(VM)?.needs_restart, "{text}");
    let cpus = virsh(space, &["vcpucount", &domain, "--live", "--active"])?;
    assert_eq!((cpus.trim(), self::boots(fleet)?), ("2", boots));
    balloon(fleet, |mib| {
        let has = format!("actual {}\n", mib << 10);
        Ok(virsh(space, &["dommemstat", &domain])?.contains(&has))
    })?;
    assert_eq!(self::boots(fleet)?, boots);
    Ok(())
}

/// The memory balloon grows and shrinks a running guest up to `memory_max`.
fn balloon(fleet: &Fleet, has_mib: impl Fn(u64) -> Result<bool>) -> Result<()> {
    wait::for_true("the balloon to reach its initial size", BOOT, || has_mib(128))?;
    for mib in [160, 144, 128] {
        let text = fleet.cli.run(&["vm", "resize", VM, "--memory", &format!("{mib}MiB")])?;
        ensure!(has_mib(mib)? && !fleet.vm(VM)?.needs_restart, "{text}");
    }
    assert_rejected(fleet, &["vm", "resize", VM, "--memory", "192MiB"], "memory_max: must be")
}

/// A hot-unplugged disk becomes a volume that can be attached again and resized.
fn disks(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let vm = fleet.vm(VM)?;
    let host = vm.host.as_ref().context("VM has no host")?.name.to_string();
    let (space, domain, boots) = (&lab.host(&host)?.space, vm.meta.id.to_string(), boots(fleet)?);
    fleet.cli.run(&["vm", "disk", "detach", VM, "more"])?;
    ensure!(!fleet.vm(VM)?.needs_restart, "guest did not release the disk");
    ensure!(!virsh(space, &["domblklist", &domain])?.contains("data-more"));
    let volumes = || fleet.cli.json::<Vec<VolumeView>>(&["volume", "list"]);
    wait::for_true("the volume", BOOT, || {
        Ok(volumes()?.iter().any(|it| it.name.as_str() == "verb-one-more"))
    })?;
    assert_rejected(
        fleet,
        &["vm", "disk", "attach", VM, "back", "--volume", "verb-one"],
        "not found",
    )?;
    assert_rejected(
        fleet,
        &["vm", "disk", "attach", VM, "back", "--size", "99999TiB"],
        "disks.2.size: must be",
    )?;
    fleet.cli.run(&["vm", "disk", "attach", VM, "back", "--volume", "verb-one-more"])?;
    fleet.cli.run(&["vm", "disk", "resize", VM, "back", "64MiB"])?;
    ensure!(!fleet.vm(VM)?.needs_restart);
    ensure!(virsh(space, &["domblkinfo", &domain, "--all"])?.contains(&(64_u64 << 20).to_string()));
    wait::for_true("no volume", BOOT, || Ok(volumes()?.is_empty()))?;
    let shown = fleet.cli.run(&["vm", "show", VM])?;
    ensure!(
        !shown.contains("domain definition"),
        "the agent's own change was reported as drift: {shown}"
    );
    assert_eq!(self::boots(fleet)?, boots);
    Ok(())
}

/// `vm delete --keep-disks` turns disks into volumes, which can be managed and deleted.
fn kept_disks(fleet: &Fleet) -> Result<()> {
    let host = fleet.vm(VM)?.host.context("VM has no host")?.name.to_string();
    fleet.cli.run(&["vm", "delete", VM, "--keep-disks"])?;
    let volumes = || fleet.cli.json::<Vec<VolumeView>>(&["volume", "list"]);
    wait::for_true("its disks to be volumes", BOOT, || Ok(volumes()?.len() == 3))?;
    fleet.cli.run(&["volume", "create", "spare", "--size", "1MiB", "--host", &host])?;
    fleet.cli.run(&["volume", "resize", "spare", "2MiB"])?;
    assert_rejected(fleet, &["volume", "resize", "spare", "1MiB"], "must be 2 MiB")?;
    for volume in volumes()? {
        fleet.cli.run(&["volume", "delete", &volume.id.to_string()])?;
    }
    ensure!(volumes()?.is_empty());
    Ok(())
}

/// Adopts a running unmanaged domain. Its disk file survives the VM's deletion.
fn adoption(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let host = lab.hosts.first().context("lab has no host")?;
    let (space, name) = (&host.space, host.name());
    let (disk, xml) = (lab.dir().join("theirs.qcow2"), lab.dir().join("theirs.xml"));
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-O", "qcow2"]).args([&lab.guest.disk, &disk]);
    process::output(&mut convert)?;
    let domain = |name: &str, more: &str| {
        format!(
            "<domain type='qemu'><name>{name}</name><memory unit='MiB'>64</memory><vcpu>1</vcpu>\
             <os><type machine='pc'>hvm</type></os><features><acpi/></features><devices>\
             <disk type='file' device='disk'><driver name='qemu' type='qcow2'/>\
             <source file='{}'/><target dev='vda' bus='virtio'/></disk>\
             <serial type='pty'/>{more}</devices></domain>",
            disk.display()
        )
    };
    for (name, more) in [("Old One", ""), ("odd", "<sound model='ac97'/>")] {
        fs::write(&xml, domain(name, more))?;
        virsh(space, &["define", &xml.to_string_lossy()])?;
    }
    let theirs = virsh(space, &["dumpxml", "odd"])?;
    let namesake = ["vm", "create", "odd", "--image", "tiny", "--memory", "128MiB"];
    assert_rejected(fleet, &namesake, "has the name odd")?;
    let ours = fleet.vm("odd")?.meta.id.to_string();
    fleet.cli.run(&["vm", "delete", "odd"])?;
    assert_eq!(
        virsh(space, &["dumpxml", "odd"])?,
        theirs,
        "unmanaged domain with the same name was modified"
    );
    assert_eq!(host.files_about(&ours)?, Vec::<std::path::PathBuf>::new());
    virsh(space, &["start", "Old One"])?;
    let run = || virsh(space, &["domid", "Old One"]);
    let (id, before) = (virsh(space, &["domuuid", "Old One"])?, run()?);
    let listed = fleet.cli.run(&["host", "domains", &name])?;
    ensure!(listed.contains(id.trim()) && listed.contains("sound"), "{listed}");
    assert_rejected(fleet, &["vm", "adopt", &name, "odd"], "would drop: sound")?;
    assert_rejected(fleet, &["vm", "adopt", &name, "Old One"], "a name may contain")?;
    virsh(space, &["autostart", "Old One"])?;
    let adopt = ["vm", "adopt", &name, "Old One", "--name", "adopted"];
    assert_rejected(fleet, &adopt, &format!("virsh autostart --disable {}", id.trim()))?;
    virsh(space, &["autostart", "--disable", "Old One"])?;
    ensure!(fleet.vms()?.is_empty(), "a rejected adoption created a VM");
    // Without a graphics adapter, libvirt puts the disk in the slot that a VM reserves for one.
    assert_rejected(fleet, &adopt, "would drop: the PCI address of vda")?;
    fleet.cli.run(&[&adopt[..], &["--force"]].concat())?;
    let vm = fleet.vm("adopted")?;
    assert_eq!((vm.meta.id.to_string().as_str(), vm.state), (id.trim(), VmStatus::Running));
    assert_eq!(run()?, before, "adoption restarted the domain");
    ensure!(vm.needs_restart, "adopted VM must need a restart");

    // Simulate a backup tool that takes an external disk snapshot. The agent must not switch the
    // guest from the new qcow2 overlay back to the original file.
    let newer = lab.dir().join("newer.qcow2");
    let place = format!("vda,file={}", newer.display());
    let snapshot = ["snapshot-create-as", "Old One", "--disk-only", "--no-metadata", "--diskspec"];
    virsh(space, &[&snapshot[..], &[&place]].concat())?;
    fleet.cli.run(&["vm", "disk", "attach", "adopted", "more", "--size", "1MiB"])?;
    let disks = virsh(space, &["domblklist", "Old One"])?;
    ensure!(disks.contains("newer.qcow2") && !disks.contains("theirs.qcow2"), "{disks}");
    virsh(space, &["blockcommit", "Old One", "vda", "--active", "--pivot"])?;

    fleet.cli.run(&["vm", "restart", "adopted", "--force"])?;
    wait::for_true("a boot from its disk", BOOT, || {
        Ok(fleet.console("adopted")?.contains(guest::DISK_READY))
    })?;
    ensure!(!fleet.vm("adopted")?.needs_restart);
    fleet.cli.run(&["vm", "delete", "adopted"])?;
    wait::for_true("its disk to be a volume", BOOT, || {
        Ok(fleet.cli.run(&["volume", "list"])?.contains("adopted-vda"))
    })?;
    fleet.cli.run(&["volume", "delete", "adopted-vda"])?;
    ensure!(disk.exists(), "unmanaged disk file was deleted");
    let kept = host.files_about(id.trim())?;
    let kept = kept.iter().find(|file| file.extension().is_some_and(|ending| ending == "xml"));
    let kept = kept.context("original domain XML was not saved")?;
    virsh(space, &["define", &kept.to_string_lossy()])?;
    ensure!(virsh(space, &["domblklist", "Old One"])?.contains("theirs.qcow2"));
    virsh(space, &["undefine", "Old One"])?;
    virsh(space, &["undefine", "odd"]).map(drop)
}

fn edits(fleet: &Fleet) -> Result<()> {
    let text =
        fleet.cli.run(&["vm", "resize", VM, "--memory", "192MiB", "--memory-max", "192MiB"])?;
    ensure!(text.contains("at the next start: memory"), "{text}");
    ensure!(fleet.vm(VM)?.needs_restart);
    fleet.cli.run(&["vm", "restart", VM, "--force"])?;
    ensure!(!fleet.vm(VM)?.needs_restart);
    let (size, most) = ("9TiB", "--memory-max");
    assert_rejected(fleet, &["vm", "resize", VM, "--memory", size, most, size], "memory wanted")
}

/// Changes made with `virsh` are reported as drift and corrected.
fn drift(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let vm = fleet.vm(VM)?;
    let host = vm.host.as_ref().context("VM has no host")?.name.to_string();
    let space = &lab.host(&host)?.space;
    for (done, correction) in [("suspend", "resume"), ("destroy", "start"), ("undefine", "define")]
    {
        let domain = vm.meta.id.to_string();
        virsh(space, &[done, &domain])?;
        if done == "undefine" {
            // Run `virsh destroy` after `virsh undefine`. In the opposite order, the agent could
            // restart the domain between the two commands.
            virsh(space, &["destroy", &domain])?;
        }
        wait::for_true(&format!("the agent to {correction} the domain"), BOOT, || {
            let runs = virsh(space, &["domstate", &domain]).is_ok_and(|s| s.trim() == "running");
            Ok(runs && fleet.vm(VM)?.state == VmStatus::Running)
        })?;
    }
    // Wait for the boot to finish, because QEMU under TCG may crash if a device is hot-plugged into
    // a booting guest.
    let before = newest_tick(fleet)?;
    wait::for_true("the guest to have booted", BOOT, || Ok(newest_tick(fleet)? != before))
        .with_context(|| format!("VM: {:?}\nconsole: {:?}", fleet.vm(VM), fleet.console(VM)))?;
    let domain = vm.meta.id.to_string();
    let shows = |text: &str| Ok(fleet.cli.run(&["vm", "show", VM])?.contains(text));
    let unmanaged_disk = lab.dir().join("stranger.raw");
    fs::write(&unmanaged_disk, [0; 4096])?;
    virsh(space, &["attach-disk", &domain, &unmanaged_disk.to_string_lossy(), "vdx", "--live"])?;
    wait::for_true("disk drift to be reported", BOOT, || shows("domain definition (live disk)"))?;
    virsh(space, &["setvcpus", &domain, "7", "--maximum", "--config"])?;
    wait::for_true("vCPU drift to be reported", BOOT, || shows("(live disk, vcpu)"))?;
    fleet.cli.run(&["vm", "restart", VM, "--force"])?;
    ensure!(!shows("domain definition")?, "the change is shown after it was undone");
    ensure!(!virsh(space, &["domblklist", &domain])?.contains("stranger"));
    ensure!(!virsh(space, &["vcpucount", &domain, "--maximum", "--config"])?.contains('7'));
    Ok(())
}

/// With `on_drift = 'adopt'`, a power state set with `virsh` is not reverted. It becomes the VM's
/// desired state.
fn adopted_drift(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let file = lab.dir().join("lenient.toml");
    fs::write(&file, "name = 'lenient'\nimage = 'tiny'\nmemory = '128MiB'\non_drift = 'adopt'")?;
    fleet.cli.run(&["vm", "create", "-f", &file.to_string_lossy()])?;
    fleet.wait_booted("lenient", BOOT)?;
    let domain = fleet.vm("lenient")?.meta.id.to_string();
    for (done, target, state) in [
        ("suspend", TargetState::Paused, VmStatus::Paused),
        ("resume", TargetState::Running, VmStatus::Running),
        ("shutdown", TargetState::Stopped, VmStatus::Stopped),
        ("start", TargetState::Running, VmStatus::Running),
        ("destroy", TargetState::Stopped, VmStatus::Stopped),
    ] {
        virsh(&lab.hosts[0].space, &[done, &domain])?;
        wait::for_true(&format!("virsh {done} to be adopted"), BOOT, || {
            fleet.vm("lenient").map(|vm| (vm.target, vm.state) == (target, state))
        })?;
    }
    fleet.cli.run(&["vm", "delete", "lenient"]).map(drop)
}

/// VM spec fragments whose strings end up in domain XML or file paths, each with the expected error
/// text. The test replaces `@` with a malicious string.
const TEXTS: &[(&str, &str)] = &[
    ("labels = { @ = 'a' }", "spec.labels"),
    ("labels = { a = @ }", "spec.labels"),
    ("host_labels = { @ = 'a' }", "spec.host_labels"),
    ("host_labels = { a = @ }", "spec.host_labels"),
    ("cpu_model = @", "spec.cpu_model"),
    ("machine = @", "spec.machine"),
    ("firmware = @", "spec.firmware"),
    ("display = @", "spec.display"),
    ("cdroms = [{ image = @ }]", "not found"),
    ("root = { bus = @ }", "spec.root.bus"),
    ("root = { cache = @ }", "spec.root.cache"),
    ("root = { pool = @ }", "spec.root.pool"),
    ("disks = [{ size = 1, name = @ }]", "spec.disks.0.name"),
    ("disks = [{ name = 'd', size = 1, bus = @ }]", "spec.disks.0.bus"),
    ("disks = [{ name = 'd', size = 1, cache = @ }]", "spec.disks.0.cache"),
    ("disks = [{ name = 'd', size = 1, pool = @ }]", "spec.disks.0.pool"),
    ("disks = [{ name = 'd', size = 1, volume = @ }]", "spec.disks.0.volume"),
    ("networks = [{ bridge = @ }]", "spec.networks.0.bridge"),
    ("networks = [{ libvirt_network = @ }]", "spec.networks.0.libvirt_network"),
    ("networks = [{ mac = @ }]", "spec.networks.0.mac"),
    ("networks = [{ model = @ }]", "spec.networks.0.model"),
    ("cloud_init = { hostname = @ }", "spec.cloud_init.hostname"),
    ("on_disconnect = @", "spec.on_disconnect"),
    ("on_drift = @", "spec.on_drift"),
    ("ha = @", "spec.ha"),
    ("replicate = @", "spec.replicate"),
];

/// Invalid and malicious specs are rejected with the field name and create no VM.
fn invalid_specs(fleet: &Fleet) -> Result<()> {
    let file = std::env::temp_dir().join(format!("{LAB}-hostile.toml"));
    let absurd = [
        ("memory = '99999TiB'", "spec.memory"),
        ("disk = '99999TiB'", "spec.disk"),
        ("cpus = 100000", "spec.cpus"),
        ("cloud_init = { ssh_keys = [\"a\\nroot:x\"] }", "spec.cloud_init.ssh_keys.0"),
        ("root = { pool = 'nowhere' }", "there is no pool nowhere"),
    ];
    let absurd = absurd.map(|(line, why)| (line.to_owned(), why));
    let injected = [r#""x'/><evil a='\"""#, "'../../etc'"].into_iter().flat_map(|evil| {
        // Path-like labels are valid, because labels are never used as paths.
        let texts =
            TEXTS.iter().filter(move |(line, _)| !(line.contains("labels") && evil.contains("..")));
        texts.map(move |(line, why)| (line.replace('@', evil), *why))
    });
    for (line, why) in absurd.into_iter().chain(injected) {
        fs::write(&file, format!("name = 'evil'\nimage = 'tiny'\n{line}\n"))?;
        let rejection =
            assert_rejected(fleet, &["vm", "create", "-f", &file.to_string_lossy()], why);
        fs::remove_file(&file)?;
        rejection?;
    }
    assert_eq!(fleet.vms()?.len(), 1, "an invalid spec created a VM");
    Ok(())
}

/// A guest agent that returns garbage, hangs or ignores requests does not block VM operations.
fn misbehaving_guest_agent(fleet: &Fleet) -> Result<()> {
    let seed = std::env::temp_dir().join(format!("{LAB}-liar"));
    fs::write(&seed, "#!/bin/sh\ntouch /lie\n")?;
    let create = ["vm", "create", "liar", "--image", "tiny", "--memory", "128MiB", "--user-data"];
    let created = fleet.cli.run(&[create.as_slice(), &[&seed.to_string_lossy()]].concat());
    fs::remove_file(&seed)?;
    created?;
    wait::for_true("the guest agent to stop responding", BOOT, || {
        ensure!(fleet.cli.run(&["vm", "show", "liar"])?.contains("running"));
        Ok(fleet.console("liar")?.contains("NOVACRON GUEST SILENT"))
    })?;
    fleet.cli.run(&["vm", "disk", "attach", "liar", "data", "--size", "1MiB"])?;
    fleet.cli.run(&["vm", "clone", "liar", "liar-2", "--stopped"])?;
    fleet.cli.run(&["vm", "delete", "liar-2"])?;
    fleet.cli.run(&["vm", "stop", "liar", "--within", "2s"])?;
    assert_eq!(fleet.vm("liar")?.state, VmStatus::Stopped);
    fleet.cli.run(&["vm", "delete", "liar"]).map(drop)
}

fn assert_rejected(fleet: &Fleet, args: &[&str], why: &str) -> Result<()> {
    let line = args.join(" ");
    let error = fleet.cli.run(args).err().with_context(|| format!("{line} was not refused"))?;
    let text = format!("{error:#}");
    ensure!(text.contains(why), "{line}: {text}");
    Ok(())
}

/// Runs `vm start` or `vm reset`, and waits for the first heartbeat of the resulting boot.
fn boot(fleet: &Fleet, verb: &str) -> Result<()> {
    let before = boots(fleet)?;
    fleet.cli.run(&["vm", verb, VM])?;
    wait::for_true(&format!("the boot after a {verb}"), BOOT, || {
        Ok(boots(fleet)? == before + 1 && !all_ticks(fleet)?.is_empty())
    })
}

/// Returns the heartbeat counters that the guest has printed since its last boot.
fn all_ticks(fleet: &Fleet) -> Result<Vec<u64>> {
    let console = fleet.console(VM)?;
    let (_, since_boot) = console.rsplit_once(guest::READY).context("the guest has not booted")?;
    Ok(since_boot.split_inclusive('\n').filter_map(guest::newest_tick).collect())
}

fn newest_tick(fleet: &Fleet) -> Result<u64> {
    Ok(guest::newest_tick(&fleet.console(VM)?).unwrap_or_default())
}

fn boots(fleet: &Fleet) -> Result<usize> {
    Ok(guest::boots(&fleet.console(VM)?, &fleet.vm(VM)?.meta.id.to_string()))
}
