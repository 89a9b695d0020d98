//! Test fixtures: a site, and voters for the tests that are not about the lease protocol.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::site::FailoverTimers;
use novacron_protocol::site::register::{
    LeaseRecord, LeaseStatus, RecordVersion, Register, Voter, VoterId,
};
use novacron_protocol::wire::site::DesiredSite;
use novacron_protocol::{HostId, Millis, Timestamp};

use super::{SiteMember, SiteOptions, SiteState};
use crate::vm::testing::vm_id;

pub(crate) fn host(number: u128) -> HostId {
    HostId::from_uuid(vm_id(number).as_uuid())
}

pub(super) fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns a site without other hosts, as its voter sees it.
pub(crate) fn empty_site() -> DesiredSite {
    DesiredSite {
        name: "shop".to_owned(),
        timers: FailoverTimers::default(),
        time_zone: "UTC".to_owned(),
        link_caps: None,
        is_metered: false,
        ups: None,
        witness: 0,
        is_voter: true,
        has_bmc: false,
        peers: Vec::new(),
        others: [].into(),
        enrolments: [].into(),
        removed: [].into(),
        credentials: Vec::new(),
    }
}

/// Returns the state of a host that needs a grant from another host for a lease of 20 s.
pub(crate) fn with_voters() -> (Arc<SiteState>, SiteOptions) {
    let record = LeaseRecord {
        host: host(1),
        version: RecordVersion::default(),
        voters: [1, 2, 3].map(|it| Voter { id: VoterId::Host(host(it)), installation: 1 }).into(),
        duration: Millis(20_000),
        status: LeaseStatus::Active,
        vms: [].into(),
    };
    let state =
        SiteState { registers: [(host(1), Register::new(record))].into(), ..SiteState::default() };
    (Arc::new(state), SiteOptions::new(host(1), 1, Timestamp(0)))
}

impl SiteMember {
    /// Grants the request that this host `sent` at that time.
    pub(crate) fn grant(&mut self, sent: Duration) {
        self.consensus.handle_granted(host(2), 1, sent);
    }
}
