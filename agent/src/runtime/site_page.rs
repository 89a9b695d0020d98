//! The site page: an HTTPS server with which people on site make some of the admin socket's
//! requests, authenticated by a site credential.
//!
//! It runs on a thread of its own, so that a flood of handshakes cannot delay the host's lease.

mod api;
mod certificate;
mod console;
mod files;
mod server;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use std::{io, thread};

use novacron_protocol::Name;
use novacron_protocol::site::credential::DesiredCredential;
use novacron_protocol::wire::desired::DesiredSet;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::local_client::LocalClient;
use crate::blocking;

/// Pause after a failure to start, such as for an address that the host does not have yet.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The settings and handles of the site page.
pub(super) struct SitePage {
    pub(super) address: SocketAddr,
    pub(super) data_dir: PathBuf,
    pub(super) host: Name,
    pub(super) client: LocalClient,
    pub(super) credentials_rx: watch::Receiver<Vec<DesiredCredential>>,
}

/// Returns the credentials that a host with the desired state `set` accepts.
pub(super) fn credentials(set: &DesiredSet) -> Vec<DesiredCredential> {
    set.site.as_ref().map(|site| site.credentials.clone()).unwrap_or_default()
}

impl SitePage {
    /// Serves the page until the guard is dropped. Its failures never stop the agent.
    pub(super) fn start(self) -> io::Result<DropGuard> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        thread::Builder::new().name("site-page".to_owned()).spawn(move || {
            let serving = stop.run_until_cancelled_owned(Box::pin(self.run()));
            if let Err(error) = blocking::in_runtime(serving) {
                tracing::error!(%error, "cannot start the site page");
            }
        })?;
        Ok(guard)
    }

    async fn run(self) {
        while let Err(error) = self.serve().await {
            tracing::warn!(address = %self.address, %error, "cannot serve the site page; trying again");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn serve(&self) -> io::Result<()> {
        let tls = certificate::load(&self.data_dir, &self.host)?;
        let listener = TcpListener::bind(self.address).await?;
        tracing::info!(address = %self.address, "serving the site page");
        let routes = api::routes(self.client.clone(), self.credentials_rx.clone());
        server::serve(listener, tls, routes.fallback(files::serve)).await;
        Ok(())
    }
}
