//! Opening a repository, and access to its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use novacron_protocol::Digest;
use novacron_protocol::backup::keys::KeyScope;

use crate::error::{RepositoryError, Result, if_found};
use crate::format::codec::BlobDecoder;
use crate::format::config::{CONFIG, Config};
use crate::format::key::{Cipher, RepositoryKey, random};
use crate::format::layout::Layout;
use crate::format::manifest::{
    BACKUPS, DiskIndex, Manifest, PROTECTED, SegmentIndex, SignedManifest, backup_key,
    parse_segment,
};
use crate::format::pack::{
    BlobLocation, BlobRef, MARKS, Mark, PACKS, PackId, read_table, stored_blobs,
};
use crate::format::signature::ManifestSigner;
use crate::store::{ObjectStore, ScopedStore, StoreError, list_by_scope};

/// One open [`KeyScope`] of a repository. It holds no locks or caches, and is cheap to clone.
///
/// Every method that uses the store can also fail with [`RepositoryError::Store`].
#[derive(Debug, Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    pub(crate) cipher: Cipher,
    pub(crate) layout: Layout,
    pub(crate) signer: Option<ManifestSigner>,
    id: u128,
}

/// The packs and marks of one group or of the whole repository.
#[derive(Default)]
pub(crate) struct PackListing {
    pub(crate) packs: BTreeMap<PackId, PackInfo>,
    /// The sizes of the compacted packs in bytes. New backups never refer to them.
    pub(crate) compacted: BTreeMap<PackId, u64>,
    /// When each mark was written, in Unix milliseconds.
    pub(crate) marks: BTreeMap<(PackId, Mark), u64>,
}

pub(crate) struct PackInfo {
    pub(crate) size_bytes: u64,
    pub(crate) modified_ms: u64,
}

impl Repository {
    /// Creates a repository with the default layout, and opens it like [`Self::open`].
    ///
    /// # Errors
    /// [`RepositoryError::AlreadyInitialized`] if the store has a repository or backups.
    pub fn init(store: Arc<dyn ObjectStore>, key: &RepositoryKey) -> Result<Self> {
        Self::init_with(store, key, Layout::default())
    }

    /// Creates a repository with the given layout.
    ///
    /// # Errors
    /// As [`Self::init`], and [`RepositoryError::Invalid`] if a size is out of range.
    pub fn init_with(
        store: Arc<dyn ObjectStore>,
        key: &RepositoryKey,
        layout: Layout,
    ) -> Result<Self> {
        Self::create(&*store, &key.of_config(), layout)?;
        Self::open(store, key)
    }

    pub(crate) fn create(
        store: &dyn ObjectStore,
        config_key: &RepositoryKey,
        layout: Layout,
    ) -> Result<()> {
        if !layout.is_valid() {
            return Err(RepositoryError::Invalid(format!("{layout:?} is out of range")));
        }
        if store.size(CONFIG)?.is_some() || !Self::list_all(store)?.is_empty() {
            return Err(RepositoryError::AlreadyInitialized);
        }
        let id = u128::from_le_bytes(random());
        Ok(store.put(CONFIG, &Config { id, layout }.seal(config_key))?)
    }

    /// Opens the backups that the repository's own `key` encrypts, with one read request.
    ///
    /// # Errors
    /// [`RepositoryError::NotInitialized`], [`RepositoryError::WrongKey`],
    /// [`RepositoryError::UnsupportedVersion`] or [`RepositoryError::Damaged`].
    pub fn open(store: Arc<dyn ObjectStore>, key: &RepositoryKey) -> Result<Self> {
        Self::open_scope(store, key, KeyScope::Unscoped)
    }

    /// Opens `scope` with the repository's `key`. New backups are signed as a member's.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_scope(
        store: Arc<dyn ObjectStore>,
        key: &RepositoryKey,
        scope: KeyScope,
    ) -> Result<Self> {
        let signer = ManifestSigner { signer: None, seed: key.of_signer(None), scope };
        let store = Arc::new(ScopedStore::new(store, scope));
        Self::open_with(store, &key.of_config(), &key.of_scope(scope), Some(signer))
    }

    /// Opens the scope that `store` shows.
    pub(crate) fn open_with(
        store: Arc<dyn ObjectStore>,
        config_key: &RepositoryKey,
        scope_key: &RepositoryKey,
        signer: Option<ManifestSigner>,
    ) -> Result<Self> {
        let Config { id, layout } = Self::read_config(&*store, config_key)?;
        // Release 0.2.0 takes a signature for damage.
        let signer = signer.filter(|it| it.scope != KeyScope::Unscoped);
        Ok(Self { store, cipher: scope_key.cipher(), layout, signer, id })
    }

    pub(crate) fn read_config(
        store: &dyn ObjectStore,
        config_key: &RepositoryKey,
    ) -> Result<Config> {
        let bytes = if_found(store.get(CONFIG))?.ok_or(RepositoryError::NotInitialized)?;
        Config::open(config_key, &bytes)
    }

    /// Lists the ids of the complete backups in all scopes. Needs no key.
    ///
    /// # Errors
    /// If the store fails.
    pub fn list_all(store: &dyn ObjectStore) -> Result<BTreeMap<KeyScope, BTreeSet<String>>> {
        Ok(list_by_scope(store, BACKUPS, |id| backup_key(BACKUPS, id).is_ok())?)
    }

    /// The random id that the repository got at creation, as 32 hexadecimal digits.
    pub fn id(&self) -> String {
        format!("{:032x}", self.id)
    }

    /// The size of a chunk, which is the smallest amount of a disk that is read or stored.
    pub fn chunk_bytes(&self) -> u64 {
        self.layout.chunk_bytes.into()
    }

    /// Lists the ids of all complete backups in lexical order.
    ///
    /// # Errors
    /// If the store fails.
    pub fn list(&self) -> Result<Vec<String>> {
        Ok(self.ids(BACKUPS)?.into_iter().collect())
    }

    /// Lists the ids of all complete backups, starting with the one that was stored last.
    ///
    /// # Errors
    /// If the store fails.
    pub fn list_newest_first(&self) -> Result<Vec<String>> {
        let mut found = Vec::new();
        self.visit_ids(BACKUPS, |id, modified_ms| found.push((modified_ms, id.to_owned())))?;
        found.sort_unstable();
        Ok(found.into_iter().rev().map(|(_, id)| id).collect())
    }

    /// Reads a backup's manifest.
    ///
    /// # Errors
    /// [`RepositoryError::BackupNotFound`] or [`RepositoryError::Damaged`].
    pub fn manifest(&self, id: &str) -> Result<Manifest> {
        Ok(self.signed_manifest(id)?.0)
    }

    /// Like [`Self::manifest`], but a manifest that lacks the `expected` digest counts as damaged.
    ///
    /// # Errors
    /// As [`Self::manifest`].
    pub fn pinned_manifest(&self, id: &str, expected: Option<Digest>) -> Result<Manifest> {
        let manifest = Some(self.manifest(id)?)
            .filter(|it| expected.is_none_or(|digest| it.digest() == digest));
        manifest.ok_or_else(|| RepositoryError::damaged(&format!("backup {id}"), "it was replaced"))
    }

    pub(crate) fn signed_manifest(&self, id: &str) -> Result<SignedManifest> {
        let manifest = self.read_signed(&backup_key(BACKUPS, id)?)?;
        manifest.ok_or_else(|| RepositoryError::BackupNotFound(id.to_owned()))
    }

    /// Deletes a backup if it exists. Others stay complete, and [`Self::prune`] frees the space.
    ///
    /// # Errors
    /// [`RepositoryError::Protected`], or the store's error while Object Lock applies.
    pub fn delete(&self, id: &str) -> Result<()> {
        if self.exists(&backup_key(PROTECTED, id)?)? {
            return Err(RepositoryError::Protected(id.to_owned()));
        }
        Ok(self.store.delete(&backup_key(BACKUPS, id)?)?)
    }

    /// Sets whether [`Self::delete`] refuses a backup.
    ///
    /// # Errors
    /// [`RepositoryError::BackupNotFound`] when protecting a backup that does not exist.
    pub fn set_protected(&self, id: &str, protected: bool) -> Result<()> {
        let key = backup_key(PROTECTED, id)?;
        if !protected {
            return Ok(self.store.delete(&key)?);
        }
        if !self.exists(&backup_key(BACKUPS, id)?)? {
            return Err(RepositoryError::BackupNotFound(id.to_owned()));
        }
        Ok(self.store.put(&key, &[])?)
    }

    /// Lists the ids of the protected backups.
    ///
    /// # Errors
    /// If the store fails.
    pub fn protected(&self) -> Result<BTreeSet<String>> {
        self.ids(PROTECTED)
    }

    fn ids(&self, prefix: &str) -> Result<BTreeSet<String>> {
        let mut ids = BTreeSet::new();
        self.visit_ids(prefix, |id, _| _ = ids.insert(id.to_owned()))?;
        Ok(ids)
    }

    /// Calls `visit(id, modified_ms)` for each object under `prefix`, ignoring foreign files.
    pub(crate) fn visit_ids(&self, prefix: &str, mut visit: impl FnMut(&str, u64)) -> Result<()> {
        for object in self.store.list(prefix)? {
            let id = object.key.strip_prefix(prefix).unwrap_or_default();
            if backup_key(prefix, id).is_ok() {
                visit(id, object.modified_ms);
            }
        }
        Ok(())
    }

    pub(crate) fn exists(&self, key: &str) -> Result<bool> {
        Ok(self.store.size(key)?.is_some())
    }

    pub(crate) fn read_manifest(&self, key: &str) -> Result<Option<Manifest>> {
        Ok(self.read_signed(key)?.map(|(manifest, _)| manifest))
    }

    fn read_signed(&self, key: &str) -> Result<Option<SignedManifest>> {
        let Some(mut sealed) = if_found(self.store.get(key))? else { return Ok(None) };
        let plain = self.cipher.open(key.as_bytes(), &mut sealed);
        let plain =
            plain.ok_or_else(|| RepositoryError::damaged(key, "it fails authentication"))?;
        Manifest::parse(key, plain, self.layout).map(Some)
    }

    pub(crate) fn list_packs(&self, group: Option<u64>) -> Result<PackListing> {
        let folder = group.map(|group| format!("{group:016x}/")).unwrap_or_default();
        let mut listing = PackListing::default();
        // A prune deletes a pack before its marks. In this order, it never appears unmarked.
        for object in self.store.list(&format!("{MARKS}{folder}"))? {
            listing.marks.extend(Mark::parse(&object.key).map(|mark| (mark, object.modified_ms)));
        }
        for object in self.store.list(&format!("{PACKS}{folder}"))? {
            let info = PackInfo { size_bytes: object.size, modified_ms: object.modified_ms };
            listing.packs.extend(PackId::from_key(&object.key).map(|pack| (pack, info)));
            if let Some(pack) = PackId::from_compacted_key(&object.key) {
                let size = listing.compacted.entry(pack).or_default();
                *size = object.size.max(*size);
            }
        }
        Ok(listing)
    }

    /// Reads the adjacent blobs that start at `offset`.
    pub(crate) fn read_pack(&self, pack: PackId, offset: u64, length: usize) -> Result<Vec<u8>> {
        let mut result = self.read_range(&pack.key(), offset, length);
        for key in pack.keys().skip(1) {
            let Err(RepositoryError::MissingPack(_)) = result else { break };
            result = self.read_compacted(pack, &key, offset, length);
        }
        result
    }

    fn read_compacted(
        &self,
        pack: PackId,
        key: &str,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>> {
        let missing = || RepositoryError::MissingPack(pack.key());
        let read = |offset, length| self.read_range(key, offset, length);
        let mut size = self.store.size(key)?;
        while let Some(before) = size {
            let bytes = read_table(&self.cipher, pack, before, read).and_then(|table| {
                let first =
                    stored_blobs(&table).find(|it| u64::from(it.0.location.offset) == offset);
                read(offset - u64::from(first.ok_or_else(missing)?.1), length)
            });
            // A second prune may have written this key with other blobs, and so with another size.
            size = self.store.size(key)?;
            if size == Some(before) {
                return bytes;
            }
        }
        Err(missing())
    }

    pub(crate) fn read_range(&self, key: &str, offset: u64, length: usize) -> Result<Vec<u8>> {
        self.store.get_range(key, offset, length).map_err(|error| match error {
            StoreError::NotFound(_) => RepositoryError::MissingPack(key.to_owned()),
            StoreError::Truncated(_) => RepositoryError::damaged(key, "it is truncated"),
            other => other.into(),
        })
    }

    /// Reads all of `pack`, which may be compacted. Returns its key, bytes and table.
    pub(crate) fn load_pack(&self, pack: PackId) -> Result<(String, Vec<u8>, Vec<BlobRef>)> {
        for key in pack.keys() {
            if let Some(bytes) = if_found(self.store.get(&key))? {
                let read = |offset, length| Ok(bytes[offset as usize..][..length].to_vec());
                let table = read_table(&self.cipher, pack, bytes.len() as u64, read)?;
                return Ok((key, bytes, table));
            }
        }
        Err(RepositoryError::MissingPack(pack.key()))
    }

    pub(crate) fn read_blob(&self, blob: &BlobRef) -> Result<Vec<u8>> {
        let BlobLocation { pack, offset, length } = blob.location;
        let data = self.read_pack(pack, offset.into(), length as usize).and_then(|mut bytes| {
            Ok(BlobDecoder::default().open(&self.cipher, blob, offset, &mut bytes)?.to_vec())
        });
        data.inspect_err(|error| self.record_damage(pack, error))
    }

    /// Marks `pack` if reading it has shown damage, so that no later backup reuses it.
    pub(crate) fn record_damage(&self, pack: PackId, error: &RepositoryError) {
        // Every pack is missing from a directory that is no longer mounted.
        if error.is_damage() && self.exists(CONFIG).unwrap_or(false) {
            // A read-only copy of a repository can be read too.
            let _ = self.store.put(&Mark::Damaged.key(pack), &[]);
        }
    }

    pub(crate) fn read_segment(&self, disk: &DiskIndex, number: usize) -> Result<SegmentIndex> {
        let chunks = self.layout.chunks(self.layout.segment(disk.size_bytes, number)).count();
        let Some(Some(segment)) = disk.segments.get(number) else { return Ok(vec![None; chunks]) };
        parse_segment(&segment.index.location.pack.key(), &self.read_blob(&segment.index)?, chunks)
    }
}
