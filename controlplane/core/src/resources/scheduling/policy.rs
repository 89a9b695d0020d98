//! Host groups and scheduling policies as stored resources.

use novacron_protocol::ObjectId;
use novacron_protocol::limits::{HOST_GROUPS_MAX, SCHEDULING_POLICIES_MAX};
use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::policy::SchedulingPolicySpec;
use novacron_protocol::version::Version;

use crate::store::{Object, Spec};

/// Overcommit, prices and power draw of the hosts with certain labels.
pub type HostGroup = Object<HostGroupSpec>;

impl Spec for HostGroupSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "host group";
    const LIMIT: usize = HOST_GROUPS_MAX;
    const SINCE: Version = Version::FIRST;
}

/// A strategy and weights for ranking hosts.
pub type SchedulingPolicy = Object<SchedulingPolicySpec>;

impl Spec for SchedulingPolicySpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "scheduling policy";
    const LIMIT: usize = SCHEDULING_POLICIES_MAX;
    const SINCE: Version = Version::FIRST;
}
