//! Reloads the operator's certificate when its files change.

use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::Timestamp;

use super::certificate::{CertificateError, ServerCertificate};
use super::resolver::ApiCertificates;
use crate::clock::Clock;
use crate::config::TlsConfig;

/// Unlike inotify, polling also notices replaced symbolic links and changes on network file systems.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn load(paths: &TlsConfig) -> Result<ServerCertificate, CertificateError> {
    ServerCertificate::load(&paths.certificate_file, &paths.key_file)
}

/// Polls the files forever. A persistent error is logged once.
pub(super) async fn watch(paths: TlsConfig, certificates: Arc<ApiCertificates>, clock: Clock) {
    let mut logged = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let (paths, certificates) = (paths.clone(), Arc::clone(&certificates));
        let poll = move || reload(&paths, &certificates, clock.timestamp());
        let Ok(result) = tokio::task::spawn_blocking(poll).await else { return };
        let failure = result.err().map(|error| error.to_string());
        if let Some(error) = &failure
            && failure != logged
        {
            tracing::warn!(%error, "cannot reload the API certificate; keeping the current one");
        }
        logged = failure;
    }
}

fn reload(
    paths: &TlsConfig,
    certificates: &ApiCertificates,
    now: Timestamp,
) -> Result<(), CertificateError> {
    let new = load(paths)?;
    if !(new.not_before..new.not_after).contains(&now) {
        return Err(CertificateError::Validity);
    }
    let mut current = certificates.from_files.write();
    if current.as_ref().is_none_or(|old| old.certified.cert != new.certified.cert) {
        tracing::info!(path = %paths.certificate_file.display(), "reloaded the API certificate");
        *current = Some(new);
    }
    Ok(())
}
