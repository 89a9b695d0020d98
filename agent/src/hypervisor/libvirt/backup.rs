//! Dirty bitmaps and point-in-time NBD exports of a guest's disks.
//!
//! Each export is an empty overlay of its disk. A backup job with `sync=none` copies a cluster into
//! the overlay before the guest overwrites it; see QEMU's `docs/interop/live-block-operations.rst`.
//!
//! libvirt's pull backup does the same, but this module uses QMP. If libvirtd 9.0 dies inside
//! `virDomainBackupBegin`, the domain keeps a job that cannot be aborted and blocks even its next
//! start. libvirt's checkpoints also forbid offline snapshots and outlive their bitmaps.

use std::collections::BTreeMap;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::VmId;
use roxmltree::Document;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;
use virt::domain::Domain;
use virt::error::ErrorNumber;

use super::connection::Connection;
use super::qemu::{BlockNode, QemuMonitor};
use super::{CallError, CallResult, guest_agent};
use crate::disk::DiskLocation;
use crate::disk::tracking::{BitmapEdit, DiskBitmaps, ExportPlan, GRANULARITY_BYTES};
use crate::hypervisor::domain_xml::source;
use crate::hypervisor::xml::element;

/// Prefix of the overlay nodes. An overlay's job and export have the node's name as their id.
const OVERLAY: &str = "novacron-";
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
const CANCEL_POLL: Duration = Duration::from_millis(5);

#[derive(Debug, Deserialize)]
struct QemuJob {
    id: String,
}

impl Connection {
    pub(super) fn open_disks(&self, vm: VmId) -> CallResult<BTreeMap<DiskLocation, DiskBitmaps>> {
        self.if_active(vm, open_disks).map(Option::unwrap_or_default)
    }

    pub(super) fn edit_bitmaps(
        &self,
        vm: VmId,
        DiskBitmaps { node, is_persistent, .. }: &DiskBitmaps,
        edit: &BitmapEdit,
    ) -> CallResult<()> {
        let remove =
            |name| action("block-dirty-bitmap-remove", json!({ "node": node, "name": name }));
        let add = |name| {
            let mut bitmap = json!({ "node": node, "name": name, "persistent": is_persistent });
            bitmap["granularity"] = GRANULARITY_BYTES.into();
            action("block-dirty-bitmap-add", bitmap)
        };
        let actions: Vec<_> =
            edit.remove.iter().map(remove).chain(edit.add.iter().map(add)).collect();
        let edit = |domain: &Domain| run(domain, "transaction", json!({ "actions": actions }));
        self.if_active(vm, edit)?.ok_or_else(stopped)
    }

    pub(super) fn begin_export(&self, vm: VmId, plan: &ExportPlan) -> CallResult<bool> {
        self.if_active(vm, |domain| begin_export(domain, plan))?.ok_or_else(stopped)
    }

    pub(super) fn end_export(&self, vm: VmId, freeze_marker: &Path) -> CallResult<()> {
        let end = |domain: &Domain| {
            let thawed = guest_agent::thaw_if_marked(domain, freeze_marker);
            remove_overlays(domain).and(thawed)
        };
        self.if_active(vm, end).map(drop)
    }

    /// Runs `work` if the domain is active.
    fn if_active<T>(
        &self,
        vm: VmId,
        work: impl FnOnce(&Domain) -> CallResult<T>,
    ) -> CallResult<Option<T>> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(None),
            other => other?,
        };
        match domain.is_active()?.then(|| work(&domain)).transpose() {
            // libvirt only relays the commands, so its errors mean that QEMU has exited or is busy.
            Err(CallError::Libvirt(error)) if self.is_alive() => {
                Err(CallError::Busy(error.message().to_owned()))
            }
            other => other,
        }
    }
}

fn open_disks(domain: &Domain) -> CallResult<BTreeMap<DiskLocation, DiskBitmaps>> {
    if let Some(job) = jobs(domain)?.first() {
        return Err(CallError::Busy(format!("QEMU's job {} is using the VM's disks", job.id)));
    }
    let mut all = nodes(domain)?;
    // In QEMU 10, a guest that arrived paused has inactive disks, whose bitmaps are not loaded.
    if all.iter().any(|node| !node.ro && node.active == Some(false)) {
        run(domain, "blockdev-set-active", json!({ "active": true }))?;
        all = nodes(domain)?;
    }
    let xml = domain.xml_desc(0)?;
    let document = Document::parse(&xml)?;
    let disks = document.descendants().filter(|it| it.has_tag_name("disk"));
    let mut found = BTreeMap::new();
    for disk in disks {
        let Some(location) = source::of_node(disk) else { continue };
        let index =
            element(disk, "source").and_then(|it| it.attribute("index")).ok_or_else(stopped)?;
        let layer = |name| all.iter().find(|it| it.node_name == format!("libvirt-{index}-{name}"));
        // Recent libvirt versions give a raw disk no format node.
        let node = layer("format").or_else(|| layer("storage"));
        let unknown = || CallError::Refused(format!("QEMU has no block node for {location}"));
        let mut bitmaps = node.and_then(describe).ok_or_else(unknown)?;
        // Nothing would keep the bitmaps of a native disk right while its guest is off.
        bitmaps.is_persistent &= location.native().is_none();
        found.insert(location, bitmaps);
    }
    Ok(found)
}

fn describe(node: &BlockNode) -> Option<DiskBitmaps> {
    let bitmaps = node.dirty_bitmaps.iter();
    let bitmaps =
        bitmaps.filter_map(|it| Some((it.name.clone()?, it.recording && !it.inconsistent)));
    Some(DiskBitmaps {
        node: Some(node.node_name.clone()),
        size_bytes: node.image["virtual-size"].as_u64()?,
        is_persistent: node.image["format-specific"]["data"]["compat"] == "1.1",
        bitmaps: bitmaps.collect(),
    })
}

fn begin_export(domain: &Domain, plan: &ExportPlan) -> CallResult<bool> {
    let (mut actions, mut exports) = (Vec::new(), Vec::new());
    for disk in &plan.disks {
        // A new name keeps a delayed cleanup of an earlier export from cancelling this job.
        let overlay = format!("{OVERLAY}{:x}", Uuid::new_v4().as_u64_pair().1);
        let options = json!({
            "driver": "qcow2",
            "node-name": overlay,
            "backing": disk.node,
            "cache": { "no-flush": true },
            "file": { "driver": "file", "filename": disk.scratch.to_string_lossy() },
        });
        run(domain, "blockdev-add", options)?;
        let job =
            json!({ "job-id": overlay, "device": disk.node, "target": overlay, "sync": "none" });
        actions.push(action("blockdev-backup", job));
        if let Some(name) = &disk.bitmap {
            // Export a copy, which disappears with the overlay. The original keeps recording.
            let mut copy = json!({ "node": overlay, "name": name, "disabled": true });
            copy["granularity"] = GRANULARITY_BYTES.into();
            let original = json!({ "node": disk.node, "name": name });
            let merge = json!({ "node": overlay, "target": name, "bitmaps": [original] });
            actions.push(action("block-dirty-bitmap-add", copy));
            actions.push(action("block-dirty-bitmap-merge", merge));
        }
        exports.push(json!({
            "type": "nbd",
            "id": overlay,
            "node-name": overlay,
            "name": disk.node,
            "bitmaps": disk.bitmap.as_slice(),
        }));
        // The disk itself tells which clusters it has. Later writes only add to them.
        exports.extend(disk.top_layer.iter().map(|name| {
            json!({
                "type": "nbd",
                "id": format!("{overlay}-top"),
                "node-name": disk.node,
                "name": name,
                "allocation-depth": true,
            })
        }));
    }
    let address = json!({ "type": "unix", "data": { "path": plan.socket.to_string_lossy() } });
    run(domain, "nbd-server-start", json!({ "addr": address }))?;
    let is_frozen = guest_agent::mark_and_freeze(domain, &plan.freeze_marker)?;
    let started = run(domain, "transaction", json!({ "actions": actions }));
    guest_agent::thaw_if_marked(domain, &plan.freeze_marker).and(started)?;
    exports.into_iter().try_for_each(|export| run(domain, "block-export-add", export))?;
    Ok(is_frozen)
}

/// Undoes as much of [`begin_export`] as was done.
fn remove_overlays(domain: &Domain) -> CallResult<()> {
    let names = nodes(domain)?.into_iter().map(|node| node.node_name);
    let overlays: Vec<String> = names.filter(|name| name.starts_with(OVERLAY)).collect();
    if overlays.is_empty() {
        return Ok(());
    }
    // QEMU refuses to stop a server or job that is not running.
    let stop = |command, arguments| match run(domain, command, arguments) {
        Err(CallError::Refused(_)) => Ok(()),
        other => other,
    };
    // Disconnect readers first. Without its job, an overlay would show them newer data.
    stop("nbd-server-stop", json!({}))?;
    overlays.iter().try_for_each(|id| stop("job-cancel", json!({ "id": id })))?;
    let deadline = Instant::now() + CANCEL_TIMEOUT;
    while jobs(domain)?.iter().any(|job| overlays.contains(&job.id)) && Instant::now() < deadline {
        thread::sleep(CANCEL_POLL);
    }
    overlays.iter().try_for_each(|name| run(domain, "blockdev-del", json!({ "node-name": name })))
}

/// Removes the bitmaps that a crash left inconsistent. QEMU refuses to resize a disk that has one.
pub(super) fn remove_inconsistent_bitmaps(domain: &Domain) -> CallResult<()> {
    for node in nodes(domain)?.iter().filter(|node| !node.ro) {
        for bitmap in node.dirty_bitmaps.iter().filter(|it| it.inconsistent) {
            let bitmap = json!({ "node": node.node_name, "name": bitmap.name });
            run(domain, "block-dirty-bitmap-remove", bitmap)?;
        }
    }
    Ok(())
}

fn nodes(domain: &Domain) -> CallResult<Vec<BlockNode>> {
    QemuMonitor(domain).execute("query-named-block-nodes", &json!({ "flat": true }))
}

fn jobs(domain: &Domain) -> CallResult<Vec<QemuJob>> {
    QemuMonitor(domain).execute("query-jobs", &json!({}))
}

fn run(domain: &Domain, command: &str, arguments: Value) -> CallResult<()> {
    QemuMonitor(domain).execute::<Value>(command, &arguments).map(drop)
}

fn action(kind: &str, data: Value) -> Value {
    json!({ "type": kind, "data": data })
}

fn stopped() -> CallError {
    CallError::Busy("the VM has stopped".to_owned())
}
