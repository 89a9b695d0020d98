//! Sites, their voters, and the standby hosts of their VMs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use novacron_protocol::limits::SITES_MAX;
use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::scheduling::device::DeviceSource;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::site::register::Register;
use novacron_protocol::version::Version;
use novacron_protocol::vm::PlatformPin;
use novacron_protocol::wire::site::FailoverPlan;
use novacron_protocol::{Generation, HostId, Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::store::{Object, Spec};

/// A site's settings. Its hosts are those whose label `site` has its name.
pub type Site = Object<SiteSpec>;

impl Spec for SiteSpec {
    type Id = ObjectId;
    type Status = ();
    type Key = ();
    const NOUN: &str = "site";
    const LIMIT: usize = SITES_MAX;
    const SINCE: Version = Version::FEDERATION;
}

/// The control plane's part in the leases of all sites.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteLedger {
    /// The hosts that vote on leases, sorted, by the name of their site. The default site has an
    /// entry only once it has had an HA VM, so that other fleets send no messages about leases.
    pub(crate) voters: OrdMap<String, Vec<HostId>>,
    /// The control plane's votes as a witness, by the host whose lease they concern.
    pub(crate) registers: OrdMap<HostId, Arc<Register>>,
}

/// The host that takes a VM over without the control plane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// The plan of the VM's own host, whose `partner` is the standby host.
    pub plan: FailoverPlan,
    /// The hardware that the VM gets there, if that host cannot provide the VM's pin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin: Option<PlatformPin>,
    /// What the names of the VM's host devices mean there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub devices: BTreeMap<Name, DeviceSource>,
}

/// An address that only one VM may have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NicAddress {
    /// An address on the managed network with this id.
    Ip(ObjectId, IpAddr),
    Mac(MacAddress),
}

/// An address that a VM has given up, but would get back in a takeover with an old spec.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldAddress {
    pub address: NicAddress,
    pub standby: HostId,
    /// The first generation of the desired state of `standby` without the address.
    pub generation: Generation,
}
