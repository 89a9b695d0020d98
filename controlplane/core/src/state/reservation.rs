//! Queries about reservations.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::{Name, Timestamp};

use crate::resources::federation::reservation::{Reservation, ReservationKey};
use crate::state::State;

impl State {
    pub(crate) fn reservations_with(
        &self,
        key: ReservationKey,
    ) -> impl Iterator<Item = &Reservation> {
        self.resources.reservations.with_key(&key)
    }

    /// The reservations that expire at or before `at`.
    pub(crate) fn late_reservations(&self, at: Timestamp) -> impl Iterator<Item = &Reservation> {
        let keys = ReservationKey::Expiry(Timestamp::ZERO)..=ReservationKey::Expiry(at);
        self.resources.reservations.with_keys(keys)
    }

    /// Sums the quota that the reservations of `project` hold.
    pub(crate) fn reserved_quota(&self, project: &Name) -> QuotaUsage {
        self.reservations_with(ReservationKey::Project(project.clone()))
            .map(|it| it.spec.quota)
            .sum()
    }
}
