//! Passes the host's lease on to the fencer, the separate process that kills the VMs that depend on
//! the lease if it expires.

use std::io;
use std::path::PathBuf;

use novacron_agent_core::HostReconciler;
use novacron_agent_core::site::HeldLease;
use novacron_protocol::HostId;

use crate::config::Config;
use crate::fencing::daemon::FencerHandle;
use crate::fencing::lease_file::{FencedVms, LeaseFile};

/// Keeps the lease file up to date, and the fencer running.
#[derive(Debug)]
pub(super) struct LeaseHolder {
    file: LeaseFile,
    /// `None` if the guests are simulated.
    fencer: Option<FencerHandle>,
    written: FencedVms,
    /// Whether the file was written by this process.
    is_own: bool,
    /// Whether a failure has been logged since the last success.
    has_failed: bool,
    missed_checks: u32,
}

impl LeaseHolder {
    /// Loads the lease of `host` from its file. Pass `has_guests = false` if the hypervisor only
    /// simulates guests. No process is then started to kill them when the lease expires.
    pub(super) fn open(config: &Config, host: HostId, has_guests: bool) -> io::Result<Self> {
        // systemd sets this variable.
        let memory = std::env::var_os("RUNTIME_DIRECTORY").map(PathBuf::from);
        let renewals =
            memory.filter(|dir| dir.is_dir()).map(|dir| dir.join(format!("lease-{host}")));
        let file = LeaseFile::open(&config.data_dir)?.with_renewals_in(renewals);
        let fencer = || FencerHandle::new(&config.data_dir, config.fencer_program.clone());
        let (written, fencer) = (file.read()?, has_guests.then(fencer));
        Ok(Self { file, fencer, written, is_own: false, has_failed: false, missed_checks: 0 })
    }

    /// The lease in the file.
    pub(super) fn held(&self) -> HeldLease {
        self.written.held
    }

    /// Writes the lease and the VMs that depend on it, if either has changed.
    pub(super) fn sync_protected(&mut self, core: &HostReconciler) -> io::Result<()> {
        let vms =
            FencedVms { held: core.lease(), protected: core.protected().map(|vm| vm.id).collect() };
        if vms.protected == self.written.protected && self.is_own {
            return self.sync(core);
        }
        self.file.write(&vms)?;
        (self.written, self.is_own) = (vms, true);
        Ok(())
    }

    /// Writes the lease if it has changed. Fails only if the file would then promise too much.
    pub(super) fn sync(&mut self, core: &HostReconciler) -> io::Result<()> {
        let (held, known) = (core.lease(), self.written.held);
        let is_renewal = held.lease.expires_at > known.lease.expires_at
            && held.is_confirmed == known.is_confirmed;
        if held == known || (is_renewal && self.written.protected.is_empty()) {
            return Ok(());
        }
        let vms = FencedVms { held, ..self.written.clone() };
        match self.file.renew(&vms) {
            Ok(()) => (self.written, self.has_failed) = (vms, false),
            Err(error) if !is_renewal => return Err(error),
            Err(error) if !std::mem::replace(&mut self.has_failed, true) => {
                tracing::error!(%error, "cannot renew the lease");
            }
            Err(_) => {}
        }
        Ok(())
    }

    /// Returns whether the fencer runs, and starts it if no service manager does. The host takes no
    /// lease without it, because that process must stop the VMs if the agent hangs.
    pub(super) fn check_fencer(&mut self) -> bool {
        let checked = self.fencer.as_mut().map_or(Ok(true), FencerHandle::ensure_running);
        let is_running = matches!(checked, Ok(true));
        self.missed_checks = if is_running { 0 } else { self.missed_checks.saturating_add(1) };
        // The first check may be the one that starts it.
        if self.missed_checks == 2 {
            let error = checked.err().map(|error| error.to_string());
            tracing::warn!(
                error,
                "the fencer is not running; this host's HA VMs will not fail over"
            );
        }
        is_running
    }
}
