//! Names and lifetimes of the dirty bitmaps that track changes to a disk.
//!
//! A bitmap is named `novacron/<point>/<consumer>/<disk>/<size>`. It records every write since the
//! *point*, the id of a capture. The consumer, a repository or the replica, stores the point with
//! its copy and names it as the parent of the next capture. The agent keeps no other record, so a
//! crash cannot pair a bitmap with the wrong copy.

use std::path::PathBuf;

use novacron_protocol::ObjectId;

const PREFIX: &str = "novacron/";
/// Bytes per bit of a bitmap. Equals the cluster size of replicas, so that an update writes whole
/// clusters.
pub(crate) const GRANULARITY_BYTES: u64 = 64 << 10;
/// Maximum bitmaps of other consumers that stay on a disk. Each needs 2 MiB of memory per TiB.
const OTHER_BITMAPS_MAX: usize = 14;

/// Identifies the copy since which a capture lists the changes.
#[derive(Debug, Clone)]
pub(crate) struct Tracking {
    /// Who stores the copies. Must not contain a slash.
    pub(crate) consumer: String,
    /// The point of the consumer's latest copy.
    pub(crate) parent: Option<ObjectId>,
}

/// Why the changes of a disk are unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FullRead {
    #[error("there is no earlier backup with the current key to compare with")]
    NoParent,
    #[error("the disk was resized")]
    Resized,
    #[error("the disk's dirty bitmap is incomplete, for example because QEMU crashed")]
    Incomplete,
    #[error("the disk has no dirty bitmap, as after a migration, revert, restore or crash")]
    NoBitmap,
}

/// The dirty bitmaps of one disk.
#[derive(Debug, Clone, Default)]
pub struct DiskBitmaps {
    /// QEMU's block node, if a guest has the disk open.
    pub node: Option<String>,
    /// Virtual size of the disk.
    pub size_bytes: u64,
    /// Whether the file can store bitmaps, which needs qcow2 version 3.
    pub is_persistent: bool,
    /// The name of each bitmap, and whether it has recorded every write.
    pub bitmaps: Vec<(String, bool)>,
}

/// Changes to the bitmaps of one disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BitmapEdit {
    pub add: Option<String>,
    pub remove: Vec<String>,
}

/// The disks of a guest to serve over NBD as they were at one instant.
#[derive(Debug, Clone)]
pub struct ExportPlan {
    pub socket: PathBuf,
    /// A file that exists while the guest's file systems may be frozen.
    pub freeze_marker: PathBuf,
    pub disks: Vec<ExportedDisk>,
}

/// One disk of an [`ExportPlan`].
#[derive(Debug, Clone)]
pub struct ExportedDisk {
    /// QEMU's block node, which is also the name of the export.
    pub node: String,
    /// An empty qcow2 file of the disk's size, for the data that the guest overwrites.
    pub scratch: PathBuf,
    /// The dirty bitmap to export.
    pub bitmap: Option<String>,
    /// The name of a second export, which tells the disk's own clusters from its backing file's.
    pub top_layer: Option<String>,
}

impl DiskBitmaps {
    /// Plans the capture `point` of the disk named `disk`. Also returns the bitmap that has the
    /// changes since the parent. That bitmap stays, because the capture may fail.
    pub(crate) fn plan(
        &self,
        disk: &str,
        Tracking { consumer, parent }: &Tracking,
        point: ObjectId,
    ) -> (BitmapEdit, Result<String, FullRead>) {
        // The disk's name is included because a volume can be attached again under another name.
        let stem = |point: ObjectId| format!("{PREFIX}{point}/{consumer}/{disk}/");
        let name = |point| format!("{}{}", stem(point), self.size_bytes);
        let changes = parent.ok_or(FullRead::NoParent).and_then(|parent| {
            match self.own().find(|(found, _)| found.starts_with(&stem(parent))) {
                None => Err(FullRead::NoBitmap),
                Some((_, false)) => Err(FullRead::Incomplete),
                Some((found, _)) if *found != name(parent) => Err(FullRead::Resized),
                Some((found, _)) => Ok(found.clone()),
            }
        });
        let (mut others, mut remove) = (Vec::new(), Vec::new());
        for (name, is_complete) in self.own().filter(|(name, _)| changes.as_ref() != Ok(name)) {
            let is_useful = *is_complete && name.split('/').nth(2) != Some(consumer.as_str());
            if is_useful { &mut others } else { &mut remove }.push(name.clone());
        }
        // Points sort by time, so consumers that no longer exist lose their bitmaps first.
        others.sort_unstable();
        remove.extend(others.into_iter().rev().skip(OTHER_BITMAPS_MAX));
        let add = (self.is_persistent || self.node.is_some()).then(|| name(point));
        (BitmapEdit { add, remove }, changes)
    }

    /// Plans the removal of all bitmaps except those of other backup tools.
    pub(crate) fn plan_removal(&self) -> BitmapEdit {
        BitmapEdit { add: None, remove: self.own().map(|(name, _)| name.clone()).collect() }
    }

    fn own(&self) -> impl Iterator<Item = &(String, bool)> {
        self.bitmaps.iter().filter(|(name, _)| name.starts_with(PREFIX))
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn point(number: u128) -> ObjectId {
        ObjectId::from_uuid(Uuid::from_u128(number))
    }

    fn capture(
        disk: &mut DiskBitmaps,
        consumer: &str,
        parent: u128,
        new: u128,
    ) -> Option<FullRead> {
        let tracking = Tracking { consumer: consumer.to_owned(), parent: Some(point(parent)) };
        let (edit, changes) = disk.plan("root", &tracking, point(new));
        disk.bitmaps.retain(|(name, _)| !edit.remove.contains(name));
        disk.bitmaps.extend(edit.add.map(|name| (name, true)));
        changes.err()
    }

    #[test]
    fn bitmap_is_used_only_for_its_own_parent_and_disk() {
        let mut disk = DiskBitmaps { is_persistent: true, ..DiskBitmaps::default() };
        assert_eq!(capture(&mut disk, "a", 0, 1), Some(FullRead::NoBitmap));
        assert_eq!(capture(&mut disk, "b", 1, 2), Some(FullRead::NoBitmap));
        for attempt in 3..6 {
            assert_eq!(capture(&mut disk, "a", 1, attempt), None);
            assert_eq!(disk.bitmaps.len(), 3);
        }
        let tracking = Tracking { consumer: "a".to_owned(), parent: Some(point(5)) };
        assert_eq!(disk.plan("renamed", &tracking, point(6)).1, Err(FullRead::NoBitmap));
        disk.size_bytes += 512;
        assert_eq!(capture(&mut disk, "a", 5, 6), Some(FullRead::Resized));
        disk.bitmaps.iter_mut().for_each(|(_, is_complete)| *is_complete = false);
        assert_eq!(capture(&mut disk, "a", 6, 7), Some(FullRead::Incomplete));
        assert_eq!(disk.bitmaps.len(), 1);
    }

    #[test]
    fn bitmaps_are_bounded_and_those_of_other_tools_stay() {
        let bitmaps = vec![("theirs".to_owned(), false)];
        let mut disk = DiskBitmaps { is_persistent: true, bitmaps, ..DiskBitmaps::default() };
        for number in 1..=40 {
            capture(&mut disk, &number.to_string(), 0, number);
        }
        assert_eq!(disk.plan_removal().remove.len(), OTHER_BITMAPS_MAX + 1);
        assert_eq!(disk.bitmaps[0].0, "theirs");
        assert_eq!(capture(&mut disk, "39", 39, 41), None);
    }
}
