//! QMP commands for operations that libvirt has no API for.
//!
//! These commands do not change state that libvirt tracks, but libvirt still marks the domain as
//! tainted until it stops.

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use virt::domain::Domain;

use super::{CallError, CallResult};

/// The QEMU monitor of an active domain.
pub(super) struct QemuMonitor<'a>(pub(super) &'a Domain);

/// Version of the running QEMU process, which may be older than the installed one.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct QemuVersion {
    major: u32,
    minor: u32,
    micro: u32,
}

#[derive(Debug, Deserialize)]
struct BlockJob {
    #[serde(rename = "type")]
    kind: String,
    device: String,
    len: u64,
    ready: bool,
}

/// A node of QEMU's block graph.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct BlockNode {
    pub(super) node_name: String,
    drv: String,
    pub(super) ro: bool,
    /// `None` before QEMU 10.
    pub(super) active: Option<bool>,
    pub(super) image: Value,
    #[serde(default)]
    pub(super) dirty_bitmaps: Vec<DirtyBitmap>,
}

#[derive(Debug, Deserialize)]
pub(super) struct DirtyBitmap {
    /// `None` for the private bitmap of a block job.
    pub(super) name: Option<String>,
    busy: bool,
    pub(super) recording: bool,
    #[serde(default)]
    pub(super) inconsistent: bool,
}

impl QemuMonitor<'_> {
    pub(super) fn version(&self) -> CallResult<QemuVersion> {
        #[derive(Deserialize)]
        struct Versions {
            qemu: QemuVersion,
        }
        self.execute("query-version", &json!({})).map(|all: Versions| all.qemu)
    }

    /// Whether the guest may have inactive disks that this QEMU cannot migrate. A guest that
    /// arrived paused activates its read-only disks only when it runs, and QEMU before 10.0
    /// requires active disks on a migration source.
    pub(super) fn must_run_before_migration(&self) -> CallResult<bool> {
        Ok(self.version()?.major < 10
            && self.execute::<Value>("query-migrate", &json!({}))?["status"] == "completed")
    }

    /// Opens the shared disks of a guest that arrived paused for writing. QEMU 10 leaves them
    /// inactive and unlocked until the guest runs, so backups, resizes and snapshots would fail.
    pub(super) fn activate_disks(&self) -> CallResult<()> {
        if self.version()?.major < 10 {
            return Ok(());
        }
        self.execute::<Value>("blockdev-set-active", &json!({ "active": true })).map(drop)
    }

    /// Counts the mirror jobs that have finished their initial disk scan, which QEMU shows by
    /// reporting a nonzero job length or the ready flag.
    pub(super) fn mirrors_started(&self) -> CallResult<usize> {
        Ok(self.mirrors()?.filter(|job| job.len > 0 || job.ready).count())
    }

    /// Switches all mirrors to write-blocking mode, in which a guest write completes only after it
    /// reaches the copy.
    pub(super) fn write_through(&self) -> CallResult<()> {
        let version @ QemuVersion { major, minor, micro } = self.version()?;
        if !version.writes_through() {
            let why = format!(
                "QEMU {major}.{minor}.{micro} does not safely support write-blocking mirrors"
            );
            return Err(CallError::Refused(why));
        }
        self.mirrors()?.try_for_each(|job| {
            let change =
                json!({ "id": job.device, "type": "mirror", "copy-mode": "write-blocking" });
            self.execute::<Value>("block-job-change", &change).map(drop)
        })
    }

    /// Resumes the guest through QMP, because libvirt refuses to resume a migrating guest. libvirt
    /// learns of the change from a QMP event.
    pub(super) fn resume(&self) -> CallResult<()> {
        self.execute::<Value>("cont", &json!({})).map(drop)
    }

    /// Deletes an internal snapshot from all disks. The caller must delete libvirt's metadata for
    /// it.
    pub(super) fn delete_snapshot(&self, name: &str) -> CallResult<()> {
        for node in self.qcow2_disks()? {
            let mut snapshots = node.image["snapshots"].as_array().into_iter().flatten();
            if snapshots.any(|snapshot| snapshot["name"] == name) {
                let arguments = json!({ "device": node.node_name, "name": name });
                self.execute::<Value>("blockdev-snapshot-delete-internal-sync", &arguments)?;
            }
        }
        Ok(())
    }

    /// Atomically takes an internal snapshot of the domain's `count` writable disks that are no block devices.
    pub(super) fn snapshot_disks(&self, name: &str, count: usize) -> CallResult<()> {
        // A raw node passes the request on to its RBD image. The UEFI variable store is no disk.
        let is_supported = |node: &BlockNode| {
            ["qcow2", "raw", "rbd"].contains(&node.drv.as_str())
                && !node.node_name.starts_with("libvirt-pflash")
                && !(node.drv == "raw"
                    && node.image["filename"].as_str().is_some_and(|it| it.starts_with("/dev/")))
        };
        let action = |node: BlockNode| {
            let data = json!({ "device": node.node_name, "name": name });
            json!({ "type": "blockdev-snapshot-internal-sync", "data": data })
        };
        let actions: Vec<Value> = self.writable_disks()?.filter(is_supported).map(action).collect();
        if actions.len() < count {
            let why = "a disk is being copied or does not support live snapshots";
            return Err(CallError::Refused(why.to_owned()));
        }
        self.execute::<Value>("transaction", &json!({ "actions": actions })).map(drop)
    }

    /// Removes the dirty bitmaps of all disks, or none if one is in use. The caller must delete
    /// libvirt's checkpoints.
    pub(super) fn remove_bitmaps(&self) -> CallResult<()> {
        let mut actions = Vec::new();
        for node in self.qcow2_disks()? {
            for DirtyBitmap { name, busy, .. } in &node.dirty_bitmaps {
                if *busy || name.is_none() {
                    let why = "a backup or copy of the VM's disks is in progress";
                    return Err(CallError::Refused(why.to_owned()));
                }
                let data = json!({ "node": node.node_name, "name": name });
                actions.push(json!({ "type": "block-dirty-bitmap-remove", "data": data }));
            }
        }
        self.execute::<Value>("transaction", &json!({ "actions": actions })).map(drop)
    }

    /// Flushes the writable qcow2 disks. QMP has no such command, and this one hides I/O errors.
    pub(super) fn flush_disks(&self) -> CallResult<()> {
        self.qcow2_disks()?.iter().try_for_each(|node| {
            let line = json!({ "command-line": format!("qemu-io {} flush", node.node_name) });
            self.execute::<Value>("human-monitor-command", &line).map(drop)
        })
    }

    /// Whether a write to one of the disks has failed for lack of space.
    pub(super) fn lacks_space(&self) -> CallResult<bool> {
        let drives: Vec<Value> = self.execute("query-block", &json!({}))?;
        Ok(drives.iter().any(|drive| drive["io-status"] == "nospace"))
    }

    /// Lists the writable qcow2 disks.
    fn qcow2_disks(&self) -> CallResult<Vec<BlockNode>> {
        Ok(self.writable_disks()?.filter(|node| node.drv == "qcow2").collect())
    }

    fn writable_disks(&self) -> CallResult<impl Iterator<Item = BlockNode>> {
        #[derive(Deserialize)]
        struct Drive {
            inserted: Option<BlockNode>,
        }
        let drives: Vec<Drive> = self.execute("query-block", &json!({}))?;
        let nodes = drives.into_iter().filter_map(|drive| drive.inserted);
        Ok(nodes.filter(|node| !node.ro))
    }

    fn mirrors(&self) -> CallResult<impl Iterator<Item = BlockJob>> {
        let jobs: Vec<BlockJob> = self.execute("query-block-jobs", &json!({}))?;
        Ok(jobs.into_iter().filter(|job| job.kind == "mirror"))
    }

    pub(super) fn execute<T: DeserializeOwned>(
        &self,
        command: &str,
        arguments: &Value,
    ) -> CallResult<T> {
        #[derive(Deserialize)]
        struct Success<T> {
            r#return: T,
        }
        let request = json!({ "execute": command, "arguments": arguments });
        let response = self.0.qemu_monitor_command(&request.to_string(), 0)?;
        let refused = |_| CallError::Refused(format!("QMP command {command} failed: {response}"));
        serde_json::from_str(&response).map(|it: Success<T>| it.r#return).map_err(refused)
    }
}

impl QemuVersion {
    /// Whether this QEMU version misses guest writes to unallocated clusters while a disk mirror
    /// job starts. This is QEMU issue 3273, fixed by the commit "mirror: Fix missed dirty bitmap
    /// writes during startup".
    pub(super) fn misses_early_writes(self) -> bool {
        matches!(
            (self.major, self.minor, self.micro),
            (8 | 9, ..) | (10, 0, ..9) | (10, 1, ..5) | (10, 2, ..2)
        )
    }

    /// Whether this QEMU version can safely switch a running disk mirror to write-blocking mode.
    /// QEMU 8.2 added the feature. Some 10.x releases are excluded, because they crash in that mode
    /// when the guest zeroes a small range. The fix is the commit "block/mirror: check range when
    /// setting zero bitmap for sync write".
    fn writes_through(self) -> bool {
        !matches!(
            (self.major, self.minor, self.micro),
            (..8, ..) | (8, ..2, _) | (10, 1, ..5) | (10, 2, ..2)
        )
    }
}
