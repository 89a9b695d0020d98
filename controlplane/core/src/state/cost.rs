//! The prices of VMs.

use novacron_protocol::scheduling::cost::Money;
use novacron_protocol::vm::TargetState;

use super::State;
use crate::resources::host::Host;
use crate::resources::scheduling::usage::{ChargedResources, UsageLedger, VmCharge};
use crate::resources::vm::Vm;

impl State {
    /// The usage history of all projects.
    pub fn usage_ledger(&self) -> &UsageLedger {
        &self.usage_ledger
    }

    /// Returns the hourly price of `vm` on `host`. `None` unless the host's group has prices or it
    /// is a cloud host with an instance type for the VM.
    pub fn hourly_price(&self, vm: &Vm, host: &Host) -> Option<Money> {
        if let Some(offer) = host.cloud() {
            let instance_type = offer.instance_type(vm.spec.cpus, vm.spec.memory)?;
            return Some(offer.hourly(instance_type, vm.root_disk()));
        }
        let prices = self.host_group_of(host)?.spec.prices?;
        let ChargedResources { cpus, memory, disk, devices } = charged_resources(vm);
        Some(prices.hourly(cpus, memory, disk, devices))
    }

    /// Returns what `vm` is charged now. `None` if it is pending or being deleted.
    pub(crate) fn charge_of(&self, vm: &Vm) -> Option<VmCharge> {
        let host = self.host_of(vm).filter(|_| vm.status.target != TargetState::Absent)?;
        let project = self.project(vm.meta.project.as_str())?.meta.id;
        let hourly = self.hourly_price(vm, host).unwrap_or_default();
        Some(VmCharge::new(project, charged_resources(vm), hourly))
    }
}

fn charged_resources(vm: &Vm) -> ChargedResources {
    let disk = vm.root_disk() + vm.spec.disks.iter().map(|disk| disk.size).sum();
    if vm.status.preemption.is_some() {
        return ChargedResources { disk, ..ChargedResources::default() };
    }
    let (cpus, memory) = vm.size();
    ChargedResources { cpus, memory, disk, devices: vm.spec.dedicated.device_count() }
}
