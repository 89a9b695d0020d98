//! Reads one disk of a capture over NBD, with a connection for each concurrent reader.

use std::io;
use std::ops::Range;
use std::path::PathBuf;

use novacron_protocol::storage::replica::ReplicaFileRole;
use novacron_repository::DiskSource;
use parking_lot::Mutex;

use super::failure::{CaptureError, FirstFailure};
use crate::disk::nbd::{ExtentKind, NbdClient};
use crate::disk::tracking::{DiskBitmaps, FullRead};

/// The guest-visible content of one disk at the instant of a capture.
#[derive(Debug)]
pub(crate) struct CapturedDisk {
    pub(crate) role: ReplicaFileRole,
    /// Why the changes since the parent are unknown.
    pub(crate) full_read: Option<FullRead>,
    size_bytes: u64,
    socket: PathBuf,
    /// QEMU's block node, if a guest has the disk open.
    node: Option<String>,
    /// The export and extents that tell the changes, if they are known.
    changes: Option<(String, ExtentKind)>,
    /// Idle connections for data and for changes.
    idle: [Mutex<Vec<NbdClient>>; 2],
    failure: FirstFailure,
}

impl CapturedDisk {
    pub(super) fn new(
        role: ReplicaFileRole,
        socket: PathBuf,
        DiskBitmaps { node, size_bytes, .. }: DiskBitmaps,
        changes: Result<String, FullRead>,
        top_layer: Option<String>,
        failure: FirstFailure,
    ) -> Self {
        let (full_read, idle) = (changes.as_ref().err().copied(), Default::default());
        let dirty = changes
            .ok()
            .map(|bitmap| (node.clone().unwrap_or_default(), ExtentKind::Dirty(bitmap)));
        let changes = dirty.or(top_layer.map(|export| (export, ExtentKind::TopLayer)));
        Self { role, full_read, size_bytes, socket, node, changes, idle, failure }
    }

    fn request<T>(
        &self,
        changes: Option<&(String, ExtentKind)>,
        request: impl FnOnce(&NbdClient) -> io::Result<T>,
    ) -> io::Result<T> {
        self.failure.check().map_err(io::Error::other)?;
        let idle = &self.idle[usize::from(changes.is_some())];
        let connect = || match changes {
            Some((export, kind)) => NbdClient::connect(&self.socket, export, kind.clone()),
            None => NbdClient::connect(
                &self.socket,
                self.node.as_deref().unwrap_or_default(),
                ExtentKind::Data,
            ),
        };
        let reused = idle.lock().pop();
        let client = reused.map_or_else(connect, Ok);
        let result =
            client.and_then(|client| request(&client).inspect(|_| idle.lock().push(client)));
        result.map_err(|error| {
            io::Error::other(self.failure.record(match error.kind() {
                io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied => error.into(),
                _ => CaptureError::Interrupted(format!("QEMU stopped serving the disks: {error}")),
            }))
        })
    }
}

impl DiskSource for CapturedDisk {
    fn size(&self) -> u64 {
        self.size_bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.request(None, |client| client.read_at(offset, buffer))
    }

    fn allocated(&self, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
        let query = || self.request(None, |client| client.extents(range.clone()));
        let mut extents = query()?;
        // QEMU looks at the scratch file and then at the disk. If the guest zeroes a cluster in
        // between, only a second query finds the old data.
        if self.node.is_some() && extents.first() != Some(&range) {
            extents.extend(query()?);
        }
        extents.sort_by_key(|extent| extent.start);
        extents.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        Ok(extents)
    }

    fn changed(&self, range: Range<u64>) -> io::Result<Option<Vec<Range<u64>>>> {
        let query = |changes| self.request(Some(changes), |client| client.extents(range));
        self.changes.as_ref().map(query).transpose()
    }
}
