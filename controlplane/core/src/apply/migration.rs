//! VMs that change their host.

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{StopMode, Target, VmState};
use novacron_protocol::{HostId, LogIndex, OperationId, VmId};

use super::Context;
use crate::command::Actor;
use crate::event::{EventKind, Object};
use crate::migration::{Migration, News, Phase, Readiness};
use crate::operation::{OperationKind, OperationStatus, Subject};
use crate::outcome::{Applied, Outcome, Refusal, RefusalCode};
use crate::placement;
use crate::state::State;
use crate::vm::{Seen, Vm};

impl State {
    pub(super) fn migrate_vm(
        &mut self,
        context: &mut Context,
        id: VmId,
        to: Option<HostId>,
        (operation, kind): (OperationId, OperationKind),
        expected: Option<LogIndex>,
    ) -> Applied {
        let vm = self.vm_to_change(id, expected)?;
        self.check_movable(vm)?;
        let to = self.find_new_host(vm, to)?;
        let (usage, name, attempt) = (vm.usage(), vm.name.clone(), vm.attempts + 1);
        let from = self.host_name(vm.host);
        let host = self.host_mut(to)?;
        let address = host.inventory.as_ref().and_then(|inventory| inventory.address);
        let address = address.ok_or_else(|| Refusal::conflict("the host has no address"))?;
        let message = format!("VM {name} goes from host {from} to host {}", host.name);
        self.begin_operation(context, operation, kind, Subject::Vm(id))?;
        let host = self.host_mut(to)?;
        host.allocated = host.allocated.plus(&usage);
        self.index.vms_by_host.entry(to).or_default().insert(id);
        let revision = host_generation(self, to);
        let migration = Migration { attempt, other: to, revision, address, phase: Phase::Moving };
        self.change_migration(id, Some(migration));
        if let Some(vm) = self.vms.get_mut(&id) {
            vm.attempts = attempt;
            if vm.target == Target::Stopped {
                // It travels as a guest that has not executed yet, which hears no power button.
                vm.stop_mode = StopMode::Force;
            }
        }
        self.emit(context, EventKind::VmMigrating, Object::Vm(id), message);
        Ok(Outcome::Vm { vm: id, operation })
    }

    /// Refuses what has to wait until the last migration of `vm` is over, and says for what.
    pub(super) fn check_arrived(&self, vm: &Vm) -> Result<(), Refusal> {
        let name = &vm.name;
        if let Some(migration) = &vm.migration {
            let other = self.host_name(Some(migration.other));
            let message = match migration.phase {
                Phase::Clearing if !self.is_connected(migration.other) => format!(
                    "host {other} has an old copy of VM {name} and is not heard; bring it back, or remove it as lost"
                ),
                Phase::Clearing => {
                    format!(
                        "host {other} still removes its old copy of VM {name}; that takes seconds"
                    )
                }
                _ => format!("VM {name} is between two hosts"),
            };
            return Err(Refusal::conflict(message));
        }
        Ok(())
    }

    /// Only what is certain to run, or to be off, can be sent; and one thing at a time.
    fn check_movable(&self, vm: &Vm) -> Result<(), Refusal> {
        self.check_arrived(vm)?;
        let name = &vm.name;
        // What a VM is says more than what it was asked for, and is the same in every such case.
        if let Readiness::Soon(reason) | Readiness::Never(reason) = vm.readiness(&self.observed(vm))
        {
            let message = format!("VM {name} cannot migrate: {reason}");
            return Err(Refusal::conflict(message));
        }
        if let Some(open) = self.open_operation_of(vm.id) {
            let message = format!("{} of VM {name} has not ended; cancel it, or wait", open.kind);
            return Err(Refusal::conflict(message));
        }
        if self.is_being_cloned(vm) {
            return Err(Refusal::conflict(format!("VM {name} cannot migrate: it is being cloned")));
        }
        let host = vm.host.and_then(|host| self.hosts.get(&host));
        if host.is_some_and(|host| host.connectivity == Connectivity::Down) {
            let message = format!("VM {name} cannot migrate: its host is down");
            return Err(Refusal::conflict(message));
        }
        Ok(())
    }

    /// The host that is asked for, if it can take the VM, or else the best one.
    fn find_new_host(&self, vm: &Vm, to: Option<HostId>) -> Result<HostId, Refusal> {
        let infeasible = |message| Refusal::new(RefusalCode::Infeasible, message);
        if let Some(id) = to {
            let host =
                self.hosts.get(&id).ok_or_else(|| Refusal::not_found(format!("host {id}")))?;
            let reasons = placement::reasons_against_move(vm, host);
            if reasons.is_empty() {
                return Ok(id);
            }
            let reasons: Vec<String> = reasons.iter().map(ToString::to_string).collect();
            let reasons = reasons.join("; ");
            let message = format!("host {} cannot take VM {}: {reasons}", host.name, vm.name);
            return Err(infeasible(message));
        }
        placement::choose_move(self, vm).ok_or_else(|| {
            let reasons = placement::why_nowhere(self, vm);
            infeasible(format!("no host can take VM {}: {reasons}", vm.name))
        })
    }

    /// Whether the guest of a VM on its way may be slowed down as much as it takes. People have to say so, a drain
    /// always does.
    pub fn may_slow(&self, id: VmId) -> bool {
        let asked = self.open_operation_of(id);
        asked.is_none_or(|it| it.actor == Actor::System || it.kind != OperationKind::MigrateVm)
    }

    /// The VM is to stay where it is, if it has not left yet.
    pub(super) fn recall(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.is_moving()) else { return };
        let recalled = vm.migration.clone().map(|it| Migration { phase: Phase::Recalled, ..it });
        self.change_migration(id, recalled);
    }

    /// Takes in what a report means for a migration.
    pub(super) fn handle_news_of_migration(&mut self, context: &mut Context, id: VmId, news: News) {
        match news {
            News::Left => self.land(context, id),
            News::Stayed { reason } => {
                self.stop_drain_for(id, &format!("stayed: {reason}"));
                let reason = format!("the VM stayed where it was: {reason}");
                if self.open_operation_of(id).is_some_and(|it| it.kind.is_migration()) {
                    let failed = OperationStatus::Failed { reason };
                    self.end_operations_of(context, Subject::Vm(id), &failed);
                }
                self.clear_other_host(id);
            }
            News::Cleared => {
                self.forget_other_host(id);
                self.forget_if_gone(context, id);
            }
        }
    }

    /// Forgets a deleted VM that waited for its other host alone.
    pub(super) fn forget_if_gone(&mut self, context: &mut Context, id: VmId) {
        let is_gone = |vm: &Vm| {
            let seen = vm.seen.as_ref().map(|seen| seen.state);
            vm.target == Target::Absent && seen == Some(VmState::Absent)
        };
        if self.vms.get(&id).is_some_and(is_gone) {
            self.forget_vm(context, id);
        }
    }

    /// The VM has a new host.
    fn land(&mut self, context: &mut Context, id: VmId) {
        let clock = self.clock;
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let (Some(from), Some(mut migration)) = (vm.host, vm.migration.take()) else { return };
        vm.host = Some(migration.other);
        // They have stayed.
        vm.detached.clear();
        std::mem::swap(&mut vm.revision, &mut migration.revision);
        let stood = vm.standing();
        // Of its new host nothing is known yet, but that it has the guest. One that is to be off is
        // ended there before it executes.
        let state = match vm.target {
            Target::Stopped => VmState::Stopping,
            _ => VmState::Running,
        };
        let none = novacron_protocol::Generation(0);
        // Revisions are the host's: what the guest still lacks is newer than anything made there.
        vm.hardware = if vm.needs_restart() { none.next() } else { none };
        vm.seen = Some(Seen {
            state,
            revision: none,
            restarts: vm.restarts,
            reason: String::new(),
            at: clock,
            errands: vm.errands,
            errand_failure: String::new(),
            defined: none,
            has_snapshots: false,
        });
        self.index.restand(vm, stood);
        let (name, own) = (vm.name.clone(), migration.other);
        migration.other = from;
        migration.phase = Phase::Landing;
        self.change_migration(id, Some(migration));
        // A copy where it is now would be lost with it.
        self.change_replicas(id, |replicas| replicas.remove(own));
        self.tell_keepers(id);
        if let Some(vm) = self.vms.get_mut(&id) {
            // Its new host has to say that it knows the VM before anybody counts on its lease.
            vm.guarded_from = vm.revision;
        }
        let (from, to) = (self.host_name(Some(from)), self.host_name(Some(own)));
        let message = format!("VM {name} left host {from} and is host {to}'s");
        self.emit(context, EventKind::VmMigrated, Object::Vm(id), message);
    }

    /// The VM was seen where it should be: what the other host has of it can go.
    pub(super) fn clear_other_host(&mut self, id: VmId) {
        let Some(vm) = self.vms.get(&id) else { return };
        let cleared = vm.migration.clone().map(|it| Migration { phase: Phase::Clearing, ..it });
        self.change_migration(id, cleared);
    }

    /// Nothing of the VM is left on the other host.
    pub(super) fn forget_other_host(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let Some(migration) = vm.migration.take() else { return };
        let usage = vm.usage();
        vm.changed = self.applied;
        self.leave_host(id, migration.other, usage);
    }

    /// Both hosts hear of it, for the entries of both follow from it.
    fn change_migration(&mut self, id: VmId, migration: Option<Migration>) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.migration = migration;
        vm.changed = self.applied;
        if let Some(host) = vm.host {
            self.touch(id, host);
        }
    }

    pub(super) fn host_name(&self, id: Option<HostId>) -> String {
        let host = id.and_then(|id| self.hosts.get(&id));
        host.map_or_else(|| "?".to_owned(), |host| host.name.to_string())
    }
}

fn host_generation(state: &State, id: HostId) -> novacron_protocol::Generation {
    state.hosts.get(&id).map(|host| host.generation).unwrap_or_default()
}
