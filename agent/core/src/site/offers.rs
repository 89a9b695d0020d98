//! Offers of VMs that stay open until the standby host has heard that they are withdrawn.
//!
//! A host that is its own only voter changes its record alone, but its standby host acts on the last
//! record that it has heard of once a [BMC](super::bmc) says "off". Until then the VM must neither
//! leave this host nor start on it unasked.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::site::register::Ownership;
use novacron_protocol::wire::site::{DesiredSite, RenewalReply};
use novacron_protocol::{HostId, VmId};

use super::SiteMember;

impl SiteMember {
    /// Notes the offers of the current record. Call it before proposing the next one.
    pub(super) fn review_offers(&mut self, site: &DesiredSite) {
        let mut offers = self.notes.open_offers.clone();
        // A peer asks the BMC only once this host has its record.
        let has_met = site.only_peer().is_some_and(|it| self.consensus.record(it.id).is_some());
        if site.has_bmc && has_met {
            for (vm, mut offer) in self.offers_without_voters() {
                // The standby host may not have heard that the offer now requires a newer spec.
                if let Some(open) = offers.get(&vm).filter(|it| it.epoch == offer.epoch) {
                    offer.released_at = offer.released_at.min(open.released_at);
                }
                offers.insert(vm, offer);
            }
        }
        offers.retain(|_, it| !self.is_off(site, it.standby) && !self.is_revoked(it.standby));
        self.is_dirty |= offers != self.notes.open_offers;
        self.notes.open_offers = offers;
    }

    /// Closes the obsolete offers to `peer`, if its `reply` shows that it has the current record.
    pub(super) fn close_offers(&mut self, peer: HostId, reply: &RenewalReply) {
        let own = self.consensus.record(self.options.host).map(|it| it.version);
        let is_informed = !reply.needs_record && own == Some(reply.request.version);
        if is_informed && !self.notes.open_offers.is_empty() {
            let current = self.offers_without_voters();
            let open = self.notes.open_offers.iter().filter_map(|(vm, it)| {
                Some((*vm, *if it.standby == peer { current.get(vm)? } else { it }))
            });
            let offers = BTreeMap::from_iter(open);
            self.is_dirty |= offers != self.notes.open_offers;
            self.notes.open_offers = offers;
        }
    }

    /// Whether a host that does not answer may act on an offer. No one else may get the VM then.
    pub(crate) fn has_unanswered_offers(&self, now: Duration) -> bool {
        self.notes.open_offers.values().any(|it| !self.is_answering(now, it.standby))
    }

    /// The offers in this host's record, if it is its own only voter.
    fn offers_without_voters(&self) -> BTreeMap<VmId, Ownership> {
        let host = self.options.host;
        let own = self.consensus.record(host).filter(|it| it.voters.len() == 1);
        let entries = own.into_iter().flat_map(|it| &it.vms);
        entries.filter(|(_, it)| it.host == host).map(|(vm, it)| (*vm, *it)).collect()
    }
}
