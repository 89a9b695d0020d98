//! Makes this machine a host without a join token, by waiting until an admin claims it.

use std::fs;
use std::time::Duration;

use novacron_protocol::wire::claim::{
    CLAIM_INTERVAL_MAX, ClaimCode, ClaimRequest, ClusterContact, MachineFacts,
};
use novacron_protocol::wire::join::{ClaimResponse, JoinResponse};
use novacron_protocol::{ByteCount, Name};
use novacron_transport::JoinError;
use novacron_transport::join::{request_claim, tpm_key_hash};
use novacron_transport::pki::authority::key_digest;

use super::join::{HostJoinError, JoinAttempt, JoinMode};
use crate::config::Config;
use crate::host_keys::tpm;

/// The pause between requests grows by this from zero, so that a forgotten machine costs a metered uplink little.
const INTERVAL_STEP: Duration = Duration::from_millis(500);

/// Asks the cluster at `contact` until it admits this machine, and returns the host's name. `show` gets a text for
/// a person on site whenever the state changes. The claim code survives a restart.
///
/// # Errors
/// If the machine is a host already and `mode` does not expect that, or its files cannot be written. Network errors are only shown.
pub async fn await_claim(
    config: &Config,
    contact: &ClusterContact,
    mode: JoinMode,
    mut show: impl FnMut(&str),
) -> Result<Name, HostJoinError> {
    let attempt = JoinAttempt::begin(config, contact.cluster, mode)?;
    let key = &attempt.key;
    let digest = key_digest(key.csr()).map_err(|error| HostJoinError::Config(error.to_string()))?;
    let mut heading = format!("Claim code: {}\n", ClaimCode::of_key(digest));
    let endorsement = tpm::device(&config.tpm).and_then(|device| {
        let opened = tpm::Endorsement::open(device);
        opened.inspect_err(|error| tracing::warn!(%error, "cannot read the TPM's key")).ok()
    });
    let tpm = endorsement.as_ref().map(|it| it.evidence.clone());
    if let Some(tpm) = &tpm {
        heading += &format!("TPM key: {}\n", tpm_key_hash(&tpm.endorsement_key));
    }
    let mut request = ClaimRequest { csr: key.csr().to_vec(), facts: facts(), tpm };
    let (mut shown, mut pause) = ("Contacting the cluster.".to_owned(), Duration::ZERO);
    show(&format!("{heading}\n{shown}\n"));
    loop {
        let state = match request_claim(contact, &request).await {
            Ok(JoinResponse::Claim(ClaimResponse::Claimed { name, welcome })) => {
                attempt.finish(config, welcome)?;
                show(&format!("This machine was claimed as host {name}.\n"));
                return Ok(name);
            }
            Ok(JoinResponse::Claim(ClaimResponse::TpmChallenge(credential))) => {
                let (Some(endorsement), Some(tpm)) = (&endorsement, &mut request.tpm) else {
                    return Err(HostJoinError::WrongResponse);
                };
                let is_first = tpm.answer.is_none();
                match endorsement.activate(&credential).map(|secret| tpm.answer = Some(secret)) {
                    Ok(()) if is_first => continue,
                    Ok(()) => "The cluster is checking this machine's TPM.".to_owned(),
                    Err(error) => format!("The TPM cannot prove its key: {error}"),
                }
            }
            Ok(JoinResponse::Claim(ClaimResponse::Unclaimed)) if mode == JoinMode::Rejoin => {
                "This host is locked out. Your administrator can claim it as its own replacement."
                    .to_owned()
            }
            Ok(JoinResponse::Claim(ClaimResponse::Unclaimed)) => {
                "Waiting to be claimed. Tell your administrator the claim code.".to_owned()
            }
            Ok(JoinResponse::Rejected(rejection)) => format!("The cluster refuses: {rejection}"),
            Ok(_) => return Err(HostJoinError::WrongResponse),
            Err(JoinError::WrongCluster { addr, detail }) => format!(
                "This machine does not trust {addr}. Its clock may be wrong, or its installer too old: {detail}"
            ),
            Err(error) => format!("No connection to the cluster: {error}"),
        };
        if state != shown {
            show(&format!("{heading}\n{state}\n"));
            shown = state;
        }
        pause = (pause + INTERVAL_STEP).min(CLAIM_INTERVAL_MAX.into());
        tokio::time::sleep(pause).await;
    }
}

fn facts() -> MachineFacts {
    let smbios = |name: &str| {
        fs::read_to_string(format!("/sys/class/dmi/id/{name}"))
            .unwrap_or_default()
            .trim()
            .to_owned()
    };
    let memory = sysinfo::System::new().map_or(0, |mut system| {
        system.refresh_memory();
        system.total_memory()
    });
    MachineFacts {
        model: format!("{} {}", smbios("sys_vendor"), smbios("product_name")).trim().to_owned(),
        serial: smbios("product_serial"),
        cpus: std::thread::available_parallelism().map_or(0, |it| it.get().try_into().unwrap_or(0)),
        memory: ByteCount(memory),
    }
}
