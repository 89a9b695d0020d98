//! Ranks the rows of the index for one VM.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use novacron_protocol::HostId;
use novacron_protocol::scheduling::rules::FailureDomain;

use super::column::{EXCLUDED, PenaltyColumn};
use super::table::{BLOCK_ROWS, HostTable};
use crate::resources::host::DomainId;
use crate::scheduler::score::{HostScorer, IMAGE_PENALTY, count_penalty};

/// The weighted penalties of one rule.
enum RulePenalties<'a> {
    /// Penalties of some hosts in id order, and the penalty of all others.
    Hosts { listed: Vec<(DomainId, i64)>, others: i64 },
    /// Penalties by the number of a rack or site.
    Domains { of_row: &'a [u32], penalties: Vec<i64> },
}

/// A column, with the penalties that are specific to one VM.
pub(super) struct HostQuery<'a> {
    table: &'a HostTable,
    column: &'a PenaltyColumn,
    rules: Vec<RulePenalties<'a>>,
    /// Bitmap of the rows that have the VM's image. Empty if none has.
    with_image: &'a [u64],
    image_penalty: i64,
}

impl<'a> HostQuery<'a> {
    pub(super) fn new(
        table: &'a HostTable,
        column: &'a PenaltyColumn,
        scorer: &HostScorer<'_>,
    ) -> Self {
        let weights = scorer.policy.weights;
        let mut rules = Vec::new();
        for term in scorer.rules.terms() {
            let penalty = |count| match term.allows(count) {
                true => i64::from(weights.rules) * scorer.rule_penalty(term, count),
                false => EXCLUDED.into(),
            };
            let listed = term.counts().map(|(domain, count)| (domain, penalty(Some(count))));
            let others = penalty(Some(0));
            let domains = match term.rule.topology {
                FailureDomain::Host => {
                    rules.push(RulePenalties::Hosts { listed: listed.collect(), others });
                    continue;
                }
                FailureDomain::Rack => &table.racks,
                FailureDomain::Site => &table.sites,
            };
            let mut penalties = vec![others; domains.ids.len() + 1];
            penalties[domains.ids.len()] = penalty(None);
            for (domain, penalty) in listed {
                if let Ok(number) = domains.ids.binary_search(&domain) {
                    penalties[number] = penalty;
                }
            }
            rules.push(RulePenalties::Domains { of_row: &domains.of_row, penalties });
        }
        if !scorer.siblings.is_empty() {
            let penalty = |count| i64::from(weights.siblings) * count_penalty(count);
            let listed = scorer.siblings.iter().map(|(&id, &count)| (id.into(), penalty(count)));
            rules.push(RulePenalties::Hosts { listed: listed.collect(), others: 0 });
        }
        let with_image = scorer.vm.spec.image.and_then(|image| table.images.get(&image));
        Self {
            table,
            column,
            rules,
            with_image: with_image.map_or(&[], Vec::as_slice),
            image_penalty: i64::from(weights.image) * IMAGE_PENALTY,
        }
    }

    /// Returns the first host of [`Self::ranked`].
    pub(super) fn best(&self) -> Option<HostId> {
        let (mut best, mut lowest) = (None, i64::from(EXCLUDED));
        for (block, &bound) in self.column.blocks.iter().enumerate() {
            let (first, bound) = (block * BLOCK_ROWS, i64::from(bound));
            if bound >= lowest {
                continue;
            }
            let mut candidates = match bound + self.image_penalty < lowest {
                true => u64::MAX >> (first + BLOCK_ROWS).saturating_sub(self.column.rows.len()),
                false => self.image_word(block),
            };
            while candidates != 0 {
                let at = first + candidates.trailing_zeros() as usize;
                candidates &= candidates - 1;
                if let Some(penalty) = self.penalty_below(at, lowest) {
                    (best, lowest) = (Some(at), penalty);
                }
            }
        }
        best.map(|at| self.table.ids[at])
    }

    /// Lists the hosts that the index cannot exclude, best first. Ties go to the lowest id.
    pub(super) fn ranked(&self) -> impl Iterator<Item = HostId> {
        let entry = |at| Some(Reverse((self.penalty_below(at, EXCLUDED.into())?, at)));
        let mut heap: BinaryHeap<_> = (0..self.column.rows.len()).filter_map(entry).collect();
        std::iter::from_fn(move || heap.pop().map(|Reverse((_, at))| self.table.ids[at]))
    }

    fn image_word(&self, block: usize) -> u64 {
        self.with_image.get(block).copied().unwrap_or(0)
    }

    /// Returns the total penalty of row `at` if it is below `limit`.
    #[inline]
    fn penalty_below(&self, at: usize, limit: i64) -> Option<i64> {
        let lacks_image = self.image_word(at / BLOCK_ROWS) & (1 << (at % BLOCK_ROWS)) == 0;
        let mut sum = i64::from(self.column.rows[at]) + i64::from(lacks_image) * self.image_penalty;
        for rule in &self.rules {
            if sum >= limit {
                return None;
            }
            sum += match rule {
                RulePenalties::Hosts { listed, others } => listed
                    .binary_search_by_key(&self.table.ids[at].into(), |(id, _)| *id)
                    .map_or(*others, |found| listed[found].1),
                RulePenalties::Domains { of_row, penalties } => penalties[of_row[at] as usize],
            };
        }
        (sum < limit).then_some(sum)
    }
}
