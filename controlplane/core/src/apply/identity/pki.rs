//! Applies the steps of a CA rotation.

use std::sync::Arc;

use novacron_protocol::HostId;
use novacron_protocol::identity::pki::{CaCertificates, CaPhase, TrustBundle, TrustEpoch};
use novacron_protocol::identity::secret::Sealed;

use crate::apply::transaction::Transaction;
use crate::command::PkiCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::EventKind;
use crate::resources::identity::pki::PkiState;
use crate::resources::operation::{OperationKind, OperationStatus, OperationSubject};
use crate::state::State;

impl State {
    /// Checks that a host may re-enrol with a certificate from the CA of generation `issuer`.
    ///
    /// # Errors
    /// If that CA is retired, and the host is not recorded as having missed the rotation.
    pub fn check_reenrolment_issuer(&self, id: HostId, issuer: u32) -> Result<(), Rejection> {
        let is_retired = self.pki.trust.as_ref().is_some_and(|trust| trust.is_retired(issuer));
        if is_retired && self.pki.absent.get(&id).is_none_or(|oldest| issuer < *oldest) {
            return Err(conflict!(
                "the certificate of host {id} is from a retired CA; rejoin with `novacron token \
                 create --role host --host {id}`"
            ));
        }
        Ok(())
    }

    /// Keeps a restore to an earlier log index from undoing a CA rotation. `trust` is the bundle of
    /// the backup's CA, and must not be in the trust phase.
    pub fn restore_trust(&mut self, trust: &TrustBundle) {
        let is_newer = self.pki.trust.as_ref().is_none_or(|own| own.epoch < trust.epoch);
        if is_newer && trust.epoch.generation > 1 {
            // The later log entries are lost, so assume that the rotation was strict.
            let (strict, trust) = (trust.is_rotating(), Some(Arc::new(trust.clone())));
            self.pki = PkiState { trust, strict, ..PkiState::default() };
            self.resources.tokens.remove_where(|_| true);
            self.resources.peer_tokens.remove_where(|_| true);
        }
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_pki(&mut self, command: &PkiCommand) -> ApplyResult {
        match command {
            PkiCommand::Begin { current, next, key, strict } => {
                self.begin_ca_rotation(current, next, key)?;
                if *strict {
                    self.pki.strict = true;
                    self.pki.absent.clear();
                }
            }
            PkiCommand::Advance { from, absent } => {
                let trust = self.trust_at(*from)?;
                match from.phase {
                    CaPhase::Trust => self.set_trust(trust.in_phase(CaPhase::Reissue)),
                    CaPhase::Reissue => self.retire_ca(trust, absent),
                    CaPhase::Stable => return Err(conflict!("no CA rotation is in progress")),
                }
            }
            PkiCommand::Returned { epoch, hosts } => {
                self.trust_at(*epoch)?;
                for host in hosts {
                    self.pki.absent.remove(host);
                }
            }
        }
        Ok(Outcome::Done)
    }

    fn begin_ca_rotation(
        &mut self,
        current: &[u8],
        next: &CaCertificates,
        key: &Sealed,
    ) -> Result<(), Rejection> {
        let trust = self.pki.trust.as_deref().cloned();
        let trust = trust.unwrap_or_else(|| TrustBundle::first(current.to_vec()));
        if trust.is_rotating() {
            return Ok(());
        }
        if trust.root(trust.epoch.generation) != Some(current) {
            return Err(conflict!("cannot rotate the CA: another rotation just replaced it"));
        }
        self.check_sealed(key)?;
        self.pki.key = Some(key.clone());
        self.begin_procedure(OperationKind::RotateCa, OperationSubject::Authority);
        self.set_trust(trust.rotating_to(next.clone()));
        Ok(())
    }

    fn retire_ca(&mut self, trust: TrustBundle, absent: &[HostId]) {
        let retired = trust.epoch.generation.saturating_sub(1);
        let allowed = absent.iter().filter(|id| !self.pki.strict && self.host(**id).is_some());
        let oldest = |id: &HostId| (*id, self.pki.absent.get(id).copied().unwrap_or(retired));
        let absent = allowed.map(oldest).collect();
        self.pki = PkiState { absent, ..PkiState::default() };
        // Join tokens and peer tokens pin the old CA.
        self.resources.tokens.remove_where(|_| true);
        self.resources.peer_tokens.remove_where(|_| true);
        // Resend all desired state: agents now reject any in flight that the old CA vouched for.
        for host in self.resources.hosts.ids() {
            self.touch_host(host);
        }
        self.set_trust(trust.in_phase(CaPhase::Stable));
        self.end_operation_on(OperationSubject::Authority, OperationStatus::Done);
    }

    fn trust_at(&self, epoch: TrustEpoch) -> Result<TrustBundle, Rejection> {
        let trust = self.pki.trust.as_deref().filter(|trust| trust.epoch == epoch);
        trust.cloned().ok_or_else(|| conflict!("the CA rotation is in another phase"))
    }

    fn set_trust(&mut self, trust: TrustBundle) {
        let (kind, step) = match trust.epoch.phase {
            CaPhase::Trust => (EventKind::ClusterCaRotating, "is being distributed"),
            CaPhase::Reissue => (EventKind::ClusterCaRotating, "is reissuing certificates"),
            CaPhase::Stable => (EventKind::ClusterCaRotated, "replaced the previous CA"),
        };
        self.emit(kind, None, format!("CA generation {} {step}", trust.epoch.generation));
        self.pki.trust = Some(Arc::new(trust));
    }
}
