//! Runs the updater with real dpkg and minisign on a system in a temporary directory.

#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use novacron_protocol::host::system::SystemReport;
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::wire::upgrade::{
    NodeAction, NodeRequest, UpdatePhase, UpdateStatus, UpdaterRequest, UpgradeComponent,
};
use novacron_protocol::{Digest, ImageId, ObjectId};
use uuid::Uuid;

const CONFIG: &str = "etc/novacron/agent.toml";
/// dpkg's default options, and those that let an ordinary user install into a directory.
const DPKG_FORCE: &str = "security-mac,downgrade,not-root,bad-path";

/// A system with version 1.0.0 of the agent's package.
struct Machine {
    dir: tempfile::TempDir,
    updater: Option<Child>,
    upgrade: u128,
}

struct SignedPackage {
    content: Vec<u8>,
    signature: String,
}

impl Machine {
    fn start() -> Self {
        let mut this = Self { dir: tempfile::tempdir().unwrap(), updater: None, upgrade: 0 };
        this.shell(
            "mkdir -p root/etc/novacron/release-keys root/var/lib/dpkg/{info,updates}
             touch root/var/lib/dpkg/status
             minisign -GW -s trusted.key -p root/etc/novacron/release-keys/a.pub
             minisign -GW -s foreign.key -p foreign.pub",
        );
        this.package("1.0.0", "trusted", "");
        this.shell("dpkg --root=$PWD/root --install package.deb");
        this.restart();
        this
    }

    fn shell(&self, script: &str) {
        let mut bash = Command::new("bash");
        bash.env("DPKG_FORCE", DPKG_FORCE);
        let output = bash.args(["-ec", script]).current_dir(&self.dir).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn path(&self, path: &str) -> PathBuf {
        self.dir.path().join("root").join(path)
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap().trim().to_owned()
    }

    /// Builds and signs `package.deb`. `fields` take precedence in the signature's comment.
    fn package(&self, version: &str, key: &str, fields: &str) -> SignedPackage {
        self.shell(&format!(
            "mkdir -p tree/{{DEBIAN,usr/bin,etc/novacron}}
             echo {version} | tee tree/usr/bin/novacron-agent tree/{CONFIG}
             echo /{CONFIG} >tree/DEBIAN/conffiles
             arch=$(dpkg --print-architecture)
             printf '%s\\n' 'Package: novacron-agent' 'Version: {version}-1' \"Architecture: $arch\" \
                 'Maintainer: NovaCron' 'Description: test' >tree/DEBIAN/control
             dpkg-deb -Znone --build tree package.deb
             minisign -S -s {key}.key -m package.deb \
                 -t \"{fields} package=novacron-agent version={version} arch=$arch upgrades-from=1.0.0\""
        ));
        let path = |name| self.dir.path().join(name);
        let signature = fs::read_to_string(path("package.deb.minisig")).unwrap();
        SignedPackage { content: fs::read(path("package.deb")).unwrap(), signature }
    }

    fn stop(&mut self) {
        if let Some(mut updater) = self.updater.take() {
            updater.kill().unwrap();
            updater.wait().unwrap();
        }
    }

    fn restart(&mut self) {
        self.stop();
        let mut updater = Command::new(env!("CARGO_BIN_EXE_novacron-updater"));
        updater
            .arg("--root")
            .arg(self.path(""))
            .env("DPKG_FORCE", DPKG_FORCE)
            .stderr(Stdio::null());
        self.updater = Some(updater.spawn().unwrap());
        poll(|| UnixStream::connect(self.path("run/novacron-updater/socket")).ok());
    }

    fn call(&self, action: NodeAction, package: &[u8]) -> Result<UpdateStatus, String> {
        let upgrade = ObjectId::from_uuid(Uuid::from_u128(self.upgrade));
        let (component, request) = (UpgradeComponent::Agent, NodeRequest { upgrade, action });
        let mut stream = UnixStream::connect(self.path("run/novacron-updater/socket")).unwrap();
        let mut line = serde_json::to_vec(&UpdaterRequest { component, request }).unwrap();
        stream.write_all(&[&line[..], b"\n", package].concat()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        line.clear();
        stream.read_to_end(&mut line).unwrap();
        serde_json::from_slice(&line).unwrap()
    }

    /// Stages `package` as a new upgrade.
    fn stage(&mut self, package: SignedPackage) -> Result<UpdateStatus, String> {
        self.upgrade += 1;
        let (image, cmdline) = (ImageId(Digest([0; 32])), String::new());
        let boot = ImageBoot { image, files: Vec::new(), cmdline };
        let action = NodeAction::Stage { package: boot, signature: package.signature };
        self.call(action, &package.content)
    }

    /// Repeats `action` until the update is in `phase`.
    fn until(&self, action: NodeAction, phase: UpdatePhase) -> UpdateStatus {
        poll(|| Some(self.call(action.clone(), &[]).unwrap()).filter(|it| it.phase == phase))
    }

    fn install(&mut self, version: &str) {
        let staged = self.stage(self.package(version, "trusted", "")).unwrap();
        assert_eq!(staged.phase, UpdatePhase::Staged, "{staged:?}");
        self.until(NodeAction::Install { timeout_s: 600 }, UpdatePhase::Unconfirmed);
    }

    fn version(&self) -> String {
        self.read("usr/bin/novacron-agent")
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

fn poll<T>(mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(180);
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Lets apt find `tool` 2 from a security archive, which needs a new package, and version 9 of the agent.
const ARCHIVE: &str = r#"
    mkdir -p root/etc/apt/{apt.conf.d,preferences.d} root/var/{lib/apt/lists,cache/apt/archives}/partial root/var/log/apt
    mkdir -p root/proc/sys/kernel/random archive
    echo first >root/proc/sys/kernel/random/boot_id
    build() {
        rm -rf deb; mkdir -p deb/{DEBIAN,usr/bin}; echo "$2" >"deb/usr/bin/$1"
        printf '%s\n' "Package: $1" "Version: $2" 'Architecture: all' 'Maintainer: NovaCron' 'Description: test' ${3:+"$3"} >deb/DEBIAN/control
        dpkg-deb -Znone --build deb "archive/$1-$2.deb"
        { cat deb/DEBIAN/control; echo "Filename: ./$1-$2.deb"; echo "Size: $(stat -c %s "archive/$1-$2.deb")"
          echo "SHA256: $(sha256sum <"archive/$1-$2.deb" | cut -c-64)"; echo; } >>archive/Packages
    }
    build tool 1; build tool 2 'Depends: library'; build library 1; build novacron-agent 9
    printf 'Label: Test-Security\nSuite: stable-security\nDate: %s\nSHA256:\n %s %s Packages\n' "$(date -Ru)" \
        "$(sha256sum <archive/Packages | cut -c-64)" "$(stat -c %s archive/Packages)" >archive/Release
    dpkg --root=$PWD/root --install archive/tool-1.deb
    echo "deb [trusted=yes] copy:$PWD/archive ./" >root/etc/apt/sources.list
    chmod -R a+rX .
"#;

#[test]
fn system_update_installs_all_but_novacron_and_needs_a_reboot_and_a_confirmation() {
    let mut machine = Machine::start();
    machine.shell(ARCHIVE);
    machine.until(NodeAction::StageSystem, UpdatePhase::Staged);
    assert_eq!(machine.read("usr/bin/tool"), "1");
    let report = poll(|| {
        let text = fs::read(machine.path("run/novacron-updater/system.json")).ok()?;
        serde_json::from_slice::<SystemReport>(&text).ok().filter(|it| it.summary.updates > 0)
    });
    let [update] = &report.packages[..] else { panic!("{report:?}") };
    assert_eq!(
        (update.name.as_str(), update.available.as_str(), update.is_security),
        ("tool", "2", true)
    );

    // The daily refresh changes nothing for an update that has begun.
    machine.shell("rm root/var/lib/apt/lists/*Packages*");
    let install = NodeAction::UpdateSystem { timeout_s: 600 };
    machine.until(install.clone(), UpdatePhase::Rebooting);
    assert_eq!(["tool", "library"].map(|it| machine.read(&format!("usr/bin/{it}"))), ["2", "1"]);
    assert_eq!(machine.version(), "1.0.0");
    machine.restart();
    assert_eq!(machine.call(NodeAction::Confirm, &[]).unwrap().phase, UpdatePhase::Rebooting);
    let busy = machine.stage(machine.package("1.1.0", "trusted", "")).unwrap_err();
    assert!(busy.contains("system update is still in progress"), "{busy}");

    machine.upgrade = 0;
    machine.shell("echo second >root/proc/sys/kernel/random/boot_id");
    machine.restart();
    machine.until(install, UpdatePhase::Unconfirmed);
    let kept = machine.until(NodeAction::RollBack, UpdatePhase::Confirmed);
    assert!(kept.reason.contains("keeps the update"), "{kept:?}");
    machine.upgrade = 7;
    machine.until(NodeAction::StageSystem, UpdatePhase::UpToDate);
    machine.shell("rm -r archive");
    machine.upgrade = 8;
    let refused = machine.until(NodeAction::StageSystem, UpdatePhase::Refused);
    assert!(refused.reason.contains("cannot download"), "{refused:?}");
}

#[test]
fn interrupted_system_update_is_repaired_and_waits_for_the_leader() {
    let mut machine = Machine::start();
    machine.shell(ARCHIVE);
    machine.until(NodeAction::StageSystem, UpdatePhase::Staged);
    machine.stop();
    machine.shell(
        "dpkg --root=$PWD/root --unpack archive/tool-2.deb
         sed -i s/Staged/Installing/ root/var/lib/novacron/updater/system/update.json",
    );
    machine.restart();
    machine.until(NodeAction::Report, UpdatePhase::Staged);
    assert_eq!(machine.read("var/lib/dpkg/status").matches("install ok installed").count(), 3);
}

#[test]
fn unfit_packages_are_refused_and_cannot_be_installed() {
    let mut machine = Machine::start();
    let package = |version, key, fields| machine.package(version, key, fields);
    let unsigned = SignedPackage { signature: String::new(), ..package("1.1.0", "trusted", "") };
    let mut tampered = package("1.1.0", "trusted", "");
    tampered.content[200] ^= 1;
    let mut relabelled = package("0.9.0", "trusted", "");
    relabelled.signature = relabelled.signature.replace("version=0.9.0", "version=1.9.0");
    let cases = [
        (unsigned, "not a minisign signature"),
        (tampered, "changed after signing"),
        (relabelled, "changed after signing"),
        (package("1.1.0", "foreign", ""), "not signed with a trusted release key"),
        (package("1.1.0", "trusted", "arch=riscv64"), "is for riscv64"),
        (package("0.9.0", "trusted", ""), "not newer than the installed 1.0.0"),
        (package("1.2.0", "trusted", "upgrades-from=1.1.0"), "upgrade to 1.1.0 first"),
        (package("1.1.0", "trusted", "package=novacron-controlplane"), "not novacron-agent"),
    ];
    for (package, cause) in cases {
        machine.stage(package).unwrap();
        let status = machine.call(NodeAction::Install { timeout_s: 60 }, &[]).unwrap();
        assert!(
            status.phase == UpdatePhase::Refused && status.reason.contains(cause),
            "{status:?}"
        );
    }
    assert_eq!(machine.version(), "1.0.0");
}

#[test]
fn confirmed_package_survives_a_restart_and_can_be_rolled_back() {
    let mut machine = Machine::start();
    machine.install("1.1.0");
    machine.until(NodeAction::Confirm, UpdatePhase::Confirmed);
    machine.restart();
    assert_eq!(machine.call(NodeAction::Report, &[]).unwrap().phase, UpdatePhase::Confirmed);
    assert_eq!([machine.version(), machine.read(CONFIG)], ["1.1.0"; 2]);
    machine.until(NodeAction::RollBack, UpdatePhase::RolledBack);
    assert_eq!([machine.version(), machine.read(CONFIG)], ["1.0.0"; 2]);
}

#[test]
fn unconfirmed_package_rolls_back_when_the_requests_stop() {
    let mut machine = Machine::start();
    machine.stage(machine.package("1.1.0", "trusted", "")).unwrap();
    machine.call(NodeAction::Install { timeout_s: 0 }, &[]).unwrap();
    let status = machine.until(NodeAction::Report, UpdatePhase::RolledBack);
    assert!(status.reason.contains("rolled back by itself"), "{status:?}");
    assert_eq!(machine.version(), "1.0.0");
}

#[test]
fn edited_configuration_survives_a_rollback_and_the_next_upgrade() {
    let mut machine = Machine::start();
    fs::write(machine.path(CONFIG), "edited").unwrap();
    machine.install("1.1.0");
    let error = machine.stage(machine.package("1.2.0", "trusted", "")).unwrap_err();
    assert!(error.contains("still in progress"), "{error}");
    machine.upgrade -= 1;
    machine.until(NodeAction::RollBack, UpdatePhase::RolledBack);
    machine.install("1.2.0");
    assert_eq!([machine.version(), machine.read(CONFIG)], ["1.2.0", "edited"]);
}

#[test]
fn interrupted_installation_is_rolled_back_at_startup() {
    let mut machine = Machine::start();
    machine.stage(machine.package("1.1.0", "trusted", "")).unwrap();
    machine.stop();
    // This is the state after a power cut between dpkg's unpacking and its configuring.
    machine.shell(
        "sed -i s/Staged/Installing/ root/var/lib/novacron/updater/novacron-agent/update.json
         dpkg --root=$PWD/root --unpack package.deb",
    );
    assert_eq!(machine.version(), "1.1.0");
    machine.restart();
    let status = machine.until(NodeAction::Report, UpdatePhase::RolledBack);
    assert!(status.reason.contains("interrupted"), "{status:?}");
    assert_eq!(machine.version(), "1.0.0");
    machine.shell("test -z \"$(dpkg --root=$PWD/root --audit | grep -i 'configur')\"");
}

#[test]
fn rollback_leaves_a_package_that_was_installed_by_other_means() {
    let mut machine = Machine::start();
    machine.install("1.1.0");
    machine.until(NodeAction::Confirm, UpdatePhase::Confirmed);
    machine.package("1.1.1", "trusted", "");
    machine.shell("dpkg --root=$PWD/root --install package.deb");
    machine.until(NodeAction::RollBack, UpdatePhase::RolledBack);
    assert_eq!(machine.version(), "1.1.1");
}
