//! Simulates the exchange between the source and the destination of a live migration.
//!
//! The agents' reconcilers decide who owns the VM. This module replaces only the RPCs and libvirt.

use std::time::Duration;

use novacron_agent_core::{DestinationReadiness, TaskOutcome, VmTask};
use novacron_protocol::VmId;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole, MigrationTarget};
use novacron_protocol::vm::TargetState;

use super::{AgentWork, Machine};

const PREPARE_POLL: Duration = Duration::from_millis(250);
/// Number of prepare requests after which the source aborts the migration.
const PREPARE_TRIES_MAX: u32 = 40;
const TRANSFER_MAX: Duration = Duration::from_secs(5);

/// The next step of a migration source.
#[derive(Debug)]
pub struct MigrationWork {
    pub vm: VmId,
    is_cold: bool,
    pub target: MigrationTarget,
    step: SourceStep,
}

#[derive(Debug, Clone, Copy)]
enum SourceStep {
    Prepare {
        tries: u32,
    },
    /// The transfer ends. It fails if the destination's agent has restarted since it began.
    Transfer {
        destination_incarnation: u32,
    },
    Confirm,
}

impl MigrationWork {
    /// Returns the first step of `task`, or `None` if the task involves no other host.
    pub(super) fn of(task: &VmTask) -> Option<Self> {
        let (desired, step) = match task {
            VmTask::Migrate(desired) => (desired, SourceStep::Prepare { tries: 0 }),
            VmTask::Confirm(desired) => (desired, SourceStep::Confirm),
            _ => return None,
        };
        match &desired.migration_role {
            MigrationRole::Source(target)
            | MigrationRole::Cancelling(target)
            | MigrationRole::HandedOver(target) => {
                let is_cold = desired.target == TargetState::Stopped;
                Some(Self { vm: desired.id, is_cold, target: target.clone(), step })
            }
            _ => None,
        }
    }

    /// Whether this step asks the destination to prepare, which needs no disk there yet.
    pub fn is_asking(&self) -> bool {
        matches!(self.step, SourceStep::Prepare { .. })
    }
}

impl Machine {
    /// Whether the journal records that this `attempt` handed `vm` over to its destination.
    pub fn has_handed_over(&self, vm: VmId, attempt: u32) -> bool {
        self.journal.outcomes.get(&vm) == Some(&MigrationOutcome::Completed { attempt })
    }

    /// Runs one step of an outgoing migration, and returns the next step with its duration.
    /// `destination` has the time on its own clock, and is `None` if the network separates the hosts.
    pub fn migrate(
        &mut self,
        now: Duration,
        work: MigrationWork,
        destination: Option<(&mut Self, Duration)>,
    ) -> Option<(Duration, AgentWork)> {
        let (vm, is_cold, attempt) = (work.vm, work.is_cold, work.target.attempt);
        let core = &mut self.agent.as_mut()?.core;
        let role = MigrationRole::Source(work.target.clone());
        let is_wanted = core.vm(vm).is_some_and(|(desired, _)| desired.migration_role == role);
        let peer_now = destination.as_ref().map_or(now, |(_, now)| *now);
        let destination = destination.and_then(|(it, _)| {
            Some((&mut it.agent.as_mut()?.core, &mut it.hypervisor, it.incarnation))
        });
        let abort = |reason: &str| TaskOutcome::Rejected(reason.to_owned());
        let step = work.step;
        let next = |takes, step| Some((takes, AgentWork::Migrate(MigrationWork { step, ..work })));
        let outcome = match (step, destination) {
            (SourceStep::Confirm, Some((peer, ..))) => {
                peer.handle_handover(peer_now, vm, self.id, attempt);
                TaskOutcome::Done
            }
            // The control plane relays the handover.
            (SourceStep::Confirm, None) => TaskOutcome::Done,
            _ if self.hypervisor.domains().is_none() => TaskOutcome::Unreachable,
            _ if self.hypervisor.has_migrated(vm) => TaskOutcome::Done,
            _ if !is_wanted => abort("the migration was cancelled"),
            // Like the agent, a source without a guest does not ask. That would clear the destination.
            (SourceStep::Prepare { tries: 0 }, _) if !is_cold && !self.hypervisor.is_on(vm) => {
                abort("the guest has stopped")
            }
            (_, None) => abort("the destination is unreachable"),
            (SourceStep::Prepare { tries }, Some((peer, _, destination_incarnation))) => {
                match peer.handle_prepare_migration(peer_now, vm, self.id, attempt) {
                    DestinationReadiness::Ready => {
                        let takes = self.rng.duration(PREPARE_POLL..TRANSFER_MAX);
                        return next(takes, SourceStep::Transfer { destination_incarnation });
                    }
                    _ if tries == PREPARE_TRIES_MAX => abort("the destination is not ready"),
                    _ => return next(PREPARE_POLL, SourceStep::Prepare { tries: tries + 1 }),
                }
            }
            (SourceStep::Transfer { destination_incarnation }, Some((peer, to, incarnation))) => {
                if incarnation == destination_incarnation
                    && self.hypervisor.transfer(vm, is_cold, to)
                {
                    peer.handle_domain_event(peer_now, vm);
                    TaskOutcome::Done
                } else {
                    abort("the transfer failed")
                }
            }
        };
        core.handle_task_done(now, vm, outcome);
        None
    }
}
