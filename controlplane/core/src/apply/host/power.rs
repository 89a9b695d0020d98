//! Stores the BMCs of hosts, and admits requests to them.

use novacron_protocol::HostId;
use novacron_protocol::power::PowerAction;

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostBmc, HostSpec, POWER_SAVING_CORDON};
use crate::resources::{ResourceId, ResourceKind};

impl Transaction<'_> {
    pub(crate) fn set_bmc(&mut self, id: HostId, bmc: Option<&HostBmc>) -> ApplyResult {
        let host = self.require_host(id)?;
        if host.spec.bmc.as_deref() == bmc {
            return Ok(Outcome::Host(id));
        }
        let message = match bmc {
            Some(_) if host.cloud().is_some() => {
                return Err(conflict!("cannot set a BMC: {host} is a cloud host"));
            }
            Some(HostBmc { settings, password }) => {
                self.check_sealed(password)?;
                format!("BMC of {host} set to {} at {}", settings.protocol, settings.address)
            }
            None => format!("BMC of {host} removed"),
        };
        let voters = self.site_voters(host.site_name()).to_vec();
        self.modify::<HostSpec, _>(id, |spec, _| spec.bmc = bmc.cloned().map(Box::new));
        // The views of the site do not show a change of the password.
        self.resend_desired(voters);
        self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Refuses to let anyone but the leader give `host` the cordon on which it switches hosts on.
    /// Some users may cordon a host, but not control its power.
    pub(super) fn check_cordon(&self, host: &Host, reason: Option<&str>) -> Result<(), Rejection> {
        let is_new = reason == Some(POWER_SAVING_CORDON) && !host.is_saving_power();
        if is_new && *self.actor != Actor::System {
            return Err(conflict!("cannot cordon {host}: that reason is reserved; give another"));
        }
        Ok(())
    }

    pub(crate) fn request_power(
        &mut self,
        id: HostId,
        action: PowerAction,
        force: bool,
    ) -> ApplyResult {
        let (host, vms) = (self.require_host(id)?, self.vms_on(id).count());
        host.require_bmc()?;
        if action != PowerAction::On && !force && vms > 0 && self.is_known_up(host) {
            return Err(conflict!(
                "cannot cut the power of {host}: it is up and has {vms} VM(s); drain it first, or \
                 use --force"
            ));
        }
        let message = format!("power {action} of {host} requested by {}", self.actor);
        self.emit(EventKind::HostPowerRequested, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }
}
