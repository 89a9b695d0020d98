//! Keeps a VM's previous host from writing to its RBD images.
//!
//! RBD's exclusive lock is not enough, because its holder hands it to any client that asks. The
//! previous QEMU must be blocklisted. Ceph cannot name that client if it is frozen and has not
//! written yet, so each host records its clients before the guest runs.
//!
//! The record is in the key-value map of the VM's RADOS object, under the placement epoch:
//!
//! - `claim.<epoch>` exists once a host has begun to fence earlier epochs.
//! - `writers.<epoch>` exists once it has finished, and lists client addresses.
//!
//! Both operations write their key and then read the others. If they race, either the new host
//! sees the old clients or the old host sees the new epoch.

use std::collections::BTreeSet;

use super::{RbdImage, RbdPool};
use crate::disk::{StorageError, StorageResult};

/// One year. With Ceph's default, a host that is frozen for an hour could write again.
const BLOCKLIST_SECONDS: &str = "31536000";
const CLAIM: &str = "claim.";
const WRITERS: &str = "writers.";

/// The images of one VM in one pool.
pub(super) struct PoolFence<'a> {
    pub(super) pool: &'a RbdPool,
    pub(super) object: String,
    pub(super) epoch: u64,
    pub(super) images: Vec<RbdImage>,
}

impl PoolFence<'_> {
    /// The writers of the epoch `own` are kept, unless another host has claimed the disks since.
    pub(super) fn claim(&self, own: Option<u64>) -> StorageResult<()> {
        if self.checked_keys()?.contains(&format!("{WRITERS}{}", self.epoch)) {
            return Ok(());
        }
        self.write(CLAIM, "")?;
        let mut earlier = self.checked_keys()?;
        earlier.retain(|key| epoch_of(key).is_some_and(|epoch| epoch < self.epoch));
        let mut kept = Vec::new();
        match own.filter(|own| earlier.iter().all(|key| epoch_of(key) <= Some(*own))) {
            _ if earlier.is_empty() => {}
            Some(own) if earlier.contains(&format!("{WRITERS}{own}")) => {
                kept =
                    self.pool.value(&self.object, &format!("{WRITERS}{own}"))?.unwrap_or_default();
            }
            _ => self.blocklist(&earlier)?,
        }
        self.write(WRITERS, &String::from_utf8_lossy(&kept))?;
        earlier.iter().try_for_each(|key| self.pool.set_value(&self.object, key, None))
    }

    /// Blocklists the clients in the `earlier` keys, and all others that use the images.
    fn blocklist(&self, earlier: &[String]) -> StorageResult<()> {
        let (mut clients, mut locks) = (BTreeSet::new(), Vec::new());
        for key in earlier.iter().filter(|key| key.starts_with(WRITERS)) {
            let recorded = self.pool.value(&self.object, key)?.unwrap_or_default();
            clients.extend(String::from_utf8_lossy(&recorded).lines().map(str::to_owned));
        }
        for image in &self.images {
            clients.extend(image.watchers()?);
            locks.extend(image.locks()?.into_iter().map(|lock| (image, lock)));
        }
        clients.extend(locks.iter().map(|(_, lock)| lock.address.clone()));
        // If this host was frozen meanwhile, the clients may be those of its successor.
        self.checked_keys()?;
        for client in &clients {
            let args = ["osd", "blocklist", "add", client, BLOCKLIST_SECONDS];
            self.pool.command("ceph", &args).run()?;
            tracing::info!(object = self.object, client, "blocklisted a previous Ceph client");
        }
        locks.iter().try_for_each(|(image, lock)| image.break_lock(lock))
    }

    pub(super) fn record_writers(&self) -> StorageResult<()> {
        let mut clients = Vec::new();
        for image in &self.images {
            let watchers = image.watchers()?;
            if watchers.is_empty() {
                return Err(StorageError::Unavailable(format!("QEMU is not connected to {image}")));
            }
            clients.extend(watchers);
        }
        self.write(WRITERS, &clients.join("\n"))?;
        self.checked_keys().map(drop)
    }

    fn write(&self, prefix: &str, value: &str) -> StorageResult<()> {
        let key = format!("{prefix}{}", self.epoch);
        self.pool.set_value(&self.object, &key, Some(value.as_bytes()))
    }

    /// Lists the object's keys. Fails if one belongs to a later epoch.
    pub(super) fn checked_keys(&self) -> StorageResult<Vec<String>> {
        let keys = self.pool.keys(&self.object)?;
        match keys.iter().filter_map(|key| epoch_of(key)).max() {
            Some(latest) if latest > self.epoch => Err(StorageError::Refused(format!(
                "another host has taken over the VM's disks in Ceph pool {} (epoch {latest}, but \
                 this host has {})",
                self.pool.name, self.epoch
            ))),
            _ => Ok(keys),
        }
    }
}

fn epoch_of(key: &str) -> Option<u64> {
    key.strip_prefix(CLAIM).or_else(|| key.strip_prefix(WRITERS))?.parse().ok()
}
