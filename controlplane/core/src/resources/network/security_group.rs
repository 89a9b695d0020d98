//! Security groups as stored objects.

use novacron_protocol::limits::SECURITY_GROUPS_MAX;
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::version::Version;
use novacron_protocol::{Name, ObjectId};

use crate::store::{Object, Spec};

/// The firewall rules of some VMs of one project.
pub type SecurityGroup = Object<SecurityGroupSpec>;

impl Spec for SecurityGroupSpec {
    type Id = ObjectId;
    type Status = ();
    /// The project.
    type Key = Name;
    const NOUN: &str = "security group";
    const LIMIT: usize = SECURITY_GROUPS_MAX;
    const SINCE: Version = Version::FIRST;
    const IN_PROJECT: bool = true;

    fn keys(group: &SecurityGroup) -> Vec<Name> {
        vec![group.meta.project.clone()]
    }
}
