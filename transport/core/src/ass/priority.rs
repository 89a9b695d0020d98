//! Limits high-priority traffic so that it cannot starve other traffic.
//!
//! High-priority traffic has a byte budget, which it uses up while other traffic waits. Each byte
//! of other traffic that is sent adds `earned_per_byte` to the budget. While other traffic is
//! backlogged:
//!
//! ```text
//! priority bytes <= bytes_max + earned_per_byte * other bytes
//! ```
//!
//! Other traffic thus waits behind at most `bytes_max` bytes, and gets at least `1 /
//! (earned_per_byte + 1)` of the link.

/// Tracks how many bytes high-priority traffic may send before lower-priority traffic gets a turn.
#[derive(Debug, Clone, Copy)]
pub(super) struct PriorityBudget {
    remaining_bytes: u64,
    bytes_max: u64,
    earned_per_byte: u64,
}

impl PriorityBudget {
    pub(super) const fn new(bytes_max: u64, earned_per_byte: u64) -> Self {
        Self { remaining_bytes: bytes_max, bytes_max, earned_per_byte }
    }

    /// Returns how many more bytes high-priority traffic may send before lower-priority traffic
    /// gets a turn.
    pub(super) const fn remaining(&self) -> u64 {
        self.remaining_bytes
    }

    pub(super) const fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Records that high-priority traffic sent `bytes` while other traffic was waiting. The
    /// remaining budget shrinks by that amount.
    pub(super) fn spend(&mut self, bytes: u64) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
    }

    /// Replenishes the byte budget of high-priority traffic after lower-priority traffic has sent
    /// `bytes`.
    pub(super) fn earn(&mut self, bytes: u64) {
        let earned = bytes.saturating_mul(self.earned_per_byte);
        self.remaining_bytes = self.remaining_bytes.saturating_add(earned).min(self.bytes_max);
    }

    /// Restores the full byte budget of high-priority traffic. Called when no other traffic is
    /// waiting.
    pub(super) fn renew(&mut self) {
        self.remaining_bytes = self.bytes_max;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn priority_bytes_are_bounded_by_budget_and_refunds(
            steps in proptest::collection::vec((any::<bool>(), 1_u64..50_000), 1..200),
        ) {
            let mut run = PriorityBudget::new(64 << 10, 4);
            let (mut first, mut others) = (0, 0);
            for (wants_first, bytes) in steps {
                if wants_first && run.remaining() > 0 {
                    let bytes = bytes.min(run.remaining());
                    run.spend(bytes);
                    first += bytes;
                } else {
                    run.earn(bytes);
                    others += bytes;
                }
                prop_assert!(first <= (64 << 10) + 4 * others);
            }
        }
    }
}
