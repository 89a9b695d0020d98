//! A simulated client workload that manages VMs and hosts.
//!
//! It creates, starts, stops and deletes VMs. It also cancels operations, closes hosts to new VMs
//! (cordon), and switches automatic failover off.

use novacron_controlplane_core::command::{
    ClusterCommand, HostCommand, NewVm, OperationCommand, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::{Command, Outcome};
use novacron_protocol::vm::{DataDisk, HaPolicy, OnDrift, StopMode, VmSpec};
use novacron_protocol::{ByteCount, OperationId, VcpuCount, VmId};

use super::{ClientIntent, ClientReply};
use crate::bootstrap;
use crate::case::TestCase;
use crate::env::rng::SimRng;

/// Maximum number of VMs per client.
const VMS_MAX: usize = 5;

#[derive(Debug)]
pub(super) struct FleetWorkload {
    cluster: usize,
    node: usize,
    hosts: usize,
    has_rules: bool,
    has_shared_pool: bool,
    created: u32,
    vms: Vec<VmId>,
    /// The VM operation that this client requested most recently.
    last: Option<(VmId, OperationId)>,
    creating: Option<VmId>,
    deleting: Option<VmId>,
}

impl FleetWorkload {
    pub(super) fn new(node: usize, case: &TestCase) -> Self {
        let (hosts, has_rules) = (case.hosts, case.has_scheduling());
        let (vms, last, creating, deleting) = (Vec::new(), None, None, None);
        Self {
            cluster: case.cluster,
            node,
            hosts,
            has_rules,
            has_shared_pool: case.has_shared_pool,
            created: 0,
            vms,
            last,
            creating,
            deleting,
        }
    }

    pub(super) fn next_request(&mut self, rng: &mut SimRng) -> (ClientIntent, Option<Command>) {
        let operation = OperationId::from_uuid(rng.uuid());
        let known = (!self.vms.is_empty()).then(|| self.vms[rng.index(self.vms.len())]);
        match (rng.below(20), known, self.last) {
            (0..=2, ..) => {
                let host = bootstrap::host_id(self.cluster, rng.index(self.hosts));
                let reason = "work".to_owned();
                let command = match rng.below(20) {
                    0 => Command::Cluster(ClusterCommand::Disarm { reason }),
                    1..=5 => Command::Cluster(ClusterCommand::Arm),
                    6..=8 => Command::Host(HostCommand::Cordon { host, reason }),
                    _ => Command::Host(HostCommand::Uncordon { host }),
                };
                (ClientIntent::Fleet { operation: None, halts: None }, Some(command))
            }
            (3, _, Some((vm, operation))) => {
                let intent = ClientIntent::Fleet { operation: None, halts: Some(vm) };
                (intent, Some(Command::Operation(OperationCommand::Cancel { operation })))
            }
            (4..=12, Some(vm), _) => {
                let mode = if rng.chance(500) { StopMode::Graceful } else { StopMode::Force };
                let action = match rng.below(7) {
                    0 | 1 => VmAction::Start,
                    2 | 3 => VmAction::Stop(mode),
                    4 | 5 => VmAction::Restart(mode),
                    _ => VmAction::Delete {
                        keep_disks: self.created.is_multiple_of(2),
                        purge: false,
                    },
                };
                self.deleting = matches!(action, VmAction::Delete { .. }).then_some(vm);
                self.last = Some((vm, operation));
                let halts = (action != VmAction::Start).then_some(vm);
                let command =
                    Command::Vm(VmCommand::SetTarget { vm, action, operation, expected: None });
                (ClientIntent::Fleet { operation: Some(operation), halts }, Some(command))
            }
            _ if self.vms.len() < VMS_MAX => {
                let new = self.new_vm(operation, rng);
                self.creating = Some(new.id);
                self.last = Some((new.id, operation));
                let intent = ClientIntent::Fleet { operation: Some(operation), halts: None };
                (intent, Some(Command::Vm(VmCommand::Create(new))))
            }
            _ => (ClientIntent::Fleet { operation: None, halts: None }, None),
        }
    }

    pub(super) fn handle_reply(&mut self, reply: &ClientReply) {
        let (creating, deleting) = (self.creating.take(), self.deleting.take());
        let ClientReply::Written(written) = reply else { return };
        if let (Ok(Outcome::Vm { vm, .. }), Some(_)) = (&written.applied, creating) {
            self.vms.push(*vm);
        }
        if let Some(gone) = deleting {
            self.vms.retain(|vm| *vm != gone);
        }
    }

    fn new_vm(&mut self, operation: OperationId, rng: &mut SimRng) -> NewVm {
        self.created += 1;
        let (cpus, memory) = (VcpuCount(1 + rng.below(2) as u32), 1 + rng.below(2));
        let mut spec = Box::new(VmSpec::new(cpus, ByteCount::gib(memory), bootstrap::image_id()));
        spec.stop_timeout = "10s".parse().expect("a valid duration");
        if rng.chance(600) {
            spec.ha = HaPolicy::Recreate;
            if self.has_shared_pool {
                let pool = bootstrap::pool().name;
                let disk = DataDisk::new(pool.clone(), ByteCount::gib(1));
                (spec.ha, spec.disks) =
                    (HaPolicy::Restart, vec![DataDisk { pool: Some(pool), ..disk }]);
            }
        }
        if self.has_rules {
            super::scheduling::add_random_rules(&mut spec, rng);
        }
        if self.created.is_multiple_of(3) {
            // To test rolling upgrades, the simulator treats `OnDrift::Adopt` as a new feature that
            // members on the previous release cannot decode.
            spec.on_drift = OnDrift::Adopt;
        }
        let start = if rng.chance(800) { StartPolicy::Start } else { StartPolicy::LeaveStopped };
        let name = format!("vm{}-{}-{}", self.cluster, self.node, self.created)
            .parse()
            .expect("the name is valid");
        NewVm { id: VmId::from_uuid(rng.uuid()), name, spec, start, operation }
    }
}
