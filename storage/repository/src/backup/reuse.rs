//! Decides which existing packs a new backup may refer to.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Result;
use crate::format::codec::BlobDecoder;
use crate::format::manifest::Manifest;
use crate::format::pack::{Mark, PackId};
use crate::progress::Progress;
use crate::repository::Repository;

/// The packs that exist and have no mark. Each group is listed when it is first needed.
pub(super) struct ReusablePacks<'a> {
    repository: &'a Repository,
    progress: &'a Progress,
    groups: BTreeSet<u64>,
    sizes: BTreeMap<PackId, u64>,
    damaged: BTreeSet<PackId>,
    /// The packs that were read so far, if each must be read before it is reused.
    verified: Option<BTreeSet<PackId>>,
}

impl<'a> ReusablePacks<'a> {
    /// Lists the packs of `group`, leaving out large ones of which `parent` uses under a quarter.
    ///
    /// The backup stores their remaining chunks again, so they expire with the older backups.
    pub(super) fn new(
        repository: &'a Repository,
        group: u64,
        parent: Option<&Manifest>,
        verify: bool,
        progress: &'a Progress,
    ) -> Result<Self> {
        let (groups, sizes, damaged, verified) = Default::default();
        let mut this = Self { repository, progress, groups, sizes, damaged, verified };
        this.load(group)?;
        let mut used = BTreeMap::<PackId, u64>::new();
        for (pack, bytes) in parent.into_iter().flat_map(Manifest::packs) {
            *used.entry(pack).or_default() += u64::from(bytes);
        }
        let small = u64::from(repository.layout.pack_bytes / 2);
        this.sizes.retain(|pack, &mut size| {
            size < small || used.get(pack).is_none_or(|&used| used >= size / 4)
        });
        used.keys().try_for_each(|pack| this.load(pack.group))?;
        // A reader stops at its first error, so more of the parent may be damaged than is marked.
        let is_suspect = used.keys().any(|pack| this.damaged.contains(pack));
        this.verified = (verify || is_suspect).then(BTreeSet::new);
        Ok(this)
    }

    pub(super) fn contains_all(&mut self, packs: impl IntoIterator<Item = PackId>) -> Result<bool> {
        for pack in packs {
            self.load(pack.group)?;
            if !self.sizes.contains_key(&pack) {
                return Ok(false);
            }
            if self.verified.as_mut().is_some_and(|verified| verified.insert(pack)) {
                self.progress.check()?;
                if self.repository.verify_pack(&mut BlobDecoder::default(), pack)?.is_none() {
                    self.sizes.remove(&pack);
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// The packs that earlier attempts began in the same segment as `next`, with their sizes.
    pub(super) fn of_earlier_attempts(&mut self, next: PackId) -> Result<Vec<(PackId, u64)>> {
        let range = PackId { random: 0, ..next }..=PackId { random: u64::MAX, ..next };
        let mut packs = Vec::new();
        for (pack, size) in
            Vec::from_iter(self.sizes.range(range).map(|(pack, size)| (*pack, *size)))
        {
            packs.extend(self.contains_all([pack])?.then_some((pack, size)));
        }
        Ok(packs)
    }

    fn load(&mut self, group: u64) -> Result<()> {
        if self.groups.insert(group) {
            let listing = self.repository.list_packs(Some(group))?;
            self.sizes.extend(listing.packs.into_iter().map(|(id, info)| (id, info.size_bytes)));
            for (pack, mark) in listing.marks.keys() {
                self.damaged.extend((*mark == Mark::Damaged).then_some(*pack));
                self.sizes.remove(pack);
            }
        }
        Ok(())
    }
}
