//! Reservations: host capacity, pool space and quota that are held for a VM until it is created.

use novacron_protocol::identity::project::QuotaUsage;
use novacron_protocol::limits::RESERVATIONS_MAX;
use novacron_protocol::scheduling::cost::Money;
use novacron_protocol::version::Version;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{HostId, Millis, Name, ObjectId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::resources::host::ResourceUsage;
use crate::store::{Object, Spec};

/// A reservation. It has the project and name of the VM that will use it.
pub type Reservation = Object<ReservationSpec>;

/// What a reservation holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationSpec {
    pub host: HostId,
    /// Part of the host's `allocated` resources.
    pub usage: ResourceUsage,
    pub quota: QuotaUsage,
    /// The VM's hourly price on the host.
    pub price: Option<Money>,
    pub expires_at: Timestamp,
}

/// The secondary indexes of reservations.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReservationKey {
    Expiry(Timestamp),
    Host(HostId),
    Project(Name),
}

impl Spec for ReservationSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ReservationKey;
    const NOUN: &str = "reservation";
    const LIMIT: usize = RESERVATIONS_MAX;
    const SINCE: Version = Version::FEDERATION;
    const IN_PROJECT: bool = true;

    fn keys(it: &Reservation) -> Vec<ReservationKey> {
        vec![
            ReservationKey::Expiry(it.spec.expires_at),
            ReservationKey::Host(it.spec.host),
            ReservationKey::Project(it.meta.project.clone()),
        ]
    }
}

/// A command on reservations. `Command::Delete` cancels one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationCommand {
    /// Reserves room for the VM `name` on the best host, replacing an earlier reservation for it.
    /// `spec` has no user-data.
    Reserve { id: ObjectId, name: Name, spec: Box<VmSpec>, ttl: Millis },
    /// Removes the reservations that have expired.
    Expire,
}
