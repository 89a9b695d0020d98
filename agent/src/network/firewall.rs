//! Anti-spoofing, project isolation and security groups, enforced with nftables.
//!
//! Rules refer to tap devices by name, so they are in force before QEMU creates a device. A managed
//! tap device without rules passes nothing. Every change is one nftables transaction, and touches
//! only the tables named `novacron_filter`.

mod ruleset;
mod script;
#[cfg(test)]
mod tests;

use novacron_protocol::network::DesiredNetwork;
use novacron_protocol::network::security::DesiredFirewall;

pub(crate) use self::ruleset::GuestPort;
use self::ruleset::TrackingModule;
use self::script::{DELETE_TABLES, Ruleset};
use super::command::{self, NetworkError, nft};

/// Why the rules are not in force as requested.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FirewallError {
    #[error("cannot load the firewall rules: {0}")]
    Nft(#[from] NetworkError),
    #[error("cannot enforce security groups: the kernel needs nf_conntrack_bridge or br_netfilter")]
    NoConnectionTracking,
}

/// The rules of this host.
#[derive(Debug, Default)]
pub(crate) struct Firewall {
    loaded: Option<Ruleset>,
    /// The output of `nft list` for `loaded`, if known.
    listing: Option<String>,
    tracking: Option<TrackingModule>,
}

impl Firewall {
    /// Brings the kernel's rules up to date, sending only the differences. Without `networks`,
    /// removes the tables. Of several `ports` with one MAC address, the first counts.
    ///
    /// # Errors
    /// If `nft` fails, which leaves the previous rules in force. After
    /// [`FirewallError::NoConnectionTracking`], the new rules are in force but allow no replies.
    pub(crate) fn apply(
        &mut self,
        networks: &[DesiredNetwork],
        ports: &[GuestPort<'_>],
        desired: &DesiredFirewall,
    ) -> Result<(), FirewallError> {
        if networks.is_empty() {
            nft(DELETE_TABLES)?;
            *self = Self::default();
            return Ok(());
        }
        // Connection tracking costs time on all bridges of the host, so it is off until needed.
        let is_stateful = !desired.restricted_ingress.is_empty();
        self.tracking = is_stateful.then(|| self.tracking.or_else(detect_tracking)).flatten();
        let wanted = ruleset::build(networks, ports, desired, self.tracking);
        let changes = self.loaded.as_ref().map(|loaded| wanted.changes_since(loaded));
        if changes.as_ref().is_none_or(|script| !script.is_empty()) {
            // An update fails if another program has changed the tables.
            if changes.is_none_or(|script| nft(&script).is_err()) {
                nft(&wanted.replacement())?;
            }
            (self.loaded, self.listing) = (Some(wanted), None);
            if desired.omitted > 0 {
                let groups = desired.omitted;
                tracing::warn!(groups, "security groups exceed the size limit and allow nothing");
            }
        }
        match is_stateful && self.tracking.is_none() {
            true => Err(FirewallError::NoConnectionTracking),
            false => Ok(()),
        }
    }

    /// Restores the rules after changes by other programs. Returns whether it noticed any.
    ///
    /// # Errors
    /// If `nft` fails.
    pub(crate) fn repair(&mut self) -> Result<bool, FirewallError> {
        let Some(loaded) = &self.loaded else { return Ok(false) };
        let found = list().ok();
        if found.is_some() && found == self.listing {
            return Ok(false);
        }
        // After an update, only a full load shows what the listing should be.
        nft(&loaded.replacement())?;
        Ok(self.listing.replace(list()?).is_some() || found.is_none())
    }
}

/// Finds a way to track bridged connections. `br_netfilter` is used only if it is enabled already,
/// because it subjects all bridged traffic to the host's own firewall.
fn detect_tracking() -> Option<TrackingModule> {
    let probe = "table bridge novacron_filter { chain established { ct state established; }; }";
    if command::run("nft", &["--check", probe]).is_ok() {
        return Some(TrackingModule::BridgeConntrack);
    }
    let is_enabled = |name| command::has_sysctl(&format!("net/bridge/bridge-nf-call-{name}"), "1");
    (is_enabled("iptables") && is_enabled("ip6tables")).then_some(TrackingModule::BrNetfilter)
}

fn list() -> Result<String, NetworkError> {
    let table =
        |family| command::run("nft", &["--stateless", "list", "table", family, "novacron_filter"]);
    Ok(table("bridge")? + &table("inet")?)
}
