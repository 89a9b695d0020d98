//! A client that runs VMs: makes some, starts, stops, restarts and deletes them, changes its mind, and
//! takes hosts out for a while, or says that silent ones are to be left alone.

use novacron_controlplane_core::command::{NewVm, StartPolicy, VmAction};
use novacron_controlplane_core::{Command, Outcome};
use novacron_protocol::vm::{HaPolicy, OnDrift, StopMode, VmSpec};
use novacron_protocol::{ByteCount, OperationId, VcpuCount, VmId};

use super::{Reply, Wish};
use crate::case::Case;
use crate::dice::Dice;
use crate::origin;

/// VMs that one client has at a time.
const VMS_MAX: usize = 5;

#[derive(Debug)]
pub(super) struct Fleet {
    place: usize,
    hosts: usize,
    has_leases: bool,
    made: u32,
    vms: Vec<VmId>,
    /// Its last operation, and the VM that it is about.
    last: Option<(VmId, OperationId)>,
    /// A VM on its way in, or out.
    coming: Option<VmId>,
    going: Option<VmId>,
}

impl Fleet {
    pub(super) fn new(place: usize, case: &Case) -> Self {
        let (hosts, has_leases) = (case.hosts, case.has_leases);
        let (vms, last, coming, going) = (Vec::new(), None, None, None);
        Self { place, hosts, has_leases, made: 0, vms, last, coming, going }
    }

    pub(super) fn think(&mut self, dice: &mut Dice) -> (Wish, Option<Command>) {
        let operation = OperationId::from_uuid(dice.uuid());
        let known = (!self.vms.is_empty()).then(|| self.vms[dice.index(self.vms.len())]);
        match (dice.below(20), known, self.last) {
            (0..=2, ..) => {
                let host = origin::host_id(dice.index(self.hosts));
                let reason = "work".to_owned();
                let command = match dice.below(20) {
                    0 => Command::Disarm { reason },
                    1..=5 => Command::Arm,
                    6..=8 => Command::Cordon { host, reason },
                    _ => Command::Uncordon { host },
                };
                (Wish::Fleet { operation: None, halts: None }, Some(command))
            }
            (3, _, Some((vm, operation))) => {
                let wish = Wish::Fleet { operation: None, halts: Some(vm) };
                (wish, Some(Command::CancelOperation { operation }))
            }
            (4..=12, Some(vm), _) => {
                let mode = if dice.chance(500) { StopMode::Graceful } else { StopMode::Force };
                let action = match dice.below(7) {
                    0 | 1 => VmAction::Start,
                    2 | 3 => VmAction::Stop(mode),
                    4 | 5 => VmAction::Restart(mode),
                    _ => VmAction::Delete,
                };
                self.going = (action == VmAction::Delete).then_some(vm);
                self.last = Some((vm, operation));
                let halts = (action != VmAction::Start).then_some(vm);
                let command = Command::SetTarget { vm, action, operation, expected: None };
                (Wish::Fleet { operation: Some(operation), halts }, Some(command))
            }
            _ if self.vms.len() < VMS_MAX => {
                let new = self.new_vm(operation, dice);
                self.coming = Some(new.id);
                self.last = Some((new.id, operation));
                let wish = Wish::Fleet { operation: Some(operation), halts: None };
                (wish, Some(Command::CreateVm(new)))
            }
            _ => (Wish::Fleet { operation: None, halts: None }, None),
        }
    }

    pub(super) fn learn(&mut self, reply: &Reply) {
        let (coming, going) = (self.coming.take(), self.going.take());
        let Reply::Written(written) = reply else { return };
        if let (Ok(Outcome::Vm { vm, .. }), Some(_)) = (&written.applied, coming) {
            self.vms.push(*vm);
        }
        if let Some(gone) = going {
            self.vms.retain(|vm| *vm != gone);
        }
    }

    fn new_vm(&mut self, operation: OperationId, dice: &mut Dice) -> NewVm {
        self.made += 1;
        let (cpus, memory) = (VcpuCount(1 + dice.below(2) as u32), 1 + dice.below(2));
        let mut spec = Box::new(VmSpec::new(cpus, ByteCount::gib(memory), origin::image_id()));
        if self.has_leases && dice.chance(600) {
            spec.ha = HaPolicy::Restart;
        }
        if self.made.is_multiple_of(3) {
            // Older members cannot read it.
            spec.on_drift = OnDrift::Adopt;
        }
        let start = if dice.chance(800) { StartPolicy::Start } else { StartPolicy::LeaveStopped };
        let name = format!("vm-{}-{}", self.place, self.made).parse().expect("it is a name");
        NewVm { id: VmId::from_uuid(dice.uuid()), name, spec, start, operation }
    }
}
