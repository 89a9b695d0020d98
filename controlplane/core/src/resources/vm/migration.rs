//! Migration state of a VM.
//!
//! A migration involves the VM's assigned host and one other host, the peer. Their roles depend on
//! the phase:
//!
//! | phase | assigned host | peer |
//! |---|---|---|
//! | `Transferring` | source, sending | destination, receiving |
//! | `Cancelling` | source, aborting | destination, receiving |
//! | `Switchover` | destination | source, keeping its old copy |
//! | `Cleanup` | runs the VM normally | removes its copy |
//!
//! `Switchover` begins when the source reports the handover or the destination reports the VM as
//! running. The destination then becomes the assigned host. The VM returns to the source only if an
//! operator removes the lost destination during `Switchover`. Both hosts reserve resources until
//! the migration ends.
//!
//! An HA lease (a host's time-limited permission to run HA VMs) does not move with the VM. To
//! migrate an HA VM, each host needs its own lease. The source stops its copy before the handover.
//! A migrating VM never fails over.

use std::net::SocketAddr;

use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole, MigrationTarget};
use novacron_protocol::vm::{DiskRetention, StopMode, TargetState, VmState, VmStatus};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{Generation, HostId};
use serde::{Deserialize, Serialize};

use super::{ObservedState, Vm};
use crate::resources::host::Host;

/// A migration in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// Sequence number of this migration, counted per VM.
    pub attempt: u32,
    /// The host in this migration that does not own the VM: the destination before the switchover,
    /// and the source afterwards.
    pub peer: HostId,
    /// Version number of the VM's desired state as sent to the host `peer`. Version numbers are
    /// counted per host, so the migration's source and destination each have their own.
    pub revision: Generation,
    /// Address of the agent on the migration's destination host.
    pub address: SocketAddr,
    pub phase: Phase,
    /// Whether the guest's CPUs may be throttled so that the migration converges.
    pub auto_converge: bool,
    /// Whether the source may have been reinstalled since the migration began. It then reports an
    /// abort even if it had handed the VM over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_source_rejoined: bool,
}

/// Migration phases, in order. An aborted migration skips `Switchover`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// The source host is sending the VM's memory and disks to the destination.
    Transferring,
    /// An abort was requested. The migration may still complete first.
    Cancelling,
    /// The migration source has handed the VM over, but the destination has not confirmed the
    /// handover yet.
    Switchover,
    /// The host that no longer needs the VM is deleting its copy. That host is the source after a
    /// successful migration, or the destination after an abort.
    Cleanup,
}

/// Whether a VM can migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationReadiness {
    /// The VM is running or paused, and can migrate with its memory.
    Running,
    /// The VM is stopped. It can migrate offline, which copies only its disks.
    Off,
    /// A temporary condition prevents migration.
    NotYet(String),
    /// The VM cannot migrate until an operator intervenes.
    Blocked(String),
}

/// Migration progress derived from an agent's report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum MigrationEvent {
    Completed,
    Aborted {
        reason: String,
    },
    /// The unused copy of the VM has been removed. It was on the source after a successful
    /// migration, and on the destination after an abort.
    CleanedUp,
}

impl MigrationReadiness {
    /// Determines whether a VM can migrate, given its desired power state and current status.
    /// `reason` is the error message of a failed VM.
    pub(crate) fn of(target: TargetState, status: VmStatus, reason: &str) -> Self {
        let soon = |reason: &str| Self::NotYet(reason.to_owned());
        match (target, status) {
            (_, VmStatus::Unknown) => soon("its host is unreachable"),
            (TargetState::Absent, _) | (_, VmStatus::Deleting) => soon("it is being deleted"),
            (_, VmStatus::Pending) => soon("it has no host yet"),
            (_, VmStatus::Placed) => soon("its host has not created it yet"),
            (TargetState::Running, VmStatus::Running) | (TargetState::Paused, VmStatus::Paused) => {
                Self::Running
            }
            (TargetState::Stopped, VmStatus::Stopped) => Self::Off,
            (_, VmStatus::Failed) => Self::Blocked(format!("it has failed: {reason}")),
            (TargetState::Running, VmStatus::Paused) => {
                Self::Blocked("its hypervisor paused it; resume it or stop it first".to_owned())
            }
            (TargetState::Paused, VmStatus::Stopped) => {
                Self::Blocked("it stopped while paused; resume it or stop it first".to_owned())
            }
            (TargetState::Paused, _) => {
                Self::NotYet(format!("it is {status} and waiting to pause"))
            }
            (TargetState::Running, _) => {
                Self::NotYet(format!("it is {status} and waiting to start"))
            }
            (TargetState::Stopped, _) => {
                Self::NotYet(format!("it is {status} and waiting to stop"))
            }
        }
    }
}

impl Vm {
    /// Builds the desired state of this VM for the agent on `host`, including the host's role in
    /// any migration. `host` must own the VM or take part in its migration.
    pub fn desired_on(&self, host: HostId) -> DesiredVm {
        let (own, desired) = (self.status.host, self.desired());
        if let Some(moving) = &self.status.cluster_move {
            return moving.desired(desired);
        }
        let Some(migration) = &self.status.migration else { return desired };
        let (attempt, address) = (migration.attempt, migration.address);
        let migrates_to_replica =
            migration.phase < Phase::Switchover && self.is_synchronous_with(migration.peer);
        let desired = DesiredVm { migrates_to_replica, ..desired };
        let route = |to| MigrationTarget { attempt, to, address };
        if own == Some(host) {
            let migration_role = match migration.phase {
                Phase::Transferring => MigrationRole::Source(route(migration.peer)),
                Phase::Cancelling => MigrationRole::Cancelling(route(migration.peer)),
                Phase::Switchover => MigrationRole::Received,
                Phase::Cleanup => MigrationRole::Resident,
            };
            return DesiredVm { migration_role, ..desired };
        }
        // `host` takes part in the migration but does not own the VM. When `host` deletes its copy
        // of the VM, it must delete the disks too, because the owner has the up-to-date disks.
        let (revision, retention) = (migration.revision, DiskRetention::DetachedOnly);
        let dedicated = self.assignment_on(host).cloned().map(Box::new);
        let other = DesiredVm { revision, retention, dedicated, trash: None, ..desired };
        let own = own.unwrap_or(host);
        match migration.phase {
            Phase::Transferring | Phase::Cancelling => DesiredVm {
                migration_role: MigrationRole::Destination { attempt, from: own },
                ..other
            },
            Phase::Switchover => {
                DesiredVm { migration_role: MigrationRole::HandedOver(route(own)), ..other }
            }
            Phase::Cleanup => {
                DesiredVm { target: TargetState::Absent, stop_mode: StopMode::Force, ..other }
            }
        }
    }

    /// Whether the VM can migrate, given its desired and observed power states.
    pub fn readiness(&self, observed: &ObservedState) -> MigrationReadiness {
        // QEMU also carries out cold migrations, and cannot save the state of a VFIO device.
        if self.status.target != TargetState::Absent && !self.spec.dedicated.devices.is_empty() {
            let reason = "it has PCI devices; stop it and remove `dedicated.devices` first";
            return MigrationReadiness::Blocked(reason.to_owned());
        }
        if self.status.target != TargetState::Absent && !self.spec.dedicated.host_devices.is_empty()
        {
            let reason = "it has host devices; stop it and remove `dedicated.host_devices` first";
            return MigrationReadiness::Blocked(reason.to_owned());
        }
        let reason = match observed {
            ObservedState::Known { reason, .. } => reason,
            ObservedState::Absent | ObservedState::Unknown { .. } => "",
        };
        MigrationReadiness::of(self.status.target, self.display_status(observed), reason)
    }

    /// Returns the migration event, if any, implied by the VM status that `host` reported.
    /// `receiver` is the record of the host [`Self::receiver`].
    pub(crate) fn migration_event(
        &self,
        host: HostId,
        report: &ObservedVm,
        receiver: Option<&Host>,
    ) -> Option<MigrationEvent> {
        let migration = self.status.migration.as_ref()?;
        let attempt = migration.attempt;
        let is_newest = report.revision == migration.revision;
        match migration.phase {
            Phase::Transferring | Phase::Cancelling if self.status.host == Some(host) => {
                match &report.migration_outcome {
                    Some(MigrationOutcome::Completed { attempt: of }) if *of == attempt => {
                        Some(MigrationEvent::Completed)
                    }
                    Some(MigrationOutcome::Aborted { attempt: of, reason })
                        if *of == attempt && !self.awaits_destination(receiver) =>
                    {
                        Some(MigrationEvent::Aborted { reason: reason.clone() })
                    }
                    _ => None,
                }
            }
            Phase::Transferring | Phase::Cancelling if migration.peer == host => {
                (is_newest && report.state == VmState::Running).then_some(MigrationEvent::Completed)
            }
            Phase::Cleanup if migration.peer == host => {
                (is_newest && report.state == VmState::Absent).then_some(MigrationEvent::CleanedUp)
            }
            _ => None,
        }
    }

    /// Whether the source of a migration has rejoined, and the destination has yet to report whether
    /// the VM runs there. Until then, an abort could start the VM a second time.
    pub(crate) fn awaits_destination(&self, receiver: Option<&Host>) -> bool {
        let migration = self.status.migration.as_ref().filter(|it| it.has_source_rejoined);
        migration.zip(receiver).is_some_and(|(migration, peer)| {
            peer.status.accepted < migration.revision
                && peer.status.connectivity != Connectivity::Down
        })
    }

    /// The VM's host, assuming that any migration in progress succeeds.
    pub(crate) fn destination(&self) -> Option<HostId> {
        let moving = self.status.migration.as_ref().filter(|_| self.is_transferring());
        moving.map(|migration| migration.peer).or(self.status.host)
    }

    /// Returns the destination host of a migration whose switchover is not recorded yet. That host
    /// may already have a complete copy of the VM.
    pub(crate) fn receiver(&self) -> Option<HostId> {
        let is_sent = |it: &&Migration| matches!(it.phase, Phase::Transferring | Phase::Cancelling);
        self.status.migration.as_ref().filter(is_sent).map(|migration| migration.peer)
    }

    /// Whether `report` shows a migrated guest that has arrived on the destination and is about to
    /// resume.
    pub(crate) fn is_about_to_resume(&self, report: &ObservedVm) -> bool {
        let is_switching_over =
            self.status.migration.as_ref().is_some_and(|it| it.phase == Phase::Switchover);
        is_switching_over
            && self.status.target == TargetState::Running
            && matches!(report.state, VmState::Preparing | VmState::Paused)
            && report.reason.is_empty()
    }

    /// Whether the VM's migration is in the `Transferring` phase, during which the VM is still on
    /// the source host.
    pub(crate) fn is_transferring(&self) -> bool {
        self.status
            .migration
            .as_ref()
            .is_some_and(|migration| migration.phase == Phase::Transferring)
    }

    /// Whether the destination host, after the handover, proves by reporting `state` that it has
    /// the VM. The source may then delete its copy.
    pub(crate) fn has_arrived(&self, state: VmState) -> bool {
        state == VmState::Running || self.status.target.is_met_by(state)
    }

    /// Whether `state` shows that the VM's paused guest has stopped, as after a power loss. No agent
    /// starts it again, so a migration must end without waiting for the target state.
    pub(crate) fn has_stopped_while_paused(&self, state: VmState) -> bool {
        self.status.target == TargetState::Paused && state == VmState::Stopped
    }
}
