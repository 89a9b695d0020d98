//! Shares one allocation between equal values that many hosts send, such as metric names.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of values below which unused ones are kept.
const SWEEP_LEN_MIN: usize = 256;

/// A set of shared values. Unused values are dropped whenever the set has doubled.
#[derive(Debug)]
pub(crate) struct Interner<T>(Mutex<InternedValues<T>>);

#[derive(Debug)]
struct InternedValues<T> {
    values: BTreeSet<Arc<T>>,
    sweep_len: usize,
}

impl<T: Ord> Interner<T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(InternedValues { values: BTreeSet::new(), sweep_len: SWEEP_LEN_MIN }))
    }

    /// Returns the shared value that equals `value`.
    pub(crate) fn intern(&self, value: Arc<T>) -> Arc<T> {
        let mut set = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = set.values.get(&value) {
            return Arc::clone(known);
        }
        if set.values.len() >= set.sweep_len {
            set.values.retain(|known| Arc::strong_count(known) > 1);
            set.sweep_len = SWEEP_LEN_MIN.max(2 * set.values.len());
        }
        set.values.insert(Arc::clone(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_values_stay_shared_and_unused_ones_are_freed() {
        let interner = Interner::new();
        let used = interner.intern(Arc::new(0));
        let unused = Arc::downgrade(&interner.intern(Arc::new(1)));
        (2..2 * SWEEP_LEN_MIN).for_each(|value| drop(interner.intern(Arc::new(value))));
        assert!(Arc::ptr_eq(&used, &interner.intern(Arc::new(0))));
        assert!(unused.upgrade().is_none());
    }
}
