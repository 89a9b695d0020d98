//! vCenter and ESXi, through the vSphere Web Services API and HTTP access to datastores.
//!
//! A snapshot freezes a running guest's disks, which can then be downloaded. What the guest writes
//! afterwards goes to a delta disk, which is downloaded once the guest is off.

mod client;
mod config;
mod layers;
mod tls;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::DialAddress;
use novacron_protocol::import::source::{ImportSourceSpec, SOURCE_PAGE_VMS, SourcePage};

use self::client::{Element, ManagedObject, VsphereClient};
use super::{DiskCopy, Source, SourceError, SourceResult};
use crate::xml::escape;

const POWER_STATE: &str = "runtime.powerState";
const POWERED_OFF: &str = "poweredOff";
const POWER_POLL: Duration = Duration::from_millis(500);
/// Each snapshot slows the guest's disks, and vSphere allows 32 in a chain.
const CHECKPOINTS_MAX: usize = 8;
/// Limit on the folders between a host and the root of the inventory.
const ANCESTORS_MAX: usize = 64;

pub(super) struct VsphereSource {
    client: VsphereClient,
}

fn machine(vm: &str) -> ManagedObject {
    ManagedObject { kind: "VirtualMachine".to_owned(), id: vm.to_owned() }
}

impl VsphereSource {
    pub(super) fn new(
        spec: &ImportSourceSpec,
        address: &DialAddress,
        password: &str,
    ) -> SourceResult<Self> {
        Ok(Self { client: VsphereClient::new(spec, address, password)? })
    }

    fn is_off(&self, vm: &str) -> SourceResult<bool> {
        Ok(self.client.properties(&machine(vm), &[POWER_STATE])?.text(POWER_STATE) == POWERED_OFF)
    }

    /// Lists the VM's snapshots with their names, parents first.
    fn snapshots(&self, vm: &str) -> SourceResult<Vec<(String, ManagedObject)>> {
        let found = self.client.properties(&machine(vm), &["snapshot"])?;
        let trees = config::snapshots(&found).into_iter();
        Ok(trees
            .filter_map(|it| Some((it.text("name").to_owned(), it.object("snapshot")?)))
            .collect())
    }

    /// Returns the inventory path of the datacenter of `host`, which datastore URLs need.
    fn datacenter_path(&self, host: Option<ManagedObject>) -> SourceResult<String> {
        let (mut names, mut next) = (Vec::new(), host);
        for _ in 0..ANCESTORS_MAX {
            let Some(object) = next else { break };
            let found = self.client.properties(&object, &["name", "parent"])?;
            next = found.object("parent");
            // The root folder is not part of the path.
            if next.is_some() && (object.kind == "Datacenter" || !names.is_empty()) {
                names.insert(0, found.text("name").to_owned());
            }
        }
        Ok(names.join("/"))
    }
}

impl Source for VsphereSource {
    fn list(&self, wanted: &[String], offset: usize) -> SourceResult<SourcePage> {
        let mut selected = self.client.names("VirtualMachine")?;
        selected.retain(|(name, vm)| {
            wanted.is_empty() || wanted.contains(name) || wanted.contains(&vm.id)
        });
        selected.sort();
        let groups = self.client.names("DistributedVirtualPortgroup")?.into_iter();
        let port_groups = BTreeMap::from_iter(groups.map(|(name, group)| (group.id, name)));
        let mut vms = Vec::new();
        for (name, vm) in selected.iter().skip(offset).take(SOURCE_PAGE_VMS) {
            let found = self.client.properties(vm, &["config", "snapshot", POWER_STATE])?;
            let is_running = found.text(POWER_STATE) != POWERED_OFF;
            let blank = super::describe::blank(vm.id.clone(), name.clone(), is_running);
            vms.push(config::describe(blank, &found, found.text(POWER_STATE), &port_groups));
        }
        Ok(SourcePage { vms, total: selected.len() })
    }

    fn shut_down(&self, vm: &str, timeout: Duration) -> SourceResult<bool> {
        let deadline = Instant::now() + timeout;
        if !self.is_off(vm)? {
            // This needs VMware Tools. Without them, a person may still shut the guest down in time.
            match self.client.call("ShutdownGuest", &machine(vm), "") {
                Err(error) if !error.is_fault("ToolsUnavailable") => return Err(error.into()),
                _ => {}
            }
        }
        while !self.is_off(vm)? {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(POWER_POLL);
        }
        Ok(true)
    }

    fn power_off(&self, vm: &str) -> SourceResult {
        if self.is_off(vm)? {
            Ok(())
        } else {
            self.client.task("PowerOffVM_Task", &machine(vm), "")
        }
    }

    fn start(&self, vm: &str) -> SourceResult {
        if self.is_off(vm)? { self.client.task("PowerOnVM_Task", &machine(vm), "") } else { Ok(()) }
    }

    fn disable_autostart(&self, vm: &str) -> SourceResult {
        const MANAGER: &str = "configManager.autoStartManager";
        let vm = machine(vm);
        let host = self.client.properties(&vm, &["runtime.host"])?.object("runtime.host");
        let Some(host) = host else { return Ok(()) };
        let found = self.client.properties(&host, &[MANAGER, "config.autoStart"])?;
        let is_listed = found.all("config.autoStart/powerInfo").iter().any(|it: &&Element| {
            it.text("key") == vm.id && !it.text("startAction").eq_ignore_ascii_case("none")
        });
        let Some(manager) = found.object(MANAGER).filter(|_| is_listed) else { return Ok(()) };
        let spec = format!(
            "<spec><powerInfo>{}<startOrder>-1</startOrder><startDelay>-1</startDelay>\
             <waitForHeartbeat>systemDefault</waitForHeartbeat><startAction>none</startAction>\
             <stopDelay>-1</stopDelay><stopAction>none</stopAction></powerInfo></spec>",
            vm.element("key")
        );
        Ok(self.client.call("ReconfigureAutostart", &manager, &spec).map(drop)?)
    }

    fn checkpoint(&self, vm: &str, prefix: &str, number: u32) -> SourceResult {
        let (name, mut own) = (format!("{prefix}{number}"), self.snapshots(vm)?);
        own.retain(|(name, _)| name.starts_with(prefix));
        if own.len() >= CHECKPOINTS_MAX || own.iter().any(|it| it.0 == name) {
            return Ok(());
        }
        let arguments = format!(
            "<name>{}</name><description>NovaCron removes this snapshot when the import \
             ends.</description><memory>false</memory><quiesce>false</quiesce>",
            escape(&name)
        );
        self.client.task("CreateSnapshot_Task", &machine(vm), &arguments)
    }

    fn remove_checkpoints(&self, vm: &str, prefix: &str) -> SourceResult {
        let own = self.snapshots(vm)?.into_iter().filter(|(name, _)| name.starts_with(prefix));
        own.rev().try_for_each(|(_, snapshot)| {
            let arguments = "<removeChildren>false</removeChildren><consolidate>true</consolidate>";
            self.client.task("RemoveSnapshot_Task", &snapshot, arguments)
        })
    }

    fn copy(&self, vm: &str, copy: &mut DiskCopy<'_>) -> SourceResult {
        let found =
            self.client.properties(&machine(vm), &["config", "runtime.host", POWER_STATE])?;
        let mut chain = config::disk_chain(&found, &copy.disk.device).ok_or_else(|| {
            SourceError::Refused(format!("the VM no longer has the disk {}", copy.disk.device))
        })?;
        let is_off = found.text(POWER_STATE) == POWERED_OFF;
        let started = || SourceError::Refused("the VM was started on the source".to_owned());
        if !is_off {
            // The guest writes to the last layer.
            chain.pop();
        }
        if copy.is_final && !is_off {
            return Err(started());
        }
        let datacenter = self.datacenter_path(found.object("runtime.host"))?;
        layers::copy_chain(&self.client, &datacenter, &chain, copy)
    }
}
