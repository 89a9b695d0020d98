//! Locates the executables that the transport benchmark starts.

use std::env;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

#[derive(Debug, Clone)]
pub(crate) struct Programs {
    /// This executable, which contains NovaCron's benchmark server and client.
    pub(super) own: PathBuf,
    /// The `novacron-peers` executable, which contains all baseline transports.
    pub(super) peers: PathBuf,
}

impl Programs {
    /// Expects `novacron-peers` next to this executable, where `make bench NAME=dwcp` builds it.
    pub(super) fn obtain() -> Result<Self> {
        let own = env::current_exe().context("find this program")?;
        let peers = own.with_file_name("novacron-peers");
        ensure!(peers.is_file(), "{} is not built: run `make bench NAME=dwcp`", peers.display());
        Ok(Self { own, peers })
    }
}
