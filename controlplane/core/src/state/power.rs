//! Which hosts may use which BMCs.

use super::State;
use crate::rejection::Rejection;
use crate::resources::host::{Host, HostBmc, POWER_SAVING_CORDON};

impl State {
    /// The connected hosts that can reach the BMC of `host` on their LAN.
    pub fn bmc_clients<'a>(&'a self, host: &'a Host) -> impl Iterator<Item = &'a Host> {
        let peers = self.hosts_in_site(host.site_name());
        peers.filter(move |peer| peer.is_connected() && peer.may_use_bmc_of(host))
    }

    /// Whether the control plane or a connected host hears from `host`.
    pub fn is_known_up(&self, host: &Host) -> bool {
        host.is_connected() || self.answering_peer(host.meta.id).is_some()
    }
}

impl Host {
    /// Whether the leader has powered the host off, or is about to, because it is not needed.
    pub fn is_saving_power(&self) -> bool {
        self.spec.cordon.as_deref() == Some(POWER_SAVING_CORDON)
    }

    /// Returns the host's BMC.
    ///
    /// # Errors
    /// If it has none.
    pub fn require_bmc(&self) -> Result<&HostBmc, Rejection> {
        let missing = || conflict!("{self} has no BMC; set one with `novacron host bmc`");
        self.spec.bmc.as_deref().ok_or_else(missing)
    }

    /// Whether this host may learn the password of the BMC of `other`. Agents of release 0.2.0 chose
    /// their own label `site`, so that label alone gives no access to hosts that an admin has put in the site.
    pub(crate) fn may_use_bmc_of(&self, other: &Self) -> bool {
        self.meta.id != other.meta.id
            && self.is_in_site(other.site_name())
            && (self.spec.site.is_some() || other.spec.site.is_none())
    }
}
