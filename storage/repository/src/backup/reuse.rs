//! Decides which existing packs a new backup may refer to.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::Result;
use crate::format::manifest::Manifest;
use crate::format::pack::PackId;
use crate::repository::Repository;

/// The packs that exist and have no mark. Each group is listed when it is first needed.
pub(super) struct ReusablePacks<'a> {
    repository: &'a Repository,
    groups: BTreeSet<u64>,
    sizes: BTreeMap<PackId, u64>,
}

impl<'a> ReusablePacks<'a> {
    /// Lists the packs of `group`, leaving out large ones of which `parent` uses under a quarter.
    ///
    /// The backup stores their remaining chunks again, so they expire with the older backups.
    /// This takes the place of compaction, which would have to rewrite packs and indexes.
    pub(super) fn new(
        repository: &'a Repository,
        group: u64,
        parent: Option<&Manifest>,
    ) -> Result<Self> {
        let mut this = Self { repository, groups: BTreeSet::new(), sizes: BTreeMap::new() };
        this.load(group)?;
        let mut used = BTreeMap::<PackId, u64>::new();
        for (pack, bytes) in parent.into_iter().flat_map(Manifest::packs) {
            *used.entry(pack).or_default() += u64::from(bytes);
        }
        let small = u64::from(repository.layout.pack_bytes / 2);
        this.sizes.retain(|pack, &mut size| {
            size < small || used.get(pack).is_none_or(|&used| used >= size / 4)
        });
        Ok(this)
    }

    pub(super) fn contains_all(&mut self, packs: impl IntoIterator<Item = PackId>) -> Result<bool> {
        for pack in packs {
            self.load(pack.group)?;
            if !self.sizes.contains_key(&pack) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The packs that earlier attempts began in the same segment as `next`, with their sizes.
    pub(super) fn of_earlier_attempts(&self, next: PackId) -> Vec<(&PackId, &u64)> {
        let range = PackId { random: 0, ..next }..=PackId { random: u64::MAX, ..next };
        self.sizes.range(range).collect()
    }

    fn load(&mut self, group: u64) -> Result<()> {
        if self.groups.insert(group) {
            let listing = self.repository.list_packs(Some(group))?;
            self.sizes.extend(listing.packs.into_iter().map(|(id, info)| (id, info.size_bytes)));
            for (pack, _) in listing.marks.keys() {
                self.sizes.remove(pack);
            }
        }
        Ok(())
    }
}
