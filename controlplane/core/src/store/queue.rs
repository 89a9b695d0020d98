//! An in-memory FIFO queue with O(1) clones.
//!
//! Items are stored in fixed-size chunks that clones share. Each clone has its own length, so one
//! clone can push into a shared chunk without affecting the others. If another clone has already
//! filled the next slot, the push copies the last chunk.

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

/// Number of queue items per chunk, the unit in which memory is allocated and freed.
const CHUNK: usize = 128;

#[derive(Clone)]
pub(crate) struct Queue<T> {
    /// The queue's items in fixed-size chunks, oldest first. All chunks except the last are full.
    chunks: Arc<VecDeque<Chunk<T>>>,
    /// Number of items that were popped from the queue but still occupy its oldest chunk.
    popped: usize,
    len: usize,
}

/// A fixed-size array of write-once cells for queue items, shared between clones of the queue. Each
/// clone reads only the cells within its own length.
type Chunk<T> = Arc<[OnceLock<T>]>;

impl<T: Clone> Queue<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn push(&mut self, item: T) {
        let slot = (self.popped + self.len) % CHUNK;
        let taken = match self.chunks.back() {
            Some(chunk) if slot > 0 => chunk[slot].set(item).err(),
            _ => Some(item),
        };
        if let Some(item) = taken {
            let chunks = Arc::make_mut(&mut self.chunks);
            let shared = if slot > 0 { chunks.pop_back() } else { None };
            let before = shared.iter().flat_map(|chunk| chunk[..slot].iter().cloned());
            let after = std::iter::repeat_with(OnceLock::new);
            chunks.push_back(before.chain([item.into()]).chain(after).take(CHUNK).collect());
        }
        self.len += 1;
    }

    /// Removes the oldest item, if any. Its memory is freed with its chunk.
    pub(crate) fn pop(&mut self) {
        if self.len == 0 {
            return;
        }
        self.popped += 1;
        self.len -= 1;
        if self.popped == CHUNK {
            Arc::make_mut(&mut self.chunks).pop_front();
            self.popped = 0;
        }
    }

    pub(crate) fn first(&self) -> Option<&T> {
        self.get(0)
    }

    /// The item at position `at`, counted from the oldest.
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        let slot = self.popped + at;
        if at < self.len { self.chunks[slot / CHUNK][slot % CHUNK].get() } else { None }
    }

    /// Binary search with the contract of [`slice::partition_point`].
    pub(crate) fn partition_point(&self, is_before: impl Fn(&T) -> bool) -> usize {
        let (mut low, mut high) = (0, self.len);
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle).is_some_and(&is_before) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    /// Items after the first `count`, oldest first.
    pub(crate) fn skip(&self, count: usize) -> impl DoubleEndedIterator<Item = &T> {
        (count..self.len).filter_map(|at| self.get(at))
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.skip(0)
    }
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self { chunks: Arc::default(), popped: 0, len: 0 }
    }
}

impl<T: Clone + Serialize> Serialize for Queue<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        super::serialize_sequence(serializer, self.len, self.iter())
    }
}

impl<'de, T: Clone + Deserialize<'de>> Deserialize<'de> for Queue<T> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut queue = Self::default();
        Vec::deserialize(deserializer)?.into_iter().for_each(|item| queue.push(item));
        Ok(queue)
    }
}

impl<T: Clone + PartialEq> PartialEq for Queue<T> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<T: Clone + Eq> Eq for Queue<T> {}

impl<T: Clone + fmt::Debug> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    /// A step of the property test, applied to test queue 0 or 1.
    #[derive(Debug, Clone)]
    enum Step {
        Push(usize, usize),
        Pop(usize, usize),
        /// Overwrites one of the two test queues (0 or 1) with a clone of the other.
        Clone(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            (0..2_usize, 1..2 * CHUNK).prop_map(|(which, count)| Step::Push(which, count)),
            (0..2_usize, 1..2 * CHUNK).prop_map(|(which, count)| Step::Pop(which, count)),
            (0..2_usize).prop_map(Step::Clone),
        ]
    }

    proptest! {
        #[test]
        fn clones_behave_like_independent_queues(
            steps in prop::collection::vec(step(), 0..40)
        ) {
            let mut queues = [Queue::default(), Queue::default()];
            let mut models = [VecDeque::new(), VecDeque::new()];
            let mut next = 0;
            for step in steps {
                match step {
                    Step::Push(which, count) => for _ in 0..count {
                        next += 1;
                        queues[which].push(next);
                        models[which].push_back(next);
                    },
                    Step::Pop(which, count) => for _ in 0..count {
                        prop_assert_eq!(queues[which].first(), models[which].front());
                        queues[which].pop();
                        models[which].pop_front();
                    },
                    Step::Clone(which) => {
                        queues[which] = queues[1 - which].clone();
                        models[which] = models[1 - which].clone();
                    }
                }
                for (queue, model) in queues.iter().zip(&models) {
                    prop_assert_eq!(queue.len(), model.len());
                    prop_assert!(queue.iter().eq(model));
                    prop_assert!(queue.iter().rev().eq(model.iter().rev()));
                    let middle = model.get(model.len() / 3).copied().unwrap_or_default();
                    let before = model.partition_point(|item| *item < middle);
                    prop_assert_eq!(queue.partition_point(|item| *item < middle), before);
                    prop_assert!(queue.skip(before).eq(model.range(before..)));
                }
            }
        }
    }

    #[test]
    fn push_after_clone_copies_no_items() {
        let mut queue: Queue<Arc<()>> = Queue::default();
        let item = Arc::new(());
        for _ in 0..CHUNK / 2 {
            let before = queue.clone();
            queue.push(Arc::clone(&item));
            assert_eq!(before.len() + 1, queue.len());
        }
        assert_eq!(Arc::strong_count(&item), CHUNK / 2 + 1);
    }
}
