//! Admits machines that an admin has claimed, and tells the others nothing.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use novacron_controlplane_core::command::Redemption;
use novacron_controlplane_core::resources::token::Token;
use novacron_encryption::derive_key;
use novacron_protocol::identity::secret::{Secret, SymmetricKey};
use novacron_protocol::wire::claim::{ClaimCode, ClaimRequest, ClaimedMachine, TpmEvidence};
use novacron_protocol::wire::join::{ClaimResponse, JoinRejection, JoinResponse};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, HostId};
use novacron_transport::join::tpm_key_hash;
use novacron_transport::pki::authority::key_digest;
use tokio::sync::Semaphore;
use uuid::Uuid;

use super::Admission;

const TOOL_TIMEOUT: Duration = Duration::from_secs(10);
/// Whoever knows a registered key can ask for challenges, and each costs a process.
static CHALLENGES: Semaphore = Semaphore::const_new(1);

impl Admission {
    pub(super) async fn admit_claimed(
        &self,
        request: &ClaimRequest,
        from: SocketAddr,
    ) -> Result<JoinResponse, JoinRejection> {
        let key = key_digest(&request.csr)
            .map_err(|error| JoinRejection::BadRequest(error.to_string()))?;
        let code = ClaimCode::of_key(key);
        let outcome = self.try_claim(request, key, from).await;
        if let Ok(ClaimResponse::Claimed { .. }) = outcome {
            self.waiting.remove(code);
        } else {
            let obstacle = outcome.as_ref().err().cloned();
            self.waiting.record(code, &request.facts, from.ip().to_canonical(), obstacle);
        }
        Ok(JoinResponse::Claim(outcome.unwrap_or(ClaimResponse::Unclaimed)))
    }

    /// The error is for admins, because it names hosts.
    async fn try_claim(
        &self,
        request: &ClaimRequest,
        key: Digest,
        from: SocketAddr,
    ) -> Result<ClaimResponse, String> {
        // A stale state only delays the machine, because the redemption is checked again when it is applied.
        let (state, now) = (self.cluster.state(), self.clock.timestamp());
        let find = |machine| state.claim_for(machine, key, now);
        let by_tpm = request.tpm.as_ref().and_then(|tpm| {
            Some((tpm, find(ClaimedMachine::TpmKey(tpm_key_hash(&tpm.endorsement_key)))?))
        });
        let token = match (find(ClaimedMachine::Code(ClaimCode::of_key(key))), by_tpm) {
            (Some(token), _) => token,
            (None, Some((tpm, token))) => {
                let secret = self.challenge_secret(token, key);
                if !tpm.answer.is_some_and(|answer| answer.digest().matches(&secret.digest())) {
                    return challenge(tpm.clone(), secret).await.map(ClaimResponse::TpmChallenge);
                }
                token
            }
            (None, None) => return Ok(ClaimResponse::Unclaimed),
        };
        let Some(claim) = &token.spec.claim else { return Ok(ClaimResponse::Unclaimed) };
        let redemption = Redemption {
            token: token.meta.id,
            secret: token.spec.secret,
            role: JoinRole::Host,
            key,
            name: claim.name.clone(),
            host: HostId::from_uuid(Uuid::now_v7()),
            member: None,
        };
        state.check_redemption(&redemption, now).map_err(|rejection| rejection.message)?;
        match self.redeem(redemption, &request.csr, from.to_string()).await {
            Ok(JoinResponse::Host(welcome)) => {
                Ok(ClaimResponse::Claimed { name: claim.name.clone(), welcome })
            }
            Ok(_) => Err("the claim is not for a host".to_owned()),
            Err(rejection) => Err(rejection.to_string()),
        }
    }

    /// Every member derives the same secret, so none needs to remember a challenge. It fits only one public key.
    fn challenge_secret(&self, token: &Token, key: Digest) -> Secret {
        let root = SymmetricKey(Digest::of(self.authority.current().key()).0);
        Secret(
            derive_key(&root, "novacron TPM challenge", &[token.spec.secret.0, key.0].concat()).0,
        )
    }
}

async fn challenge(tpm: TpmEvidence, secret: Secret) -> Result<Vec<u8>, String> {
    let _permit = CHALLENGES.try_acquire().map_err(|_| "another TPM is being checked")?;
    let made = tokio::task::spawn_blocking(move || make_credential(&tpm, secret)).await;
    made.map_err(io::Error::other).flatten().map_err(|error| {
        format!("cannot check its TPM; is tpm2-tools installed on the members? ({error})")
    })
}

/// Encrypts `secret` for a TPM, without having one.
fn make_credential(tpm: &TpmEvidence, secret: Secret) -> io::Result<Vec<u8>> {
    let dir = tempfile::tempdir()?;
    let key = pem::Pem::new("PUBLIC KEY", tpm.endorsement_key.clone());
    fs::write(dir.path().join("key"), pem::encode(&key))?;
    let name = tpm.key_name.map(|byte| format!("{byte:02x}")).concat();
    let mut command = Command::new("tpm2_makecredential");
    command.args("-T none -G rsa -u key -s - -o credential -n".split(' ')).arg(name);
    let output = novacron_process::run(command.current_dir(&dir), &secret.0, TOOL_TIMEOUT)?;
    novacron_process::stdout(output)?;
    fs::read(dir.path().join("credential"))
}
