//! Resolves the selectors of security groups to VMs and addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use novacron_protocol::encoding::tagged;
use novacron_protocol::limits::{FRAME_BYTES_MAX, SECURITY_PEERS_MAX};
use novacron_protocol::network::security::{
    DesiredFirewall, DesiredSecurityGroup, RuleProtocol, SecurityGroupSpec, SecurityRule,
};
use novacron_protocol::network::{DesiredForward, ForwardProtocol};
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{HostId, Labels, Name};

use crate::resources::network::security_group::SecurityGroup;
use crate::resources::vm::Vm;
use crate::state::State;
use crate::state::selection::VmFilter;

/// The part of a frame that stays free for the signature and other additions by the leader.
const FRAME_RESERVE_BYTES: usize = 32 << 10;

impl State {
    /// Lists the VMs of `project` that have all labels of `selector`, in id order.
    pub fn vms_selected_by<'a>(
        &'a self,
        project: &'a Name,
        selector: &'a Labels,
    ) -> impl Iterator<Item = &'a Vm> {
        let labels = selector.iter().map(|(key, value)| VmFilter::Label(key, value));
        let filters: Vec<_> = labels.chain([VmFilter::Project(project)]).collect();
        self.vms_like(&filters, None).filter(move |vm| vm.is_selected_by(project, selector))
    }

    /// Returns the addresses for each peer selector of `spec`, and whether the lists were cut at
    /// [`SECURITY_PEERS_MAX`] addresses in total.
    pub(crate) fn security_peers(
        &self,
        project: &Name,
        spec: &SecurityGroupSpec,
    ) -> (Vec<Vec<IpAddr>>, bool) {
        let (mut lists, mut room, mut is_cut) = (Vec::new(), SECURITY_PEERS_MAX, false);
        for selector in spec.peer_selectors() {
            let ports = self.vms_selected_by(project, selector).flat_map(|vm| &vm.status.ports);
            let mut addresses = ports.flat_map(|port| port.addresses.iter().copied());
            let list: Vec<_> = addresses.by_ref().take(room).collect();
            room -= list.len();
            is_cut |= addresses.next().is_some();
            lists.push(list);
        }
        (lists, is_cut)
    }

    /// Explains why `group` is not fully in force.
    pub fn security_group_warnings(&self, group: &SecurityGroup) -> Vec<String> {
        let mut vms = self.vms_selected_by(&group.meta.project, &group.spec.selector);
        let unfiltered = vms.find(|vm| vm.status.ports.len() < vm.spec.networks.len());
        let unfiltered = unfiltered
            .map(|vm| format!("{vm} has a NIC outside managed networks, which is not filtered"));
        let cut = self.security_peers(&group.meta.project, &group.spec).1.then(|| {
            format!("the label rules allow only their first {SECURITY_PEERS_MAX} addresses")
        });
        unfiltered.into_iter().chain(cut).collect()
    }

    /// Whether the security groups of `vm`, if it has any, let every client use `forward`.
    pub(crate) fn admits_anyone(&self, vm: &Vm, forward: &DesiredForward) -> bool {
        let protocol = match forward.protocol {
            ForwardProtocol::Tcp => RuleProtocol::Tcp,
            ForwardProtocol::Udp => RuleProtocol::Udp,
        };
        let is_open = |rule: &SecurityRule| {
            [RuleProtocol::Any, protocol].contains(&rule.protocol)
                && rule.port.is_none_or(|first| {
                    (first..=rule.end_port.unwrap_or(first)).contains(&forward.port)
                })
                && rule
                    .cidr
                    .is_none_or(|cidr| cidr.prefix_len() == 0 && cidr.contains(forward.address))
                && rule.selector.is_none()
        };
        let groups = self.resources.security_groups.with_key(&vm.meta.project);
        let mut own =
            groups.filter(|it| vm.is_selected_by(&it.meta.project, &it.spec.selector)).peekable();
        own.peek().is_none() || own.flat_map(|group| &group.spec.ingress).any(is_open)
    }

    pub(crate) fn desired_firewall(&self, host: HostId) -> DesiredFirewall {
        let mut firewall = DesiredFirewall::default();
        let groups = &self.resources.security_groups;
        if groups.is_empty() {
            return firewall;
        }
        let vms: Vec<&Vm> =
            self.served_vms(host).into_iter().filter(|vm| !vm.status.ports.is_empty()).collect();
        let projects: BTreeSet<&Name> = vms.iter().map(|vm| &vm.meta.project).collect();
        for group in projects.into_iter().flat_map(|project| groups.with_key(project)) {
            let (project, spec) = (&group.meta.project, &group.spec);
            let mut selected = BTreeSet::new();
            for vm in vms.iter().filter(|vm| vm.is_selected_by(project, &spec.selector)) {
                let id = vm.meta.id;
                selected.insert(id);
                firewall.restricted_ingress.insert(id);
                firewall.restricted_egress.extend(spec.egress.is_some().then_some(id));
                firewall.migrated.extend(vm.status.migrated_at.is_some().then_some(id));
            }
            if !selected.is_empty() {
                firewall.groups.push(DesiredSecurityGroup {
                    id: group.meta.id,
                    name: group.meta.name.clone(),
                    spec: spec.clone(),
                    vms: selected,
                    peers: self.security_peers(project, spec).0,
                });
            }
        }
        firewall
    }

    /// Leaves out security groups if the projects of one host together exceed a frame.
    pub(crate) fn fit_firewall(mut set: DesiredSet) -> DesiredSet {
        if !set.firewall.groups.is_empty() {
            let bytes = tagged::encoded_len(&set) + FRAME_RESERVE_BYTES;
            if bytes > FRAME_BYTES_MAX {
                set.firewall.shrink_by(bytes - FRAME_BYTES_MAX);
            }
        }
        set
    }
}

impl Vm {
    pub(crate) fn is_selected_by(&self, project: &Name, selector: &Labels) -> bool {
        self.meta.project == *project && selector.first_missing_in(&self.meta.labels).is_none()
    }
}
