//! What this host keeps of guests that have left: the pages of their memory and disks. One that comes back brings
//! only others.
//!
//! ```text
//! leaves    its memory ──> tunnel ──> other host
//!                             └ Scribe ──> a thread, memory ──> draft ──signed──> <vm>
//! has left  the files of its disks ───────────────────────────────┘
//! returns   its signature ──> other host, which names pages that it finds in it
//!           its pages ──> tunnel ──> hypervisor
//!                           └ new pages ──> supplement, whose hashes follow the signature
//!
//! <vm>      page* signature pages_len:u64                                         (little-endian)
//! ```
//! Pages are content without a place, found by hashes and checked when they are put back. So a keepsake may be
//! old, damaged, or have only a part: that costs bytes on the link, and never a guest. Hence memory that comes faster
//! than the disk takes it is left out, and all of it gives way to whoever needs the disk.

mod buffers;
mod disks;
mod large_file;
mod pages;
pub(crate) mod supplement;

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use novacron_hde::delta::{Base, Cut, PAGE_BYTES, PageFinder, Part, Signature, SignatureBuilder};
use novacron_hde::limits::{SIGNATURE_BYTES_MAX, SIGNATURE_HASHES_MAX};
use novacron_protocol::{ByteCount, VmId};
use tokio::sync::watch;
use tokio::time::sleep;
use uuid::Uuid;

use crate::hypervisor::libvirt::release_freed_memory;
use crate::{disk_capacity, files};
use buffers::Buffers;
use disks::Disks;
use large_file::LargeFile;
use pages::PageFile;
use supplement::Supplement;

/// All that this host keeps, in a directory of its own.
#[derive(Debug, Clone)]
pub(crate) struct Keepsakes {
    dir: PathBuf,
    bytes_max: ByteCount,
    buffers: Arc<Buffers>,
    /// Whose keepsakes are being written, once for each writer.
    unfinished: watch::Sender<Vec<VmId>>,
}

/// Has a VM count as one whose keepsake is being written.
#[derive(Debug)]
struct Unfinished {
    all: watch::Sender<Vec<VmId>>,
    vm: VmId,
}

/// The pages of a guest that was here. They can be read until this is dropped, also when they were removed.
#[derive(Debug, Clone)]
pub(crate) struct Keepsake {
    file: Arc<LargeFile>,
    /// Of the pages in `file`.
    len: u64,
    /// Those that follow them.
    supplement: Arc<Supplement>,
}

/// Takes down what is sent of a guest. Nothing is kept of it unless [`Self::keep`] was called before the last
/// clone and the last [`Scribe`] are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Draft {
    notes_tx: SyncSender<Note>,
    streams: Arc<AtomicU32>,
    has_left: Arc<AtomicBool>,
    buffers: Arc<Buffers>,
}

/// Takes down one stream of a guest's memory.
#[derive(Debug)]
pub(crate) struct Scribe {
    notes_tx: SyncSender<Note>,
    /// What was taken down last.
    note: Note,
}

/// Content of a stream, and where it lies there. Its memory goes back to `buffers`.
#[derive(Debug)]
struct Note {
    stream: u32,
    position: u64,
    pieces: Vec<Bytes>,
    len: usize,
    buffers: Arc<Buffers>,
}

/// A guest's memory is nobody else's to read.
const MODE: u32 = 0o600;
/// Of one note: another thread takes it, and to wake that for each piece takes more time than to pass them on.
const NOTE_BYTES: usize = 1 << 20;
/// Notes that wait for the disk: half a second of a quick link. More are left out, and the migration goes on.
const NOTES_MAX: usize = 52;
/// The share of the host's memory that a guest's notes may take, before they are written while it leaves.
const HELD_SHARE: u64 = 64;
/// How long a guest takes to go on at the other host, once all of it is there.
const FAREWELL: Duration = Duration::from_secs(1);
/// Time for a host's maintenance and the night after it.
const AGE_MAX: Duration = Duration::from_secs(24 * 3600);
/// The share of the file system that stays free,
const FREE_SHARE: u64 = 10;
/// unless this is less: more than a quick disk takes between two looks. A tenth of a large one would lie idle.
const FREE_MAX: ByteCount = ByteCount::gib(8);
/// What a draft grows by between two looks whether there is room for more. Synced each time: less than can wait
/// in notes meanwhile, and little for others who sync when the guest stands still.
const GROWTH_BYTES: u64 = 16 << 20;
/// Pages beyond could not be signed.
const PAGES_BYTES_MAX: u64 = (SIGNATURE_HASHES_MAX * PAGE_BYTES) as u64;
/// How often members are asked which VMs were deleted. Thousands of hosts may ask after a night of maintenance.
const ASK_INTERVAL: Duration = Duration::from_secs(30);
/// How often it is looked whether others need the disk while a guest leaves.
const LOOK_INTERVAL: Duration = Duration::from_secs(10);
const PART_BYTES: usize = 256 << 10;

impl Keepsakes {
    /// Keeps at most `bytes_max` in `dir`, nothing when that is 0.
    pub(crate) fn open(dir: PathBuf, bytes_max: ByteCount) -> Self {
        let keepsakes =
            Self { dir, bytes_max, buffers: Arc::default(), unfinished: watch::Sender::default() };
        // Drafts of an agent that has ended.
        for (path, _) in keepsakes.entries().into_iter().filter(|(_, vm)| vm.is_none()) {
            let _ = files::remove(&path);
        }
        keepsakes
    }

    /// Begins to take down what is sent of `vm`, which has the files `disks`; `None` where that is not wanted or not
    /// possible.
    pub(crate) fn begin(&self, vm: VmId, disks: Vec<PathBuf>) -> Option<Draft> {
        if self.bytes_max == ByteCount::ZERO {
            return None;
        }
        let (notes_tx, notes_rx) = sync_channel(NOTES_MAX);
        let buffers = Arc::clone(&self.buffers);
        let draft = Draft { notes_tx, streams: Arc::default(), has_left: Arc::default(), buffers };
        let has_left = Arc::clone(&draft.has_left);
        let begun = Writer::create(self, vm).and_then(|writer| {
            let unfinished = Unfinished::new(self, vm);
            let work = move || {
                writer.run(&disks, &notes_rx, &has_left);
                drop(unfinished);
            };
            thread::Builder::new().name("keepsake".to_owned()).spawn(work)
        });
        begun.inspect_err(|error| tracing::warn!(%vm, %error, "nothing is kept of it")).ok()?;
        Some(draft)
    }

    /// Keeps what has come of `vm`, whose way here broke off: the first of `disks` that can be had without a copy,
    /// which is gone then. Signed aside, which takes a while; the next try sends the rest.
    pub(crate) fn salvage(&self, vm: VmId, disks: &[PathBuf]) {
        if disks.is_empty() || self.bytes_max == ByteCount::ZERO {
            return;
        }
        let draft = self.draft();
        let has_one = fs::create_dir_all(&self.dir).is_ok()
            && disks.iter().any(|disk| fs::rename(disk, &draft).is_ok());
        let (keepsakes, unfinished) = (self.clone(), Unfinished::new(self, vm));
        let keep = move || {
            match keepsakes.keep(vm, &draft) {
                Ok(bytes) => tracing::info!(%vm, bytes, "what came of it is kept for the next try"),
                Err(error) => tracing::warn!(%vm, %error, "nothing is kept of it"),
            }
            // It is not there any more when it was published.
            let _ = files::remove(&draft);
            drop(unfinished);
        };
        if has_one {
            let thread = thread::Builder::new().name("keepsake".to_owned());
            if let Err(error) = thread.spawn(keep) {
                tracing::warn!(%vm, %error, "nothing is kept of it");
            }
        }
    }

    /// Has the file `draft` be what is kept of `vm`, unless there is more already. Gives its length.
    fn keep(&self, vm: VmId, draft: &Path) -> io::Result<u64> {
        fs::set_permissions(draft, fs::Permissions::from_mode(MODE))?;
        let len = fs::metadata(draft)?.len().min(self.pages_bytes_max());
        let len = len - len % PAGE_BYTES as u64;
        if !self.find(vm).is_ok_and(|kept| kept.len >= len) {
            self.publish(vm, draft, len)?;
            self.make_room()?;
        }
        Ok(len)
    }

    /// Of one keepsake, whose signature takes room too.
    fn pages_bytes_max(&self) -> u64 {
        (self.bytes_max.0 - self.bytes_max.0 / 256).min(PAGES_BYTES_MAX)
    }

    /// Signs the first `len` bytes of the file at `path` and has them be what is kept of `vm`, whole also after a loss
    /// of power.
    fn publish(&self, vm: VmId, path: &Path, len: u64) -> io::Result<()> {
        let file = File::options().read(true).write(true).open(path)?;
        file.set_len(len)?;
        let mut builder =
            SignatureBuilder::new(Cut::Fixed(PAGE_BYTES as u32), Uuid::new_v4().as_u64_pair().0);
        for offset in (0..len).step_by(PART_BYTES) {
            let mut part = vec![0; PART_BYTES.min((len - offset) as usize)];
            file.read_exact_at(&mut part, offset)?;
            builder.push(part.into());
        }
        let signature = builder.finish().encode();
        file.write_all_at(&signature, len)?;
        file.write_all_at(&len.to_le_bytes(), len + signature.len() as u64)?;
        file.sync_data()?;
        fs::rename(path, self.path(vm))
    }

    /// Waits until nothing more of `vm` is being written.
    pub(crate) async fn finished(&self, vm: VmId) {
        // It cannot be closed: `self` has a sender.
        let _ = self.unfinished.subscribe().wait_for(|all| !all.contains(&vm)).await;
    }

    /// What is kept of `vm`.
    pub(crate) fn find(&self, vm: VmId) -> io::Result<Keepsake> {
        let file = File::open(self.path(vm))?;
        let (len, signature) = read_signature(&file)?;
        let hasher = Signature::decode(&signature).map_err(io::Error::other)?.hasher();
        let supplement = Arc::new(Supplement::new(self, len, hasher));
        Ok(Keepsake { file: Arc::new(file.into()), len, supplement })
    }

    /// Removes what is kept of `vm`, if there is anything.
    pub(crate) fn forget(&self, vm: VmId) {
        if let Err(error) = files::remove(&self.path(vm)) {
            tracing::warn!(%vm, %error, "cannot remove what was kept of it");
        }
    }

    /// Removes all that is kept, and drafts.
    pub(crate) fn forget_all(&self) {
        for (path, _) in self.entries() {
            if let Err(error) = files::remove(&path) {
                tracing::warn!(path = %path.display(), %error, "cannot remove what was kept of a VM");
            }
        }
    }

    /// Removes what is kept of deleted VMs, what is old, and what others need the disk for; gives memory back that
    /// no guest has needed lately. Ends never.
    /// `existing` says which VMs there still are, if it can.
    pub(crate) async fn look_after(&self, existing: impl AsyncFn(Vec<VmId>) -> Option<Vec<VmId>>) {
        loop {
            sleep(ASK_INTERVAL).await;
            if self.buffers.release_idle() {
                release_freed_memory();
            }
            let mut gone: Vec<VmId> = self.entries().into_iter().filter_map(|(_, vm)| vm).collect();
            if gone.is_empty() {
                continue;
            }
            match existing(gone.clone()).await {
                Some(existing) => gone.retain(|vm| !existing.contains(vm)),
                None => gone.clear(),
            }
            let keepsakes = self.clone();
            // Large files take their time.
            let looked = tokio::task::spawn_blocking(move || {
                gone.into_iter().for_each(|vm| keepsakes.forget(vm));
                keepsakes.make_room()
            });
            let _ = looked.await;
        }
    }

    /// Removes the oldest until the rest is within the bound. Says whether it is: drafts stay. Fails when others
    /// need the disk all the same.
    fn make_room(&self) -> io::Result<bool> {
        let mut kept = Vec::new();
        let mut bytes = 0;
        for (path, vm) in self.entries() {
            // One that was removed in the meantime takes no room.
            let Ok(file) = fs::metadata(&path) else { continue };
            bytes += file.len();
            if vm.is_some() {
                kept.push((file.modified()?, path, file.len()));
            }
        }
        kept.sort();
        for (at, path, len) in kept {
            let is_old = at.elapsed().is_ok_and(|age| age > AGE_MAX);
            if !is_old && bytes <= self.bytes_max.0 && self.is_disk_free()? {
                break;
            }
            files::remove(&path)?;
            bytes -= len;
        }
        self.check_disk_free()?;
        Ok(bytes <= self.bytes_max.0)
    }

    fn check_disk_free(&self) -> io::Result<()> {
        match self.is_disk_free()? {
            true => Ok(()),
            false => Err(io::Error::new(ErrorKind::StorageFull, "others need the disk")),
        }
    }

    fn is_disk_free(&self) -> io::Result<bool> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Ok(bytes(disk.f_bavail) >= FREE_MAX.0.min(bytes(disk.f_blocks) / FREE_SHARE))
    }

    fn path(&self, vm: VmId) -> PathBuf {
        self.dir.join(vm.to_string())
    }

    /// A place for what has no name yet.
    fn draft(&self) -> PathBuf {
        self.dir.join(format!("draft-{}", Uuid::new_v4().simple()))
    }

    /// Everything in the directory; a draft is no VM's yet.
    fn entries(&self) -> Vec<(PathBuf, Option<VmId>)> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        entries
            .map(|it| (it.path(), it.file_name().to_str().and_then(|it| it.parse().ok())))
            .collect()
    }
}

impl Unfinished {
    fn new(keepsakes: &Keepsakes, vm: VmId) -> Self {
        keepsakes.unfinished.send_modify(|all| all.push(vm));
        Self { all: keepsakes.unfinished.clone(), vm }
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.all.send_modify(|all| {
            if let Some(at) = all.iter().position(|vm| *vm == self.vm) {
                all.swap_remove(at);
            }
        });
    }
}

/// The length of a keepsake's pages, and their signature.
fn read_signature(file: &File) -> io::Result<(u64, Vec<u8>)> {
    let cut_off = || io::Error::new(ErrorKind::InvalidData, "it was cut off");
    let mut len = [0; 8];
    let end = file.metadata()?.len().checked_sub(len.len() as u64).ok_or_else(cut_off)?;
    file.read_exact_at(&mut len, end)?;
    let len = u64::from_le_bytes(len);
    let signature_len = end.checked_sub(len).and_then(|len| usize::try_from(len).ok());
    let signature_len = signature_len.filter(|len| *len <= SIGNATURE_BYTES_MAX);
    let mut signature = vec![0; signature_len.ok_or_else(cut_off)?];
    file.read_exact_at(&mut signature, len)?;
    Ok((len, signature))
}

impl Keepsake {
    /// Reads that of the pages that were kept.
    pub(crate) fn signature(&self) -> io::Result<Vec<u8>> {
        Ok(read_signature(&self.file)?.1)
    }

    /// Has it gain the pages that come whole, for as long as their hashes are followed.
    pub(crate) fn follow(&self) -> watch::Receiver<Vec<u64>> {
        self.supplement.follow()
    }
}

impl Base for Keepsake {
    fn len(&self) -> u64 {
        self.len + self.supplement.len()
    }

    fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        let kept_len = self.len.saturating_sub(offset).min(content.len() as u64);
        let (kept, gained) = content.split_at_mut(kept_len as usize);
        self.file.read_exact_at(kept, offset)?;
        if !gained.is_empty() {
            self.supplement.read_at(offset.saturating_sub(self.len), gained)?;
        }
        Ok(())
    }

    fn offer(&self, pages: &[u8]) {
        self.supplement.add(pages);
    }
}

impl Draft {
    /// For one more stream of the guest's memory.
    pub(crate) fn scribe(&self) -> Scribe {
        let stream = self.streams.fetch_add(1, Ordering::Relaxed);
        let note = Note::new(stream, 0, Arc::clone(&self.buffers));
        Scribe { notes_tx: self.notes_tx.clone(), note }
    }

    /// The guest has left.
    pub(crate) fn keep(&self) {
        self.has_left.store(true, Ordering::Release);
    }
}

impl Scribe {
    /// Takes down the next content, unless the disk is too slow for it. Never waits.
    pub(crate) fn note(&mut self, content: &Bytes) {
        self.note.pieces.push(content.clone());
        self.note.len += content.len();
        if self.note.len >= NOTE_BYTES {
            self.pass_on();
        }
    }

    /// Room for what is noted next.
    pub(crate) fn buffer(&self) -> BytesMut {
        self.note.buffers.take()
    }

    fn pass_on(&mut self) {
        let Note { stream, position, len, ref buffers, .. } = self.note;
        let next = Note::new(stream, position + len as u64, Arc::clone(buffers));
        let _ = self.notes_tx.try_send(std::mem::replace(&mut self.note, next));
    }
}

impl Drop for Scribe {
    fn drop(&mut self) {
        self.pass_on();
    }
}

impl Note {
    fn new(stream: u32, position: u64, buffers: Arc<Buffers>) -> Self {
        Self { stream, position, pieces: Vec::new(), len: 0, buffers }
    }
}

impl Drop for Note {
    fn drop(&mut self) {
        self.pieces.drain(..).for_each(|piece| self.buffers.give_back(piece));
    }
}

/// Writes the draft of one keepsake, in a thread of its own.
struct Writer {
    keepsakes: Keepsakes,
    vm: VmId,
    path: PathBuf,
    file: PageFile,
    /// Of the pages so far, and what they may come to before the next look.
    len: u64,
    len_max: u64,
    /// What memory may take: it comes first, and less of the disks has changed when the guest comes back.
    memory_bytes_max: u64,
    /// What it grows by with each look; 0 since there was no room for more.
    growth: u64,
    looked: Instant,
    streams: BTreeMap<u32, Stream>,
}

/// What is known of a stream that is taken down.
#[derive(Default)]
struct Stream {
    finder: PageFinder,
    /// Where its next content should lie.
    position: u64,
}

/// Notes that wait in memory until the guest has left: a disk at work takes time from the processors that it needs.
fn held_bytes_max() -> usize {
    usize::try_from(rustix::system::sysinfo().totalram / HELD_SHARE).unwrap_or(usize::MAX)
}

impl Writer {
    fn create(keepsakes: &Keepsakes, vm: VmId) -> io::Result<Self> {
        fs::create_dir_all(&keepsakes.dir)?;
        let path = keepsakes.draft();
        let file = PageFile::create(&path, MODE)?;
        Ok(Self {
            keepsakes: keepsakes.clone(),
            vm,
            path,
            file,
            len: 0,
            len_max: 0,
            memory_bytes_max: keepsakes.pages_bytes_max(),
            growth: GROWTH_BYTES,
            looked: Instant::now(),
            streams: BTreeMap::new(),
        })
    }

    fn run(mut self, disks: &[PathBuf], notes_rx: &Receiver<Note>, has_left: &AtomicBool) {
        let vm = self.vm;
        let bytes_max = self.keepsakes.pages_bytes_max();
        let disks_bytes: u64 = disks.iter().map(|disk| disk_capacity::taken(disk)).sum();
        self.memory_bytes_max = bytes_max - disks_bytes.min(bytes_max / 2);
        let disks = Disks::open(disks, bytes_max);
        let written = self.write(notes_rx).and_then(|held| {
            if !has_left.load(Ordering::Acquire) {
                return Ok(());
            }
            thread::sleep(FAREWELL);
            held.into_iter().try_for_each(|note| self.take(&note))?;
            self.take_disks(disks)?;
            if self.len > 0 { self.publish() } else { Ok(()) }
        });
        match written {
            Ok(()) => tracing::debug!(%vm, pages_bytes = self.len, "the draft of a keepsake ends"),
            Err(error) => tracing::warn!(%vm, %error, "nothing is kept of it"),
        }
        // It is not there any more when it was published.
        let _ = files::remove(&self.path);
    }

    /// Writes what comes. Gives what waits in memory at the end.
    fn write(&mut self, notes_rx: &Receiver<Note>) -> io::Result<VecDeque<Note>> {
        let held_max = held_bytes_max();
        let (mut held, mut held_bytes) = (VecDeque::new(), 0);
        loop {
            match notes_rx.recv_timeout(LOOK_INTERVAL) {
                Ok(note) => {
                    held_bytes += note.len;
                    held.push_back(note);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(held),
            }
            while held_bytes > held_max
                && let Some(note) = held.pop_front()
            {
                held_bytes -= note.len;
                self.take(&note)?;
            }
            if self.looked.elapsed() >= LOOK_INTERVAL {
                self.look()?;
            }
        }
    }

    fn take(&mut self, note: &Note) -> io::Result<()> {
        // Its first page may have begun in the note before.
        let bytes = note.len + PAGE_BYTES;
        if self.len + bytes as u64 > self.memory_bytes_max || !self.has_room(bytes)? {
            return Ok(());
        }
        let stream = self.streams.entry(note.stream).or_default();
        if stream.position != note.position {
            // Something was left out, and with it perhaps the header of what follows.
            stream.finder = PageFinder::default();
        }
        stream.position = note.position + note.len as u64;
        let (file, len, mut written) = (&mut self.file, &mut self.len, Ok(()));
        for piece in &note.pieces {
            stream.finder.push(piece, |part| {
                if let (Part::Page(page), Ok(())) = (part, &written) {
                    written = file.push(page);
                    *len += page.len() as u64;
                }
            });
        }
        written
    }

    fn take_disks(&mut self, mut disks: Disks) -> io::Result<()> {
        while let Some(pages) = disks.next_pages() {
            if !self.has_room(pages.len() * PAGE_BYTES)? {
                break;
            }
            for page in pages {
                self.file.push(page)?;
                self.len += page.len() as u64;
            }
        }
        Ok(())
    }

    /// For so many more bytes. At the bound the rest of the guest is left out.
    fn has_room(&mut self, bytes: usize) -> io::Result<bool> {
        let len = self.len + bytes as u64;
        if len > self.len_max && self.growth > 0 {
            self.look()?;
        }
        Ok(len <= self.len_max)
    }

    /// Has the disk take what was written, and looks whether there is room for more.
    fn look(&mut self) -> io::Result<()> {
        self.looked = Instant::now();
        // One that was removed would grow unseen.
        fs::metadata(&self.path)?;
        self.file.flush()?;
        let file = self.file.file();
        file.sync_data()?;
        // The file is as long as it may get, signature included, so that others count with that.
        let reserve = |pages_len: u64| file.set_len(pages_len + pages_len / 256);
        reserve(self.len + self.growth)?;
        if !self.keepsakes.make_room()? || self.len + self.growth > PAGES_BYTES_MAX {
            self.growth = 0;
            reserve(self.len)?;
        }
        self.len_max = self.len + self.growth;
        Ok(())
    }

    fn publish(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.keepsakes.publish(self.vm, &self.path, self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::vm_id;

    fn page(byte: u8) -> Bytes {
        [&[0, 0, 0, 0, 0, 0, 0, 0x28][..], &[byte; PAGE_BYTES]].concat().into()
    }

    #[tokio::test]
    async fn who_waits_for_what_is_being_written_finds_it() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::mib(64));
        let draft = keepsakes.begin(vm_id(1), Vec::new()).unwrap();
        draft.scribe().note(&page(1));
        keepsakes.finished(vm_id(2)).await;
        draft.keep();
        drop(draft);
        keepsakes.finished(vm_id(1)).await;
        assert_eq!(keepsakes.find(vm_id(1)).unwrap().len, PAGE_BYTES as u64);
    }

    /// Keeps `pages` pages of `vm`, which has left, or stays.
    fn note(keepsakes: &Keepsakes, vm: VmId, pages: u8, has_left: bool) {
        let draft = keepsakes.begin(vm, Vec::new()).unwrap();
        let mut scribe = draft.scribe();
        (0..pages).for_each(|byte| scribe.note(&page(byte)));
        if has_left {
            draft.keep();
        }
        drop((draft, scribe));
        wait(|| keepsakes.entries().iter().all(|(_, vm)| vm.is_some()));
    }

    fn note_at(position: u64, content: Bytes) -> Note {
        let mut note = Note::new(0, position, Arc::default());
        note.len = content.len();
        note.pieces.push(content);
        note
    }

    fn wait(is_so: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !is_so() {
            assert!(Instant::now() < deadline, "it does not end");
            thread::yield_now();
        }
    }

    fn kept(keepsakes: &Keepsakes) -> Vec<VmId> {
        let mut kept: Vec<_> = keepsakes.entries().into_iter().filter_map(|(_, vm)| vm).collect();
        kept.sort();
        kept
    }

    #[test]
    fn pages_that_were_gained_follow_those_that_were_kept() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        note(&keepsakes, vm_id(1), 2, true);
        let keepsake = keepsakes.find(vm_id(1)).unwrap();
        let _hashes = keepsake.follow();
        let all = [0, 1, 2, 3].map(|byte| vec![byte; PAGE_BYTES]).concat();
        keepsake.offer(&all[2 * PAGE_BYTES..]);
        assert_eq!(keepsake.len(), all.len() as u64);
        for offset in (0..all.len()).step_by(PAGE_BYTES) {
            let mut rest = vec![9; all.len() - offset];
            keepsake.read_at(offset as u64, &mut rest).unwrap();
            assert!(rest == all[offset..], "from {offset}");
        }
    }

    #[test]
    fn only_a_guest_that_has_left_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        note(&keepsakes, vm_id(1), 3, false);
        assert_eq!(kept(&keepsakes), []);
        note(&keepsakes, vm_id(1), 3, true);
        let keepsake = keepsakes.find(vm_id(1)).unwrap();
        assert_eq!(keepsake.len(), 3 * PAGE_BYTES as u64);
        let mut page = [0; PAGE_BYTES];
        keepsake.read_at(PAGE_BYTES as u64, &mut page).unwrap();
        assert_eq!(page, [1; PAGE_BYTES]);
        keepsakes.forget(vm_id(1));
        assert_eq!(kept(&keepsakes), []);
        assert!(keepsake.read_at(0, &mut page).is_ok(), "a migration under way needs it");
        let unwanted = Keepsakes::open(dir.path().to_owned(), ByteCount::ZERO);
        assert!(unwanted.begin(vm_id(1), Vec::new()).is_none());
    }

    #[test]
    fn disks_are_kept_from_their_files_and_memory_leaves_room_for_them() {
        let dir = tempfile::tempdir().unwrap();
        let (disk, room) = (dir.path().join("disk"), 3 * GROWTH_BYTES);
        let keepsakes = Keepsakes::open(dir.path().join("keepsakes"), ByteCount(room));
        fs::write(&disk, vec![7; room as usize]).unwrap();
        let draft = keepsakes.begin(vm_id(1), vec![disk]).unwrap();
        let (mut scribe, memory) = (draft.scribe(), Bytes::from(page(1).repeat(500)));
        (0..room / memory.len() as u64).for_each(|_| scribe.note(&memory));
        draft.keep();
        drop((draft, scribe));
        wait(|| keepsakes.entries().iter().all(|(_, vm)| vm.is_some()));
        let keepsake = keepsakes.find(vm_id(1)).unwrap();
        let byte_at = |offset| {
            let mut byte = [0];
            keepsake.read_at(offset, &mut byte).map(|()| byte[0]).unwrap()
        };
        assert_eq!([0, room / 3, room / 2, keepsake.len() - 1].map(byte_at), [1, 1, 7, 7]);
    }

    #[test]
    fn the_oldest_goes_when_there_is_more_than_may_be() {
        let dir = tempfile::tempdir().unwrap();
        let room = GROWTH_BYTES + GROWTH_BYTES / 256 + 3 * PAGE_BYTES as u64;
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount(room));
        let age = |vm: VmId, hours: u64| {
            let file = File::options().write(true).open(keepsakes.path(vm)).unwrap();
            let at = file.metadata().unwrap().modified().unwrap();
            file.set_modified(at - Duration::from_secs(hours * 3600)).unwrap();
        };
        note(&keepsakes, vm_id(1), 2, true);
        age(vm_id(1), 1);
        note(&keepsakes, vm_id(2), 1, true);
        age(vm_id(2), 2);
        assert_eq!(kept(&keepsakes), [vm_id(1), vm_id(2)]);
        note(&keepsakes, vm_id(3), 2, true);
        assert_eq!(kept(&keepsakes), [vm_id(1), vm_id(3)]);
        age(vm_id(3), 25);
        assert!(keepsakes.make_room().unwrap());
        assert_eq!(kept(&keepsakes), [vm_id(1)], "the other is too old");
        keepsakes.forget_all();
        assert_eq!(kept(&keepsakes), []);
    }

    #[test]
    fn of_a_guest_that_is_larger_than_may_be_a_part_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount(2 * GROWTH_BYTES));
        let mut writer = Writer::create(&keepsakes, vm_id(1)).unwrap();
        let content: Bytes = page(1).repeat(500).into();
        for at in 0..3 * GROWTH_BYTES / content.len() as u64 {
            let position = at * content.len() as u64;
            writer.take(&note_at(position, content.clone())).unwrap();
        }
        writer.publish().unwrap();
        assert!(keepsakes.make_room().unwrap());
        let keepsake = keepsakes.find(vm_id(1)).unwrap();
        assert!(keepsake.len() > GROWTH_BYTES / 2, "{} bytes", keepsake.len());
    }

    #[test]
    fn what_came_of_a_guest_is_kept_for_its_next_try() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().join("keepsakes"), ByteCount::mib(1));
        let salvage = |vm, pages: usize| {
            let disks = ["missing", "disk"].map(|name| dir.path().join(name));
            fs::write(&disks[1], vec![pages as u8; pages * PAGE_BYTES + 9]).unwrap();
            keepsakes.salvage(vm, &disks);
            assert!(!disks[1].exists(), "it was copied");
            wait(|| keepsakes.entries().iter().all(|(_, vm)| vm.is_some()));
        };
        keepsakes.salvage(vm_id(1), &[]);
        assert_eq!(kept(&keepsakes), []);
        for pages in [2, 3, 1] {
            salvage(vm_id(1), pages);
        }
        let keepsake = keepsakes.find(vm_id(1)).unwrap();
        assert_eq!(keepsake.len(), 3 * PAGE_BYTES as u64, "the most that ever came");
        let mut end = [0; 9];
        keepsake.read_at(2 * PAGE_BYTES as u64, &mut end).unwrap();
        assert_eq!(end, [3; 9]);
        salvage(vm_id(2), 300);
        // The oldest gives way, and a part is kept.
        wait(|| kept(&keepsakes) == [vm_id(2)]);
    }

    #[test]
    fn a_keepsake_that_was_cut_off_is_none() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        note(&keepsakes, vm_id(1), 3, true);
        let file = File::options().write(true).open(keepsakes.path(vm_id(1))).unwrap();
        for len in [3 * PAGE_BYTES as u64, 7, 0] {
            file.set_len(len).unwrap();
            let error = keepsakes.find(vm_id(1)).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData, "{len} bytes");
        }
    }

    #[test]
    fn what_was_left_out_costs_no_more_than_its_neighbours() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        let mut writer = Writer::create(&keepsakes, vm_id(1)).unwrap();
        let stream: Bytes = (0..9).flat_map(page).collect();
        for range in [0..5000, 9000..20_000, 20_000..stream.len()] {
            let (position, content) = (range.start as u64, stream.slice(range));
            writer.take(&note_at(position, content)).unwrap();
        }
        assert_eq!(writer.len, 7 * PAGE_BYTES as u64);
    }

    #[tokio::test(start_paused = true)]
    async fn what_is_kept_of_a_deleted_vm_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let keepsakes = Keepsakes::open(dir.path().to_owned(), ByteCount::gib(1));
        (1..3).for_each(|vm| note(&keepsakes, vm_id(vm), 1, true));
        let looks = 3 * ASK_INTERVAL;
        let unknown = keepsakes.look_after(async |_| None);
        assert!(tokio::time::timeout(looks, unknown).await.is_err());
        assert_eq!(kept(&keepsakes), [vm_id(1), vm_id(2)], "no member has said that they are gone");
        let known = keepsakes.look_after(async |_| Some(vec![vm_id(2)]));
        assert!(tokio::time::timeout(looks, known).await.is_err());
        assert_eq!(kept(&keepsakes), [vm_id(2)]);
    }
}
