//! Ceph pools and RBD images, managed with the `rbd`, `rados` and `ceph` programs.
//!
//! The programs and `qemu-img` read the monitors and the key from files in [`RUNTIME_DIR`], so the
//! key is never on a command line. All calls block.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fmt, fs};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use novacron_protocol::storage::pool::{PoolSecret, PoolSpace};
use novacron_protocol::{ByteCount, ObjectId};
use serde_json::Value;
use tempfile::NamedTempFile;

use super::command::{CephCommand, local};
use crate::disk::{RUNTIME_DIR, StorageError, StorageResult};
use crate::files::{self, Fsync};

/// Client options; timeouts are in seconds. Without timeouts, a request waits forever if an OSD is
/// down or the pool is full. Logging is off because it quotes a malformed key.
const OPTIONS: &str = "\
keyring = /dev/null
admin_socket =
log_file =
log_to_stderr = false
err_to_stderr = false
client_mount_timeout = 10
rados_mon_op_timeout = 30
rados_osd_op_timeout = 30
";

/// The Ceph pool of a storage pool.
#[derive(Debug, Clone)]
pub(super) struct RbdPool {
    /// Id of the storage pool, and of the libvirt secret that holds its key.
    pub(super) id: ObjectId,
    /// Each is `HOST` or `HOST:PORT`, with an IPv6 address in brackets.
    pub(super) monitors: Vec<String>,
    pub(super) name: String,
    /// The Ceph user, without `client.`.
    pub(super) user: String,
}

impl RbdPool {
    /// Writes the files that all other operations need. Only root can read them.
    pub(super) fn configure(&self, key: &PoolSecret) -> StorageResult<()> {
        let (monitors, key_file) = (self.monitors.join(","), self.file("key"));
        let config =
            format!("[global]\nmon_host = {monitors}\nkeyfile = {}\n{OPTIONS}", key_file.display());
        files::make_dir(Path::new(RUNTIME_DIR))
            .and_then(|()| files::replace(&key_file, key.0.as_bytes(), Fsync::No))
            .and_then(|()| files::replace(&self.file("conf"), config.as_bytes(), Fsync::No))
            .map_err(local)
    }

    /// Deletes this host's files about the storage pool `id`, if there are any.
    pub(super) fn forget(id: ObjectId) {
        for extension in ["key", "conf"] {
            let _ = files::remove(&runtime_file(id, extension));
        }
    }

    /// Returns the configured key as the bytes that libvirt expects.
    pub(super) fn key(&self) -> StorageResult<Vec<u8>> {
        let key = BASE64_STANDARD.decode(fs::read(self.file("key")).map_err(local)?);
        key.map_err(|_| StorageError::Refused("the Ceph key is not base64".to_owned()))
    }

    pub(super) fn image_names(&self) -> StorageResult<Vec<String>> {
        self.command("rbd", &["ls", &self.name]).json()
    }

    /// Measures the pool in bytes before replication, within its quota.
    pub(super) fn space(&self) -> StorageResult<PoolSpace> {
        let report: Value = self.command("ceph", &["df", "detail"]).json()?;
        let mut pools = report["pools"].as_array().into_iter().flatten();
        let space = pools.find(|pool| pool["name"] == self.name).and_then(|pool| {
            let bytes = |field| pool["stats"][field].as_u64();
            let (stored, quota) = (bytes("stored")?, bytes("quota_bytes").filter(|it| *it > 0));
            let capacity = (stored + bytes("max_avail")?).min(quota.unwrap_or(u64::MAX));
            let free = ByteCount(capacity.saturating_sub(stored));
            Some(PoolSpace { capacity: ByteCount(capacity), free })
        });
        let text = format!("Ceph has no statistics for pool {}; check its manager", self.name);
        space.filter(|it| it.capacity.0 > 0).ok_or(StorageError::Unavailable(text))
    }

    /// Lists the keys in the key-value map (omap) of a RADOS object, which need not exist.
    pub(super) fn keys(&self, object: &str) -> StorageResult<Vec<String>> {
        let listed = self.rados(&["listomapkeys", object]).if_found()?.unwrap_or_default();
        Ok(listed.lines().map(str::to_owned).collect())
    }

    /// Reads one value of an object's key-value map.
    pub(super) fn value(&self, object: &str, key: &str) -> StorageResult<Option<Vec<u8>>> {
        let file = NamedTempFile::new_in(RUNTIME_DIR).map_err(local)?;
        let get = self.rados(&["getomapval", object, key, &file.path().to_string_lossy()]);
        get.if_found()?.map(|_| fs::read(&file).map_err(local)).transpose()
    }

    /// Atomically replaces one value of an object's key-value map. `None` deletes it.
    pub(super) fn set_value(
        &self,
        object: &str,
        key: &str,
        value: Option<&[u8]>,
    ) -> StorageResult<()> {
        match value {
            Some(value) => self.rados(&["setomapval", object, key]).input(value).run(),
            None => self.rados(&["rmomapkey", object, key]).if_found().map(drop),
        }
    }

    pub(super) fn remove_object(&self, object: &str) -> StorageResult<()> {
        self.rados(&["rm", "--force-full", object]).if_found().map(drop)
    }

    pub(super) fn rados(&self, args: &[&str]) -> CephCommand {
        self.command("rados", &[&["--pool", self.name.as_str()], args].concat())
    }

    pub(super) fn command(&self, program: &str, args: &[&str]) -> CephCommand {
        let mut command = Command::new(program);
        command.arg("--conf").arg(self.file("conf")).args(["--id", &self.user]).args(args);
        CephCommand::new(command)
    }

    pub(super) fn file(&self, extension: &str) -> PathBuf {
        runtime_file(self.id, extension)
    }
}

/// Returns the path of a file about a pool in [`RUNTIME_DIR`].
fn runtime_file(id: impl fmt::Display, extension: &str) -> PathBuf {
    Path::new(RUNTIME_DIR).join(format!("{id}.{extension}"))
}

/// Returns the name of the RADOS object that holds the records of a VM or another folder.
pub(super) fn record_object(folder: impl fmt::Display) -> String {
    format!("novacron.{folder}")
}
