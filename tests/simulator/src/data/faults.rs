//! Applies the faults of the data scenario.

use novacron_controlplane_core::resources::vm::migration::Phase;

use super::backups::HostBackups;
use super::control::Leader;
use super::files::HostFiles;
use super::sync::DrbdState;
use super::{DataWorld, TICK};
use crate::bootstrap;
use crate::env::clock::Clock;
use crate::env::faults::{Fault, FaultKind};

impl DataWorld {
    pub(super) fn step_faults(&mut self) {
        let now = self.now();
        let is_due = |at| at <= now && now < at + TICK;
        let due = Vec::from_iter(
            self.case.faults.iter().copied().filter(|it| is_due(it.at) || is_due(it.until)),
        );
        for fault in &due {
            if is_due(fault.at) {
                self.begin_fault(fault);
            }
            if is_due(fault.until) {
                self.restore_cluster(fault.number);
            }
        }
        if !due.is_empty() || now == TICK {
            self.set_conditions();
        }
    }

    fn begin_fault(&mut self, fault: &Fault) {
        self.ledger.note(format!("fault {fault}"));
        match fault.kind {
            FaultKind::HostPartition { host } => {
                self.ledger.summary.partitions += 1;
                self.hosts[host].session = None;
            }
            FaultKind::AgentStops { host } => self.hosts[host].stop_agent(),
            FaultKind::HostPowerCut { host } => {
                self.hosts[host].machine.cut_power();
                self.hosts[host].drbd = DrbdState::default();
                self.hosts[host].stop_agent();
            }
            FaultKind::HostReinstalled { host: node } => {
                let host = &mut self.hosts[node];
                host.machine.erase();
                host.drbd = DrbdState::default();
                host.stop_agent();
                host.files = HostFiles::new(bootstrap::host_name(node), self.rng.fork());
                (host.backups, host.must_rejoin) = (HostBackups::default(), true);
            }
            FaultKind::Blackout(_) => self.stop_leader(),
            FaultKind::ClusterRestored => {
                drop(self.control.backups.insert(fault.number, self.control.state.clone()));
            }
            _ => {}
        }
    }

    /// Counts a migration's source copy as destroyed together with the disks of a destination that
    /// has just been erased, if it had confirmed the arrival. No one can know of the loss in time.
    ///
    /// Call this after the leader has applied the reports that it received before the fault.
    pub(super) fn write_off_migration_sources(&mut self) {
        let now = self.now();
        for fault in self.case.faults.iter().filter(|it| it.at <= now && now < it.at + TICK) {
            let FaultKind::HostReinstalled { host: node } = fault.kind else { continue };
            let host = self.hosts[node].machine.id;
            for vm in self.control.state.vms_on(host).filter(|vm| vm.status.host == Some(host)) {
                if vm.status.migration.as_ref().is_some_and(|it| it.phase == Phase::Cleanup) {
                    self.hosts.iter_mut().for_each(|host| host.files.forget_departed(vm.meta.id));
                }
            }
        }
    }

    fn stop_leader(&mut self) {
        self.control.leader = None;
        self.hosts.iter_mut().for_each(|host| host.session = None);
    }

    /// Restores the backup that fault `number` has made, if any, on a machine with a right clock.
    fn restore_cluster(&mut self, number: usize) {
        let Some(backup) = self.control.backups.remove(&number) else { return };
        match bootstrap::restore(backup, Clock::new().timestamp(self.now())) {
            Ok(state) => {
                self.control.state = state;
                self.claims.handle_restored();
                self.stop_leader();
                self.ledger.note(format!("the backup of fault {number} is restored"));
            }
            Err(rejection) => self.ledger.note(rejection.message),
        }
    }

    /// Sets the links and clocks for the active faults, and starts all that none of them keeps off.
    fn set_conditions(&mut self) {
        let now = self.now();
        let active = self.case.faults.iter().filter(|it| (it.at..it.until).contains(&now));
        let active = Vec::from_iter(active.map(|fault| fault.kind));
        self.control.clock.set_wall(0);
        for (host, it) in self.hosts.iter_mut().enumerate() {
            it.clock.set_wall(0);
            it.is_cut_off = active.contains(&FaultKind::HostPartition { host });
            it.machine
                .hypervisor
                .set_unreachable(active.contains(&FaultKind::HypervisorUnreachable { host }));
            let outages = [
                FaultKind::AgentStops { host },
                FaultKind::HostPowerCut { host },
                FaultKind::HostReinstalled { host },
            ];
            if it.machine.can_start() && !outages.iter().any(|it| active.contains(it)) {
                it.machine.start(now, it.clock.timestamp(now));
            }
        }
        for kind in &active {
            match *kind {
                FaultKind::WallClock { ahead_s, .. } => self.control.clock.set_wall(ahead_s * 1000),
                FaultKind::HostClock { host, ahead_s } => {
                    self.hosts[host].clock.set_wall(ahead_s * 1000);
                }
                _ => {}
            }
        }
        if !active.iter().any(|it| matches!(it, FaultKind::Blackout(_))) {
            self.control.leader.get_or_insert_with(|| Leader::new(now));
        }
    }
}
