//! Pages that a keepsake gains while its guest comes back.
//!
//! What a guest has written since it left is on its disks, and mostly in its page cache too. So pages that come whole are
//! added to the keepsake, and the sender hears their hashes. It names only what it has heard of: no stream waits for
//! another, and a supplement may stop growing at any moment.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::{Mutex, OnceLock};

use bytes::{Buf as _, BytesMut};
use novacron_hde::delta::{Index, PAGE_BYTES, PieceHasher};
use novacron_hde::limits::SUPPLEMENT_PAGES_MAX;
use novacron_transport::{ChannelReader, ChannelWriter, SessionError};
use tokio::sync::watch;

use super::{Keepsakes, LargeFile, MODE};

/// Of one keepsake, for one migration.
#[derive(Debug)]
pub(super) struct Supplement {
    keepsakes: Keepsakes,
    hasher: PieceHasher,
    /// Without a name, so nothing is left of it whatever dies.
    file: OnceLock<LargeFile>,
    /// Pages that may still be added. Held by whoever adds some.
    room: Mutex<usize>,
    /// Of the pages that can be read, in their order.
    hashes: watch::Sender<Vec<u64>>,
}

impl Supplement {
    /// For a keepsake of `kept_bytes` that was signed by `hasher`.
    pub(super) fn new(keepsakes: &Keepsakes, kept_bytes: u64, hasher: PieceHasher) -> Self {
        let room = keepsakes.bytes_max.0.saturating_sub(kept_bytes) / PAGE_BYTES as u64;
        Self {
            keepsakes: keepsakes.clone(),
            hasher,
            file: OnceLock::new(),
            room: Mutex::new(room.min(SUPPLEMENT_PAGES_MAX as u64) as usize),
            hashes: watch::Sender::default(),
        }
    }

    /// In bytes.
    pub(super) fn len(&self) -> u64 {
        (self.hashes.borrow().len() * PAGE_BYTES) as u64
    }

    /// Pages are added only while somebody follows.
    pub(super) fn follow(&self) -> watch::Receiver<Vec<u64>> {
        self.hashes.subscribe()
    }

    /// Adds as many of `pages` as there is room for, and none while another stream adds some.
    pub(super) fn add(&self, pages: &[u8]) {
        let Ok(mut room) = self.room.try_lock() else { return };
        let pages = &pages[..pages.len().min(*room * PAGE_BYTES)];
        if pages.is_empty() || self.hashes.is_closed() {
            return;
        }
        if let Err(error) = self.write(pages) {
            tracing::info!(%error, "pages that a guest has twice travel twice from now on");
            *room = 0;
            return;
        }
        let added: Vec<_> = pages.chunks(PAGE_BYTES).map(|page| self.hasher.hash(page)).collect();
        *room -= added.len();
        self.hashes.send_modify(|hashes| hashes.extend(added));
    }

    pub(super) fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        self.file.get().ok_or(io::ErrorKind::UnexpectedEof)?.read_exact_at(content, offset)
    }

    fn write(&self, pages: &[u8]) -> io::Result<()> {
        self.keepsakes.check_disk_free()?;
        self.file()?.write_all_at(pages, self.len())
    }

    fn file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let path = self.keepsakes.draft();
        let file =
            File::options().read(true).write(true).create_new(true).mode(MODE).open(&path)?;
        fs::remove_file(path)?;
        Ok(self.file.get_or_init(|| file.into()))
    }
}

/// Tells the sender of a guest all `hashes` of a supplement, until that is dropped.
pub(crate) async fn tell(
    mut hashes: watch::Receiver<Vec<u64>>,
    mut there: ChannelWriter,
) -> Result<(), SessionError> {
    let mut told = 0;
    while hashes.wait_for(|hashes| hashes.len() > told).await.is_ok() {
        let news: Vec<u8> =
            hashes.borrow()[told..].iter().flat_map(|it| it.to_be_bytes()).collect();
        told += news.len() / size_of::<u64>();
        there.write(news.into()).await?;
    }
    there.finish();
    Ok(())
}

/// The other end of [`tell`]: what is `known` grows as the keepsake there does.
pub(crate) async fn hear(mut there: ChannelReader, known: &Index) {
    let mut heard = BytesMut::new();
    while let Ok(Some(chunk)) = there.chunk().await {
        heard.extend_from_slice(&chunk);
        known.supplement(std::iter::from_fn(|| heard.try_get_u64().ok()));
    }
}

#[cfg(test)]
mod tests {
    use novacron_hde::delta::Signature;
    use novacron_protocol::ByteCount;

    use super::*;

    fn with_room_for(pages: usize, dir: &tempfile::TempDir) -> Supplement {
        let bytes_max = ByteCount(((pages + 1) * PAGE_BYTES) as u64);
        let keepsakes = Keepsakes::open(dir.path().to_owned(), bytes_max);
        Supplement::new(&keepsakes, PAGE_BYTES as u64, Signature::none().hasher())
    }

    #[test]
    fn it_grows_up_to_its_bound_while_somebody_follows_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let supplement = with_room_for(3, &dir);
        supplement.add(&[9; PAGE_BYTES]);
        let hashes = supplement.follow();
        (1..=3).for_each(|byte| supplement.add(&[byte; 2 * PAGE_BYTES]));
        let pages = [1, 1, 2].map(|byte| [byte; PAGE_BYTES]);
        assert_eq!(*hashes.borrow(), pages.map(|page| supplement.hasher.hash(&page)));
        let mut found = [0; 3 * PAGE_BYTES];
        supplement.read_at(0, &mut found).unwrap();
        assert_eq!(found, pages.as_flattened());
        assert_eq!(supplement.keepsakes.entries(), []);
    }

    #[test]
    fn nobody_hears_of_what_could_not_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let supplement = with_room_for(3, &dir);
        let hashes = supplement.follow();
        drop(dir);
        supplement.add(&[1; PAGE_BYTES]);
        assert!(hashes.borrow().is_empty());
    }
}
