//! Time series of one host's metric samples.

use std::collections::VecDeque;
use std::mem::size_of;

use novacron_protocol::Timestamp;
use novacron_protocol::wire::telemetry::{SampleBatch, VmSample};

use super::block::SampleBlock;

/// Number of metric reports collected before they are compressed into one block. Until then, late
/// reports can be inserted in order. For a host with 10 VMs, the uncompressed reports take 11 kB.
const TAIL_BATCHES: usize = 16;
/// Maximum number of compressed sample blocks per host. Holds one hour of metrics if the host
/// reports every 3.75 s; a host that reports more often gets a shorter history.
const BLOCKS_MAX: usize = 60;

/// One host's metric samples, in time order. Older samples are compressed in `blocks`; the newest
/// are uncompressed in `tail`.
#[derive(Debug, Default)]
pub(super) struct HostSeries {
    blocks: VecDeque<SampleBlock>,
    tail: Vec<SampleBatch>,
    bytes: usize,
}

impl HostSeries {
    /// Inserts a metric report in time order, ignoring duplicates. Compressed blocks are never
    /// modified, so a late report is also ignored if a newer one has already been compressed.
    pub(super) fn push(&mut self, batch: SampleBatch) {
        if self.blocks.back().is_some_and(|block| batch.at <= block.last) {
            return;
        }
        let Err(position) = self.tail.binary_search_by_key(&batch.at, |stored| stored.at) else {
            return;
        };
        self.bytes += batch_bytes(&batch);
        self.tail.insert(position, batch);
        if self.tail.len() >= TAIL_BATCHES {
            self.pack();
        }
    }

    /// Returns the host's metric reports from time `since` onwards, oldest first.
    ///
    /// Each report has one sample per VM. If necessary, only every n-th report is returned, to
    /// limit the total to about `samples_max` samples. The newest report is never skipped.
    pub(super) fn range(&self, since: Timestamp, samples_max: usize) -> Vec<SampleBatch> {
        let blocks = self.blocks.iter().filter(|block| block.last >= since);
        let packed: usize = blocks.clone().map(|block| block.samples).sum();
        let loose: usize = self.tail.iter().map(|batch| batch.vms.len()).sum();
        let stride = (packed + loose).div_ceil(samples_max).max(1);
        let mut batches = Vec::new();
        let mut at = 0_usize;
        let mut take = |batch: SampleBatch| {
            if at.is_multiple_of(stride) {
                batches.push(batch);
            }
            at += 1;
        };
        // Downsample from newest to oldest, so that the newest metric report is always kept.
        self.tail.iter().rev().filter(|batch| batch.at >= since).cloned().for_each(&mut take);
        for block in blocks.rev() {
            let unpacked = block.unpack();
            unpacked.into_iter().rev().filter(|batch| batch.at >= since).for_each(&mut take);
        }
        batches.reverse();
        batches
    }

    pub(super) fn evict_before(&mut self, oldest: Timestamp) {
        while self.blocks.front().is_some_and(|block| block.last < oldest) {
            self.evict_oldest();
        }
        if self.blocks.is_empty() {
            self.tail.retain(|batch| batch.at >= oldest);
            self.recount();
        }
    }

    /// Drops the oldest block of compressed samples or, if there is none, all uncompressed samples.
    /// Returns `false` if there were no samples.
    pub(super) fn evict_oldest(&mut self) -> bool {
        let dropped =
            self.blocks.pop_front().is_some() || !std::mem::take(&mut self.tail).is_empty();
        self.recount();
        dropped
    }

    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty() && self.tail.is_empty()
    }

    /// Returns the memory used by this host's metric samples, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn pack(&mut self) {
        let tail = std::mem::take(&mut self.tail);
        self.blocks.extend(SampleBlock::pack(&tail));
        while self.blocks.len() > BLOCKS_MAX {
            self.blocks.pop_front();
        }
        self.recount();
    }

    fn recount(&mut self) {
        let blocks: usize = self.blocks.iter().map(SampleBlock::bytes).sum();
        self.bytes = blocks + self.tail.iter().map(batch_bytes).sum::<usize>();
    }
}

fn batch_bytes(batch: &SampleBatch) -> usize {
    size_of::<SampleBatch>() + batch.vms.len() * size_of::<VmSample>()
}
