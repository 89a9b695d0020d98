//! The expected state of the test VM, and access to the real one.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_api::backup::BackupView;
use novacron_api::vm::VmView;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::hypervisor::virsh;
use novacron_tests::lab::{Lab, guest};
use rand::Rng;
use rand::rngs::StdRng;
use serde_json::json;

pub(super) const ROOT: &str = "root";
pub(super) const SECTOR: usize = 512;
pub(super) const TIMEOUT: Duration = Duration::from_secs(180);
/// Disks are small, because the emulated guest hashes all of them after every step.
const IMAGE_BYTES: usize = 256 << 10;

/// The content of each disk, by name.
pub(super) type Disks = BTreeMap<String, Vec<u8>>;

pub(super) struct Model<'a> {
    pub(super) lab: &'a mut Lab,
    pub(super) rng: StdRng,
    pub(super) step: u64,
    /// Index into the lab's hosts.
    pub(super) host: usize,
    pub(super) power: VmStatus,
    pub(super) disks: Disks,
    /// The libvirt target name that each disk had when it was first seen.
    pub(super) targets: BTreeMap<String, String>,
    pub(super) spec: Hardware,
    /// The hardware of the running or paused guest.
    pub(super) booted: Hardware,
    pub(super) snapshots: Vec<Snapshot>,
    /// The disk that was detached last.
    pub(super) volume: Option<Volume>,
    /// The backups that were reported complete, with the content that they must have.
    pub(super) backups: Vec<(BackupView, Disks)>,
}

/// The hardware that changes only at a start.
#[derive(Clone)]
pub(super) struct Hardware {
    /// Number of the step that last changed any hardware.
    pub(super) revision: u64,
    pub(super) memory_bytes: u64,
    pub(super) macs: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Snapshot {
    pub(super) name: String,
    pub(super) disks: Disks,
    /// `None` if the VM was stopped.
    pub(super) booted: Option<Hardware>,
    pub(super) power: VmStatus,
}

pub(super) struct Volume {
    pub(super) name: String,
    pub(super) host: usize,
    pub(super) content: Vec<u8>,
}

impl<'a> Model<'a> {
    /// Creates the VM `box`. Its image is random, so that a lost backing file is noticed.
    pub(super) fn create(lab: &'a mut Lab, mut rng: StdRng) -> Result<Self> {
        let (mut content, image) = (vec![0; IMAGE_BYTES], lab.dir().join("image"));
        rng.fill_bytes(&mut content);
        fs::write(&image, &content)?;
        let [kernel, initrd, image] =
            [&lab.guest.kernel, &lab.guest.initrd, &image].map(|path| path.display().to_string());
        let boot = ["--kernel", &kernel, "--initrd", &initrd, "--cmdline", guest::CMDLINE];
        lab.cli().run(&[["image", "import", "tiny", "--raw", "--disk", &image], boot].concat())?;
        lab.create_vm(&format!(
            "name = 'box'\nimage = 'tiny'\nmemory = '112MiB'\ndisk = {IMAGE_BYTES}\n\
             cloud_init.user_data = {}",
            json!(include_str!("../../../../guest/inspect"))
        ))?;
        let vm = lab.fleet().vm("box")?;
        let spec = Hardware { revision: 0, memory_bytes: 112 << 20, macs: macs(&vm) };
        Ok(Self {
            lab,
            rng,
            step: 0,
            host: usize::from(vm.host.context("the VM has no host")?.name.as_str() == "h2"),
            power: VmStatus::Running,
            disks: Disks::from([(ROOT.to_owned(), content)]),
            targets: BTreeMap::new(),
            booted: spec.clone(),
            spec,
            snapshots: Vec::new(),
            volume: None,
            backups: Vec::new(),
        })
    }

    pub(super) fn cli(&self, line: &str) -> Result<()> {
        self.lab.cli().run(&line.split(' ').collect::<Vec<_>>()).map(drop)
    }

    /// Runs `virsh` commands, separated by semicolons, on the VM's host.
    pub(super) fn virsh(&self, commands: &str) -> Result<String> {
        virsh(&self.lab.hosts[self.host].space, &[commands])
    }
}

/// Returns the `virsh` command that runs `script` in the guest.
pub(super) fn in_guest(script: &str) -> String {
    format!("qemu-agent-command box --timeout 60 '{}'", json!({"execute": "run", "script": script}))
}

pub(super) fn macs(vm: &VmView) -> Vec<String> {
    let nics = vm.spec.networks.iter().enumerate();
    nics.map(|(at, nic)| nic.mac_address(vm.meta.id, at).to_string()).collect()
}
