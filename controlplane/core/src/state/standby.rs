//! The VMs that a host may take over, and their part of its desired set.

use novacron_protocol::limits::{DESIRED_BYTES_MAX, DESIRED_SITE_BYTES_MAX};
use novacron_protocol::scheduling::dedicated::DedicatedAssignment;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::FailoverPlan;
use novacron_protocol::{ByteCount, HostId};

use super::State;
use crate::resources::site::NicAddress;
use crate::resources::vm::{Vm, VmKey};

impl State {
    /// The VMs whose standby host is `host`, in id order.
    pub fn standby_vms(&self, host: HostId) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Standby(host))
    }

    /// The [`Self::standby_vms`] that fit into the desired set of `host`. They get half of what its
    /// own VMs leave free, and the control plane fails the others over.
    pub(crate) fn sent_standby_vms(&self, host: HostId) -> Vec<&Vm> {
        let mut vms = self.standby_vms(host).peekable();
        let room = vms.peek().and_then(|_| self.room_beside_site(host));
        let mut free = room.unwrap_or_default().0 / 2;
        let fits =
            |vm: &&Vm| free.checked_sub(vm.standby_bytes().0).map(|rest| free = rest).is_some();
        vms.take_while(fits).collect()
    }

    /// The VMs of `host` and those that it may take over. Its desired set serves them all.
    pub(crate) fn served_vms(&self, host: HostId) -> Vec<&Vm> {
        self.vms_on(host).chain(self.sent_standby_vms(host)).collect()
    }

    /// The bytes of its desired set that `host` has left after its VMs, networks and site, or `None`
    /// if the plans of its VMs may not fit.
    pub(super) fn room_beside_site(&self, host: HostId) -> Option<ByteCount> {
        let used = self.host(host)?.status.allocated.desired_set_bytes + self.network_bytes(host);
        DESIRED_BYTES_MAX.0.checked_sub(used.0 + DESIRED_SITE_BYTES_MAX).map(ByteCount)
    }

    /// The bytes of the desired set of `host` that its site and its standby VMs may take.
    pub(super) fn site_bytes(&self, host: HostId) -> ByteCount {
        if self.host(host).is_none_or(|host| host.status.site.is_none()) {
            return ByteCount::ZERO;
        }
        let standby = self.sent_standby_vms(host).into_iter().map(Vm::standby_bytes);
        let has_plans = self.room_beside_site(host).is_some();
        standby.sum::<ByteCount>() + ByteCount(DESIRED_SITE_BYTES_MAX * u64::from(has_plans))
    }
}

impl Vm {
    /// The entry of this VM in the desired set of its standby host.
    pub(crate) fn desired_on_standby(&self) -> Option<DesiredVm> {
        let standby = self.status.standby.as_deref()?;
        let plan = FailoverPlan { partner: self.status.host?, ..standby.plan.clone() };
        let desired = self.desired();
        let assigned =
            || DedicatedAssignment { host_devices: standby.devices.clone(), ..Default::default() };
        Some(DesiredVm {
            dedicated: (!standby.devices.is_empty()).then(|| assigned().into()),
            pin: standby.pin.clone().or(desired.pin.clone()),
            action: None,
            disk_move: None,
            rebuild: None,
            failover: Some(plan.into()),
            ..desired
        })
    }

    /// The addresses of this VM that `other` does not have.
    pub(crate) fn addresses_not_in(&self, other: &Self) -> Vec<NicAddress> {
        let addresses = |vm: &Self| {
            let ports = vm.status.ports.iter();
            let ips = ports
                .flat_map(|port| port.addresses.iter().map(|it| NicAddress::Ip(port.network, *it)));
            let nics = vm.spec.networks.iter().enumerate();
            let macs = nics.map(|(at, nic)| NicAddress::Mac(nic.mac_address(vm.meta.id, at)));
            Vec::from_iter(ips.chain(macs))
        };
        let kept = addresses(other);
        addresses(self).into_iter().filter(|it| !kept.contains(it)).collect()
    }

    fn standby_bytes(&self) -> ByteCount {
        /// Upper bound of the encoded size of a [`FailoverPlan`].
        const PLAN_BYTES_MAX: ByteCount = ByteCount(344);
        self.status.entry_bytes + PLAN_BYTES_MAX
    }
}
