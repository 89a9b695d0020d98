//! Tracks the host's lease: a time-limited permission to run VMs that could fail over to another
//! host.
//!
//! Each heartbeat that the control plane acknowledges renews the lease. A renewal is written to the
//! lease file before the agent acts on it.

use std::io;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_protocol::Millis;

use crate::config::Config;
use crate::fencing::daemon::FencerHandle;
use crate::fencing::lease_file::{LeaseFile, ProtectedVm};

/// Maintains the lease file. The file records when the control plane last renewed this host's
/// lease, and which VMs may run only under that lease. A separate process, the fencer, reads the
/// file and kills those VMs if the lease expires.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    file: LeaseFile,
    /// Handle to the fencer, the process that kills VMs when the host's lease expires. `None` if
    /// the guests are simulated.
    fencer: Option<FencerHandle>,
    /// Send time of the latest acknowledged heartbeat.
    renewed_at: Option<Duration>,
    protected: Vec<ProtectedVm>,
    /// Whether the last lease renewal succeeded.
    is_renewed: bool,
}

impl LeaseHolder {
    /// Loads the host's lease from its file. Pass `has_guests = false` if the hypervisor only
    /// simulates guests. No process is then started to kill them when the lease expires.
    pub(super) fn open(config: &Config, has_guests: bool) -> io::Result<Self> {
        let file = LeaseFile::open(&config.data_dir)?;
        let record = file.read()?;
        let fencer = || FencerHandle::new(&config.data_dir, config.fencer_program.clone());
        Ok(Self {
            renewed_at: record.renewed_at(),
            protected: record.protected,
            fencer: has_guests.then(fencer),
            file,
            is_renewed: true,
        })
    }

    /// Returns the send time of the latest heartbeat acknowledged since boot.
    pub(super) fn renewed_at(&self) -> Option<Duration> {
        self.renewed_at
    }

    /// Updates the lease file's list of VMs that may run only while this host holds a lease.
    pub(super) fn sync_protected(&mut self, core: &HostReconciler) -> io::Result<()> {
        let protected = core.protected().map(|(vm, since)| ProtectedVm {
            id: vm.id,
            name: vm.name.clone(),
            since: since.map(Millis::from),
        });
        let protected: Vec<ProtectedVm> = protected.collect();
        if protected != self.protected {
            self.file.write(self.renewed_at, protected.clone())?;
            self.protected = protected;
        }
        Ok(())
    }

    /// Renews the host's lease, counting from the heartbeat's send time `sent`. Returns whether the
    /// renewal succeeded. It fails unless the fencer process is running, because that process must
    /// stop the VMs if the agent hangs.
    pub(super) fn renew(&mut self, sent: Duration) -> bool {
        let renewed = self.fencer.as_mut().map_or(Ok(true), FencerHandle::ensure_running).and_then(
            |is_running| {
                if is_running {
                    self.renewed_at = self.renewed_at.max(Some(sent));
                    if !self.protected.is_empty() {
                        self.file.write(self.renewed_at, self.protected.clone())?;
                    }
                }
                Ok(is_running)
            },
        );
        let was_renewed = std::mem::replace(&mut self.is_renewed, matches!(renewed, Ok(true)));
        match renewed {
            Err(error) if was_renewed => tracing::error!(%error, "cannot renew lease"),
            Ok(false) if was_renewed => {
                tracing::warn!("the fencer is not running; VMs that need a lease will not start");
            }
            _ => {}
        }
        self.is_renewed
    }
}
