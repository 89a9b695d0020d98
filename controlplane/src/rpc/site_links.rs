//! Responds to the hosts' requests for a share of their site's bandwidth cap.
//!
//! Shares exist only in the leader's memory. A new leader starts from equal shares.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_protocol::HostId;
use novacron_protocol::wire::site_link::{LinkDemand, LinkGrant, WHOLE_CAP_PPM};
use novacron_transport::pba::SiteAllocator;
use parking_lot::Mutex;

/// The allocator of each site with a bandwidth cap, by site name.
#[derive(Debug, Default)]
pub struct SiteLinks(Mutex<BTreeMap<String, SiteAllocator>>);

impl SiteLinks {
    /// Returns the share of `host`. A host without a site has its cap to itself.
    pub(super) fn grant(
        &self,
        now: Duration,
        state: &State,
        host: HostId,
        demand: LinkDemand,
    ) -> Option<LinkGrant> {
        let Some(site) = state.host(host)?.site() else {
            let (share_ppm, usage) = ([WHOLE_CAP_PPM; 2], demand.usage);
            return Some(LinkGrant { share_ppm, hosts: 1, usage });
        };
        let mut sites = self.0.lock();
        // Forget empty sites whenever the map has doubled, which takes amortized constant time.
        if !sites.contains_key(site) && sites.len().is_power_of_two() {
            sites.retain(|site, _| state.site_hosts(site).next().is_some());
        }
        let allocator = sites.entry(site.to_owned()).or_default();
        allocator.handle_demand(now, host, demand, state.site_hosts(site))
    }
}
