//! Checks the placement rules of new and edited VMs against the rest of the cluster.

use crate::apply::transaction::Transaction;
use crate::constraints::rules;
use crate::outcome::{Rejection, RejectionCode};
use crate::resources::vm::Vm;

impl Transaction<'_> {
    /// Checks that the policy of `vm` exists and that no rule contradicts one of another VM.
    pub(crate) fn check_rules(&self, vm: &Vm) -> Result<(), Rejection> {
        if let Some(name) = &vm.spec.placement.policy
            && self.policy(name.as_str()).is_none()
        {
            let missing = Rejection::not_found(format!("scheduling policy {name}"));
            return Err(missing.on("placement/policy"));
        }
        rules::contradiction(self, vm).map_or(Ok(()), |why| Err(conflict!("{why}").on("placement")))
    }

    /// Checks that new labels or rules break no hard rule on the VM's host. A rule that is already
    /// broken does not prevent an edit.
    pub(crate) fn check_rule_changes(&self, old: &Vm, new: &Vm) -> Result<(), Rejection> {
        if old.spec.placement == new.spec.placement && old.meta.labels == new.meta.labels {
            return Ok(());
        }
        self.check_rules(new)?;
        let Some(host) = self.host_of(old) else { return Ok(()) };
        let known = rules::broken_on(self, old, host);
        let Some(added) =
            rules::broken_on(self, new, host).into_iter().find(|it| !known.contains(it))
        else {
            return Ok(());
        };
        let message = format!("cannot update {new} on {host}: {added}; migrate the VM first");
        Err(Rejection::new(RejectionCode::Infeasible, message).on("placement"))
    }
}
