//! Protocol of the agent's local admin socket, for use when the control plane is unreachable. A
//! request and its response are one line of JSON each.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::backup::catalog::BackupConsistency;
use crate::backup::restore::ObservedRestore;
use crate::vm::{ConsoleKind, StopMode, TargetState, VmState};
use crate::wire::uplink::LocalUplink;
use crate::{Bounded as _, Millis, Name, ObjectId, UtcTime, VmId};

/// A request to the agent's admin socket. `vm` is a VM id or name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum LocalRequest {
    List,
    /// Starts a VM. The agent responds as soon as it accepts the request.
    Start {
        vm: String,
    },
    Stop {
        vm: String,
        how: StopVm,
    },
    /// Stops a VM, unless the agent would refuse to start it afterwards.
    StopForRestart {
        vm: String,
        how: StopVm,
    },
    /// Suspends the guest's vCPUs.
    Pause {
        vm: String,
    },
    /// Resumes the guest, regardless of how it was paused.
    Resume {
        vm: String,
    },
    /// Resets the guest. The agent responds when the reset is done.
    Reset {
        vm: String,
    },
    /// Reads the tail of the serial console log.
    Console {
        vm: String,
        bytes_max: u32,
    },
    /// Opens an interactive console. After the response, the connection carries the console's bytes.
    Attach {
        vm: String,
        kind: ConsoleKind,
    },
    /// Describes the host's site and uplink.
    Site,
    /// Takes over the VMs of another host of the site, which a person has found to be off.
    TakeOver {
        host: String,
    },
    /// Lists a VM's backups in those of its repositories that the host can reach.
    Backups {
        vm: String,
    },
    /// Replaces the disks of the stopped VM that `backup` belongs to. The agent responds when the
    /// restore has begun; see [`LocalVm::restore`].
    Restore {
        backup: ObjectId,
    },
}

/// A response from the agent's admin socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LocalResponse {
    Vms(Vec<LocalVm>),
    /// Console output, lossily converted to UTF-8.
    Console(String),
    Rejected(String),
    Site(LocalSite),
    /// The VMs that this host is starting after a takeover.
    TakenOver(Vec<Name>),
    Backups(LocalBackups),
}

/// The backups of a VM that its host has found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalBackups {
    /// Newest first.
    pub items: Vec<LocalBackup>,
    /// Why the list may be incomplete.
    pub problems: Vec<String>,
}

/// A backup as its repository describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalBackup {
    pub id: ObjectId,
    pub repository: Name,
    pub taken_at: UtcTime,
    pub consistency: BackupConsistency,
}

/// The agent's view of its site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalSite {
    pub name: String,
    /// The name of this host.
    pub host: Name,
    pub uplink: Box<LocalUplink>,
    /// Whether libvirt answers. If not, the states of the VMs are the last known ones.
    pub is_hypervisor_ready: bool,
    /// Whether this host asks its peers for a lease. If not, their silence means nothing.
    pub asks_peers: bool,
    /// Whether this host may start its HA VMs.
    pub has_lease: bool,
    pub peers: Vec<LocalPeer>,
}

/// Another host of the site.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalPeer {
    pub name: Name,
    pub address: Option<IpAddr>,
    pub is_answering: bool,
    /// Whether a person, its BMC or the control plane has confirmed that it is off.
    pub is_confirmed_down: bool,
    /// Its VMs that a takeover would start on this host now.
    pub standby_vms: Vec<Name>,
    /// Its other VMs that have this host as their standby host.
    pub skipped_vms: Vec<SkippedVm>,
}

/// A VM that a takeover would not start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedVm {
    pub name: Name,
    pub reason: String,
}

/// The agent's view of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVm {
    pub id: VmId,
    pub name: Name,
    pub state: VmState,
    pub target: TargetState,
    /// Whether `target` is a local override: an operator changed the VM's target state directly on
    /// this host, and the control plane has not accepted the change yet.
    pub overridden: bool,
    /// Why the VM has not reached its target state. Empty if it has.
    pub reason: String,
    /// Whether the VM has a VNC display.
    #[serde(default)]
    pub has_display: bool,
    /// The latest [`LocalRequest::Restore`] since the agent started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<ObservedRestore>,
}

/// Request body of `POST /vms/{vm}/stop` and `/restart`. An empty body selects the defaults.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct StopVm {
    #[serde(default)]
    pub mode: StopChoice,
    /// Time that the guest gets to shut down before it is forced off. Defaults to the VM's
    /// `stop_timeout`; the maximum is 10 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub within_ms: Option<Millis>,
}

impl StopVm {
    /// Converts the request to a [`StopMode`].
    ///
    /// # Errors
    /// If `within_ms` exceeds [`STOP_GRACE_MAX`] or is combined with a forced stop.
    pub fn stop_mode(self) -> Result<StopMode, String> {
        self.first_breach().map_or(Ok(()), |(_, message)| Err(message))?;
        match (self.mode, self.within_ms) {
            (StopChoice::Graceful, None) => Ok(StopMode::Graceful),
            (StopChoice::Graceful, Some(grace)) => Ok(StopMode::Within(grace)),
            (StopChoice::Force, None) => Ok(StopMode::Force),
            (StopChoice::Force, Some(_)) => Err("cannot be combined with a forced stop".to_owned()),
        }
    }
}

/// How to stop a VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum StopChoice {
    /// Requests an ACPI shutdown, and forces the VM off after the grace period.
    #[default]
    Graceful,
    /// Forces the VM off immediately.
    Force,
}
