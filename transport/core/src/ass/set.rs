//! Bit set of traffic classes.

use novacron_protocol::wire::TrafficClass;

/// A set of traffic classes that iterates in priority order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClassSet(u8);

impl ClassSet {
    pub(super) const EMPTY: Self = Self(0);
    /// The traffic classes that are sent before all others: `lease` and `command`.
    pub(super) const URGENT: Self =
        Self::EMPTY.with(TrafficClass::Lease).with(TrafficClass::Command);
    /// The traffic classes that share bandwidth by weight: all except `lease` and `command`.
    pub(super) const SHARED: Self = Self(0b111_1111).without(Self::URGENT);

    #[must_use]
    pub(super) const fn with(self, class: TrafficClass) -> Self {
        Self(self.0 | 1 << class as u8)
    }

    #[must_use]
    pub(super) const fn without(self, others: Self) -> Self {
        Self(self.0 & !others.0)
    }

    #[must_use]
    pub(super) const fn and(self, others: Self) -> Self {
        Self(self.0 & others.0)
    }

    pub(super) const fn has(self, class: TrafficClass) -> bool {
        self.0 & 1 << class as u8 != 0
    }

    pub(super) const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(super) fn insert(&mut self, class: TrafficClass) {
        *self = self.with(class);
    }

    pub(super) fn remove(&mut self, class: TrafficClass) {
        *self = self.without(Self::EMPTY.with(class));
    }
}

impl Iterator for ClassSet {
    type Item = TrafficClass;

    fn next(&mut self) -> Option<TrafficClass> {
        let class = *TrafficClass::ALL.get(self.0.trailing_zeros() as usize)?;
        self.0 &= self.0 - 1;
        Some(class)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_and_shared_classes_are_all_classes_in_order() {
        let urgent: Vec<_> = ClassSet::URGENT.collect();
        let expected: Vec<_> =
            TrafficClass::ALL.into_iter().filter(|class| class.is_urgent()).collect();
        assert_eq!(urgent, expected);
        let all: Vec<_> = ClassSet::URGENT.chain(ClassSet::SHARED).collect();
        assert_eq!(all, TrafficClass::ALL);
        let mut empty = ClassSet::EMPTY;
        assert_eq!(empty.next(), None);
    }

    #[test]
    fn remove_affects_only_one_class() {
        let mut set = ClassSet::SHARED;
        set.remove(TrafficClass::Telemetry);
        assert!(!set.has(TrafficClass::Telemetry) && set.has(TrafficClass::Bulk));
        set.insert(TrafficClass::Telemetry);
        assert_eq!(set, ClassSet::SHARED);
        assert!(set.and(ClassSet::URGENT).is_empty());
    }
}
