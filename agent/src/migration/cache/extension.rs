//! Extends a cache entry with pages received during an incoming migration.
//!
//! A migration often sends the same page twice: from the guest's disk and from the guest's page
//! cache. The destination therefore caches each new page and sends its hash to the source. The
//! source can then send a reference instead of the second copy.
//!
//! If the hash has not arrived, the source simply sends the page again. Disk and memory streams
//! thus never wait for each other, and the destination may stop caching at any time.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::sync::{Mutex, OnceLock};

use bytes::{Buf as _, BytesMut};
use novacron_hde::delta::{ChunkHasher, ChunkIndex, PAGE_BYTES};
use novacron_hde::limits::EXTENSION_PAGES_MAX;
use novacron_protocol::VmId;
use novacron_transport::{ChannelReader, ChannelWriter, SessionError};
use tokio::sync::watch;

use super::{LargeFile, MODE, MigrationCache};

/// Pages that the migration destination caches as it receives them, so that the source need not
/// send the same page twice. They supplement the VM's existing cache entry.
#[derive(Debug)]
pub(super) struct CacheExtension {
    migration_cache: MigrationCache,
    vm: VmId,
    hasher: ChunkHasher,
    /// Temporary file for the pages cached during this migration. It is unlinked right after
    /// creation, so that an agent crash leaves no file behind.
    file: OnceLock<LargeFile>,
    /// Number of pages that can still be added to the cache entry. The lock also serializes
    /// writers.
    pages_left: Mutex<usize>,
    /// Hashes of the stored pages, in file order.
    hashes: watch::Sender<Vec<u64>>,
}

impl CacheExtension {
    /// Creates an empty store for the pages that arrive during an incoming migration.
    ///
    /// The store supplements the pages that this host cached when the VM last migrated away.
    /// `entry_bytes` is the total size of those pages, and `hasher` must be their hash function.
    pub(super) fn new(
        migration_cache: &MigrationCache,
        vm: VmId,
        entry_bytes: u64,
        hasher: ChunkHasher,
    ) -> Self {
        let pages_left =
            migration_cache.bytes_max.0.saturating_sub(entry_bytes) / PAGE_BYTES as u64;
        Self {
            migration_cache: migration_cache.clone(),
            vm,
            hasher,
            file: OnceLock::new(),
            pages_left: Mutex::new(pages_left.min(EXTENSION_PAGES_MAX as u64) as usize),
            hashes: watch::Sender::default(),
        }
    }

    /// Returns the size of the stored pages in bytes.
    pub(super) fn len(&self) -> u64 {
        (self.hashes.borrow().len() * PAGE_BYTES) as u64
    }

    /// Returns a receiver for the hashes of the pages cached during this migration. Pages are
    /// cached only while a receiver exists, because the migration source cannot refer to a page
    /// without knowing its hash.
    pub(super) fn follow(&self) -> watch::Receiver<Vec<u64>> {
        self.hashes.subscribe()
    }

    /// Adds as many of `pages` to the cache entry as fit. Adds none if another migration stream is
    /// currently adding pages.
    pub(super) fn add(&self, pages: &[u8]) {
        let Ok(mut pages_left) = self.pages_left.try_lock() else { return };
        let pages = &pages[..pages.len().min(*pages_left * PAGE_BYTES)];
        if pages.is_empty() || self.hashes.is_closed() {
            return;
        }
        if let Err(error) = self.write(pages) {
            tracing::info!(%error, "cannot extend migration cache entry; duplicate pages will be sent in full");
            *pages_left = 0;
            return;
        }
        let added: Vec<_> = pages.chunks(PAGE_BYTES).map(|page| self.hasher.hash(page)).collect();
        *pages_left -= added.len();
        self.hashes.send_modify(|hashes| hashes.extend(added));
    }

    pub(super) fn read_at(&self, offset: u64, content: &mut [u8]) -> io::Result<()> {
        self.file.get().ok_or(io::ErrorKind::UnexpectedEof)?.read_exact_at(content, offset)
    }

    fn write(&self, pages: &[u8]) -> io::Result<()> {
        self.migration_cache.check_disk_free()?;
        self.file()?.write_all_at(pages, self.len())
    }

    fn file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let path = self.migration_cache.create_temp(self.vm)?;
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .mode(MODE)
            .open(&path)?;
        fs::remove_file(path)?;
        Ok(self.file.get_or_init(|| file.into()))
    }
}

/// Tells the migration source which pages this host has newly cached, by writing their hashes to
/// `channel`. Runs until the [`CacheExtension`] that stores those pages is dropped.
pub(crate) async fn send_hashes(
    mut hashes: watch::Receiver<Vec<u64>>,
    mut channel: ChannelWriter,
) -> Result<(), SessionError> {
    let mut sent = 0;
    while hashes.wait_for(|hashes| hashes.len() > sent).await.is_ok() {
        let encoded: Vec<u8> =
            hashes.borrow()[sent..].iter().flat_map(|it| it.to_be_bytes()).collect();
        sent += encoded.len() / size_of::<u64>();
        channel.write(encoded.into()).await?;
    }
    channel.finish();
    Ok(())
}

/// Receives the hashes of pages that the migration destination has newly cached, and adds them to
/// the deduplication index `known`.
pub(crate) async fn receive_hashes(mut channel: ChannelReader, known: &ChunkIndex) {
    let mut received = BytesMut::new();
    while let Ok(Some(chunk)) = channel.chunk().await {
        received.extend_from_slice(&chunk);
        known.extend(std::iter::from_fn(|| received.try_get_u64().ok()));
    }
}

#[cfg(test)]
mod tests {
    use novacron_hde::delta::BaseSignature;
    use novacron_protocol::ByteCount;

    use super::*;

    fn with_capacity(pages: usize, dir: &tempfile::TempDir) -> CacheExtension {
        let bytes_max = ByteCount(((pages + 1) * PAGE_BYTES) as u64);
        let migration_cache = MigrationCache::open(dir.path().to_owned(), bytes_max);
        CacheExtension::new(
            &migration_cache,
            crate::testing::vm_id(1),
            PAGE_BYTES as u64,
            BaseSignature::none().hasher(),
        )
    }

    #[test]
    fn grows_to_its_limit_while_subscribed_and_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        let extension = with_capacity(3, &dir);
        extension.add(&[9; PAGE_BYTES]);
        let hashes = extension.follow();
        (1..=3).for_each(|byte| extension.add(&[byte; 2 * PAGE_BYTES]));
        let pages = [1, 1, 2].map(|byte| [byte; PAGE_BYTES]);
        assert_eq!(*hashes.borrow(), pages.map(|page| extension.hasher.hash(&page)));
        let mut found = [0; 3 * PAGE_BYTES];
        extension.read_at(0, &mut found).unwrap();
        assert_eq!(found, pages.as_flattened());
        assert_eq!(extension.migration_cache.entries(), []);
    }

    #[test]
    fn unwritten_pages_are_not_announced() {
        let dir = tempfile::tempdir().unwrap();
        let extension = with_capacity(3, &dir);
        let hashes = extension.follow();
        drop(dir);
        extension.add(&[1; PAGE_BYTES]);
        assert!(hashes.borrow().is_empty());
    }
}
