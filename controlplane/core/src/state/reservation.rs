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

    /// Adds the quota that the reservations of `project` hold to `usage`.
    pub(crate) fn with_reservations(&self, project: &Name, usage: QuotaUsage) -> QuotaUsage {
        let held = self.reservations_with(ReservationKey::Project(project.clone()));
        held.map(|it| it.spec.quota).fold(usage, |sum, held| QuotaUsage {
            vms: sum.vms + held.vms,
            vcpus: sum.vcpus.saturating_add(held.vcpus),
            memory: sum.memory + held.memory,
            disk: sum.disk + held.disk,
        })
    }
}
