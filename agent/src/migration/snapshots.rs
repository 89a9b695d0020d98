//! Transfers a VM's snapshots, which libvirt does not migrate, before the guest moves.
//!
//! The destination replaces its empty disks with disks that hold only the snapshots. QEMU's mirror
//! then fills their active layer as in any other migration.
//!
//! The source writes a stream of [`Record`]s. The destination replies once, with an error message
//! or [`STORED`].

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{self, BufReader, Read, Write as _};
use std::net::Shutdown;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use bincode::config::{Config, standard};
use bincode::{Decode, Encode};
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::storage::image::ImageFile;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Digest, Name};
use novacron_transport::{Channel, Session};
use tempfile::NamedTempFile;
use tokio::sync::watch;

use super::file_gate::FileGate;
use super::tunnel::{self, StreamContext};
use crate::disk::link::DiskFormat;
use crate::disk::snapshot_image::SnapshotImage;
use crate::disk::{allocated_bytes, qemu_img, require_space};
use crate::hypervisor::incoming::IncomingDomain;
use crate::hypervisor::migrations::{MigrationRoute, SnapshotMetadata};
use crate::hypervisor::path_map;
use crate::hypervisor::xml::escape;
use crate::storage::images::ImageStore;
use crate::storage::layout::VmFiles;
use crate::{blocking, files};

const STORED: &str = "stored";
const PIECE_BYTES: u64 = 1 << 20;
/// Enough for the metadata of hundreds of snapshots.
const RECORD_BYTES_MAX: usize = 16 << 20;

/// One item of the snapshot stream.
#[derive(Debug, Encode, Decode)]
enum Record {
    /// Starts the data disk `name`, or the root disk. `space` is the free disk space that it needs.
    Disk {
        name: Option<Name>,
        /// Whether the disk is an overlay on the VM's image.
        has_base: bool,
        space: ByteCount,
    },
    /// Starts an image file that only snapshots still use, such as an ejected CD.
    Image(Digest),
    /// Starts the UEFI variables and TPM state of the snapshot with this name.
    Firmware(Name),
    Data {
        at: u64,
        bytes: Vec<u8>,
    },
    EndOfFile,
    /// Ends the stream.
    Metadata(Vec<SnapshotMetadata>),
}

/// The snapshots of a VM that is about to migrate.
pub(super) struct OutgoingSnapshots {
    pub(super) vm: DesiredVm,
    pub(super) metadata: Vec<SnapshotMetadata>,
    pub(super) route: MigrationRoute,
    pub(super) vms: VmFiles,
    pub(super) images: Arc<ImageStore>,
}

impl OutgoingSnapshots {
    /// Sends the snapshots and waits until the destination has stored them durably. `progress`
    /// receives the total and the remaining disk bytes. Dropping the future aborts the transfer.
    pub(super) async fn send(
        self,
        session: &Session,
        attempt: u32,
        progress: impl Fn(u64, u64) + Send + 'static,
    ) -> io::Result<()> {
        let request = CallRequest::SnapshotData { vm: self.vm.id, attempt };
        let opened = session.open_channel(TrafficClass::Migration, &request).await;
        let (from_remote, to_remote) = match opened.map_err(io::Error::other)? {
            (CallResponse::Done, channel) => channel.split(),
            (CallResponse::Rejected(why), _) => return Err(io::Error::other(why)),
            _ => return Err(io::Error::other("unexpected response from the destination")),
        };
        let (mut stream, local) = socket_pair()?;
        let replies = stream.try_clone()?;
        let context = StreamContext::default();
        let carried = tunnel::send(local, to_remote, async { Ok(from_remote) }, session, context);
        let written = on_thread(move || self.write(&mut stream, progress));
        let stored = on_thread(move || {
            match io::read_to_string(replies.take(TEXT_LEN_MAX as u64))?.as_str() {
                STORED => Ok(()),
                why => Err(io::Error::other(format!("the destination did not store them: {why}"))),
            }
        });
        tokio::try_join!(Box::pin(carried), written, stored).map(drop)
    }

    fn write(self, stream: &mut UnixStream, progress: impl Fn(u64, u64)) -> io::Result<()> {
        let mut put = |record: Record| {
            stream.write_all(&bincode::encode_to_vec(record, encoding()).map_err(io::Error::other)?)
        };
        let disks = self.scan_disks()?;
        let total: u64 = disks.iter().map(|(_, image)| image.data_bytes()).sum();
        let mut left = total;
        for (start, image) in disks {
            put(start)?;
            image.extract(|at, bytes| {
                progress(total, left);
                left = left.saturating_sub(bytes.len() as u64);
                put(Record::Data { at, bytes })
            })?;
            put(Record::EndOfFile)?;
        }
        let images = self.former_images()?.into_iter();
        let images = images.map(|digest| (Record::Image(digest), self.images.path(digest)));
        let firmware = self.vms.snapshot_firmware_files(self.vm.id)?.into_iter();
        for (start, path) in images.chain(firmware.map(|(name, at)| (Record::Firmware(name), at))) {
            let file = File::open(path)?;
            put(start)?;
            for at in (0..file.metadata()?.len()).step_by(PIECE_BYTES as usize) {
                let mut bytes = Vec::new();
                (&file).take(PIECE_BYTES).read_to_end(&mut bytes)?;
                put(Record::Data { at, bytes })?;
            }
            put(Record::EndOfFile)?;
        }
        let mut metadata = self.metadata;
        for SnapshotMetadata { xml, .. } in &mut metadata {
            *xml = path_map::translate(xml, &self.route.links);
        }
        put(Record::Metadata(metadata))?;
        stream.shutdown(Shutdown::Write)
    }

    /// Scans local disks that are part of a snapshot. Returns each with the record that starts it.
    fn scan_disks(&self) -> io::Result<Vec<(Record, SnapshotImage)>> {
        if self.mentions("snapshot='external'") {
            return Err(io::Error::other("the VM has external snapshots; delete them with virsh"));
        }
        let mut devices = self.route.disks.iter().filter_map(|disk| disk.location.raw_device());
        if devices.any(|device| self.mentions(&device.to_string_lossy())) {
            return Err(io::Error::other(
                "snapshots in an LVM or ZFS pool cannot migrate; delete them first",
            ));
        }
        let mut disks = Vec::new();
        for disk in self.route.copied_disks().filter(|disk| disk.format == DiskFormat::Qcow2) {
            let Some(file) = disk.location.file() else { continue };
            let here = file.to_string_lossy();
            if !self.mentions(&escape(&here)) {
                continue;
            }
            let image = SnapshotImage::scan(file)?;
            let (name, has_base) = (disk.name.clone(), image.has_backing_file());
            if has_base && name.is_some() {
                return Err(io::Error::other(format!(
                    "{here} has a backing file that the destination lacks; delete the snapshots"
                )));
            }
            // The mirrored active layer shares no clusters with the snapshots.
            let size = qemu_img::size_of(file).map_err(io::Error::other)?;
            let space = ByteCount(image.data_bytes() + allocated_bytes(file).min(size.0));
            disks.push((Record::Disk { name, has_base, space }, image));
        }
        Ok(disks)
    }

    /// Returns the image files that a snapshot uses but the VM's spec does not.
    fn former_images(&self) -> io::Result<BTreeSet<Digest>> {
        let mut digests = BTreeSet::from_iter(self.vms.bases()?);
        for file in self.vm.images().flat_map(|image| &image.files) {
            digests.remove(&file.digest);
        }
        digests.retain(|digest| self.mentions(&digest.to_string()));
        Ok(digests)
    }

    fn mentions(&self, text: &str) -> bool {
        self.metadata.iter().any(|snapshot| snapshot.xml.contains(text))
    }
}

/// The destination of a VM's snapshots.
pub(super) struct IncomingSnapshots {
    pub(super) domain: IncomingDomain,
    /// The image of the VM's root disk.
    pub(super) base: Option<ImageFile>,
    pub(super) vms: VmFiles,
    pub(super) images: Arc<ImageStore>,
    pub(super) gate: FileGate,
}

impl IncomingSnapshots {
    /// Stores the snapshots that the migration source sends through `remote`.
    pub(super) async fn receive(self, remote: Channel) -> io::Result<()> {
        let (mut stream, local) = socket_pair()?;
        let carried = tunnel::receive(local, remote, None, watch::Sender::default());
        let stored = on_thread(move || {
            let stored = self.store(&mut BufReader::new(&stream));
            let reply = stored.map_or_else(|error| error.to_string(), |()| STORED.to_owned());
            stream.write_all(reply.as_bytes())?;
            stream.shutdown(Shutdown::Write)?;
            // Closing the socket now would reset the channel before the source has read the reply.
            io::copy(&mut stream, &mut io::sink()).map(drop)
        });
        tokio::try_join!(Box::pin(carried), stored).map(drop)
    }

    fn store(mut self, stream: &mut impl Read) -> io::Result<()> {
        let vm = self.domain.spec.vm;
        loop {
            match read_record(stream)? {
                Record::Disk { name, has_base, space } => {
                    self.store_disk(stream, name.as_ref(), has_base, space)?;
                }
                Record::Image(digest) => {
                    self.gate.write(|| self.vms.keep_images(vm, [digest]))?;
                    // Sending the content proves that the source may read it.
                    store_image(stream, digest, &self.images)?;
                    self.domain.media.insert(digest.to_string(), self.images.path(digest));
                }
                Record::Firmware(name) => {
                    let state = std::fs::read(read_file(stream, &self.domain.dir)?.path())?;
                    self.gate.write(|| self.vms.receive_snapshot_firmware(vm, &name, &state))?;
                }
                Record::Metadata(mut all) => {
                    for SnapshotMetadata { xml, .. } in &mut all {
                        *xml = self.domain.snapshot(xml).map_err(io::Error::other)?;
                    }
                    return self.gate.write(|| self.vms.save_snapshots(vm, all));
                }
                Record::Data { .. } | Record::EndOfFile => return Err(out_of_order()),
            }
        }
    }

    fn store_disk(
        &self,
        stream: &mut impl Read,
        name: Option<&Name>,
        has_base: bool,
        space: ByteCount,
    ) -> io::Result<()> {
        let mut copied = self.domain.spec.disks.iter().filter(|it| it.is_copied());
        let path = copied.find(|it| it.name.as_ref() == name).and_then(|it| it.location.file());
        let (path, dir) = path
            .and_then(|path| Some((path, path.parent()?)))
            .ok_or_else(|| io::Error::other("a disk does not belong to the VM"))?;
        require_space(dir, space).map_err(io::Error::other)?;
        let draft = read_file(stream, dir)?;
        qemu_img::check_base(draft.path()).map_err(io::Error::other)?;
        qemu_img::rebuild_refcounts(draft.path())?;
        if let Some(base) = self.base.as_ref().filter(|_| has_base && name.is_none()) {
            qemu_img::set_backing_file(draft.path(), base, &self.images.path(base.digest))
                .map_err(io::Error::other)?;
        }
        files::restrict_access(draft.path());
        draft.as_file().sync_all()?;
        self.gate.write(|| files::rename_durably(draft.path(), path))
    }
}

fn store_image(stream: &mut impl Read, digest: Digest, images: &ImageStore) -> io::Result<()> {
    let draft = read_file(stream, images.dir())?;
    if *blake3::Hasher::new().update_reader(draft.as_file())?.finalize().as_bytes() != digest.0 {
        return Err(io::Error::other(format!("image file {digest} is damaged")));
    }
    if images.path(digest).exists() {
        return Ok(());
    }
    draft.as_file().set_permissions(Permissions::from_mode(0o644))?;
    draft.as_file().sync_all()?;
    files::rename_durably(draft.path(), &images.path(digest))
}

/// Writes the stream's next file to a temporary file in `dir`. A retried migration recreates the
/// VM's directories, so a leftover thread cannot rename its file over the new attempt's disk.
fn read_file(stream: &mut impl Read, dir: &Path) -> io::Result<NamedTempFile> {
    let draft = NamedTempFile::new_in(dir)?;
    loop {
        match read_record(stream)? {
            Record::Data { at, bytes } => draft.as_file().write_all_at(&bytes, at)?,
            Record::EndOfFile => return Ok(draft),
            _ => return Err(out_of_order()),
        }
    }
}

fn read_record(stream: &mut impl Read) -> io::Result<Record> {
    bincode::decode_from_std_read(stream, encoding()).map_err(io::Error::other)
}

fn encoding() -> impl Config {
    standard().with_limit::<RECORD_BYTES_MAX>()
}

fn out_of_order() -> io::Error {
    io::Error::other("the snapshot stream is out of order")
}

/// Returns a blocking socket for a worker thread, connected to an async one for the tunnel.
fn socket_pair() -> io::Result<(UnixStream, tokio::net::UnixStream)> {
    let (blocking, other) = UnixStream::pair()?;
    other.set_nonblocking(true)?;
    Ok((blocking, tokio::net::UnixStream::from_std(other)?))
}

async fn on_thread(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    blocking::run_long(work).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::hypervisor::DomainDisk;
    use crate::testing::{desired_vm, vm_files, vm_id};

    #[test]
    fn rejected_streams_leave_the_destination_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let (vm, vms) = (vm_id(1), vm_files(dir.path()));
        let images = Arc::new(ImageStore::open(dir.path().join("images")).unwrap());
        let own = vms.of(vm);
        fs::create_dir(&own).unwrap();
        fs::write(own.join("disk.qcow2"), "before").unwrap();
        let mut domain = vms.incoming_domain(&desired_vm(1), &images).unwrap();
        domain.spec.disks = vec![DomainDisk::writable(own.join("disk.qcow2").into())];
        let disk =
            |name: &str, space| Record::Disk { name: name.parse().ok(), has_base: false, space };
        let digest = Digest::of(b"other");
        for (start, why) in [
            (disk("other", ByteCount::ZERO), "does not belong"),
            (disk("", ByteCount(u64::MAX)), "not enough disk space"),
            (disk("", ByteCount::ZERO), "not qcow2"),
            (Record::Image(digest), "damaged"),
        ] {
            let records = (start, Record::Data { at: 0, bytes: vec![1] }, Record::EndOfFile);
            let stream = bincode::encode_to_vec(records, encoding()).unwrap();
            let (domain, vms, images) = (domain.clone(), vms.clone(), Arc::clone(&images));
            let incoming =
                IncomingSnapshots { domain, base: None, vms, images, gate: FileGate::default() };
            let error = incoming.store(&mut stream.as_slice()).unwrap_err();
            assert!(error.to_string().contains(why), "{error}");
        }
        assert_eq!(fs::read(own.join("disk.qcow2")).unwrap(), b"before");
        assert_eq!(fs::read_dir(own).unwrap().count(), 2, "the disk and the list of images");
        assert!(!images.path(digest).exists());
    }
}
