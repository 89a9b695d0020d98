//! The steps of rolling reboots and system updates that concern the hosts' VMs and sites.

use std::collections::BTreeSet;

use novacron_protocol::cluster::upgrade::{
    Upgrade, UpgradeNode, UpgradeNodeId, UpgradeNodeState as NodeState, UpgradePhase,
};
use novacron_protocol::{Digest, HostId, OperationId};
use uuid::Builder;

use super::enter;
use crate::apply::transaction::Transaction;
use crate::constraints::upgrade::{assign_site_waves, is_serving};
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::event::EventKind;
use crate::resources::host::REBOOT_CORDON;

impl Transaction<'_> {
    /// Begins to empty the hosts that go next.
    pub(super) fn drain_for_reboot(&mut self, upgrade: &mut Upgrade) {
        let next = BTreeSet::from_iter(upgrade.next_nodes().iter().map(|node| node.id));
        for index in 0..upgrade.nodes.len() {
            let id = upgrade.nodes[index].id;
            let (UpgradeNodeId::Host(host), true) = (id, next.contains(&id)) else { continue };
            let drained = self.drain_one(upgrade, host);
            let is_system = upgrade.request.system;
            let node = &mut upgrade.nodes[index];
            if is_system && drained.is_ok() {
                // They must work afterwards, also if they have moved to a host that was updated before.
                node.running_vms =
                    self.vms_on(host).filter(|vm| is_serving(vm)).map(|vm| vm.meta.id).collect();
                node.has_kvm =
                    self.host(host).and_then(|it| it.platform()).is_some_and(|it| it.kvm);
            }
            match drained {
                Err(rejection) if upgrade.request.reboot => {
                    return self.fail_upgrade(upgrade, rejection.message);
                }
                Err(rejection) => {
                    (node.state, node.reason) = (NodeState::Skipped, Some(rejection.message));
                }
                Ok(_) => node.state = NodeState::Draining,
            }
        }
        enter(upgrade, UpgradePhase::Draining);
    }

    fn drain_one(&mut self, upgrade: &Upgrade, id: HostId) -> ApplyResult {
        let host = self.require_host(id)?;
        let reason = host.spec.cordon.clone().unwrap_or_else(|| REBOOT_CORDON.to_owned());
        let is_alone = host.site().is_some_and(|site| self.site_hosts(site).count() == 1);
        // The drain could only fail, and a cordon would keep every new VM out of the site.
        if is_alone && upgrade.request.stop_vms {
            return Ok(Outcome::Done);
        }
        let seed = Digest::of(&[&upgrade.id.as_bytes()[..], &id.as_bytes()[..]].concat());
        let random = seed.0.first_chunk().expect("a digest has 32 bytes");
        let operation = Builder::from_unix_timestamp_millis(self.clock.0, random).into_uuid();
        self.drain_host(id, &reason, 0, OperationId::from_uuid(operation))
    }

    /// Counts a failed migration from `host` against the system update, if its destination may have been updated.
    pub(crate) fn note_failed_migration(&mut self, host: HostId, failure: &str) {
        let Some(mut upgrade) = self.open_upgrade().filter(|it| it.request.system).cloned() else {
            return;
        };
        let (id, nodes) = (UpgradeNodeId::Host(host), &mut upgrade.nodes);
        let Some(at) =
            nodes.iter().position(|node| node.id == id && node.state == NodeState::Draining)
        else {
            return;
        };
        if nodes.iter().any(|node| node.state == NodeState::Done && node.site == nodes[at].site) {
            let reason =
                format!("a VM cannot migrate since its site was partly updated: {failure}");
            (nodes[at].state, nodes[at].reason) = (NodeState::Failed, Some(reason));
            self.end_reboot_cordon(id);
            self.store_upgrade(upgrade);
        }
    }

    /// Moves the current wave's nodes from one state to another, and lets them take VMs again.
    pub(super) fn release_wave(&mut self, upgrade: &mut Upgrade, from: NodeState, to: NodeState) {
        let (wave, has_cordons) = (upgrade.wave, upgrade.request.reboots_hosts());
        for node in upgrade.nodes.iter_mut().filter(|node| node.wave == wave && node.state == from)
        {
            (node.state, node.running_vms) = (to, Vec::new());
            if has_cordons {
                self.end_reboot_cordon(node.id);
            }
        }
    }

    pub(super) fn end_reboot_cordon(&mut self, node: UpgradeNodeId) {
        let UpgradeNodeId::Host(id) = node else { return };
        if self.host(id).is_some_and(|host| host.spec.cordon.as_deref() == Some(REBOOT_CORDON)) {
            // The host exists, so this cannot fail.
            let _ = self.set_cordon(id, None);
        }
    }

    /// Goes on to the next hosts of a system update, or ends it.
    pub(super) fn advance_system_update(&mut self, upgrade: &mut Upgrade) {
        let failed = upgrade.nodes.iter().filter(|node| upgrade.has_failed(node));
        let harmed = BTreeSet::from_iter(failed.map(|node| node.site.clone()));
        for node in upgrade.nodes.iter_mut().filter(|node| node.state == NodeState::Pending) {
            if harmed.contains(&node.site) {
                let reason = "another host of its site has failed".to_owned();
                (node.state, node.reason) = (NodeState::Skipped, Some(reason));
            }
        }
        let count =
            |nodes: &[UpgradeNode], state| nodes.iter().filter(|it| it.state == state).count();
        let [done, current] =
            [NodeState::Done, NodeState::UpToDate].map(|it| count(&upgrade.nodes, it));
        // Until a host has succeeded, only the first wave's share of the sites may try.
        if done == 0 {
            assign_site_waves(&mut upgrade.nodes, &upgrade.request);
        }
        let left = upgrade.nodes.len() - done - current;
        if let Some(next) = upgrade.nodes.iter().find(|node| node.state == NodeState::Pending) {
            upgrade.wave = next.wave;
            enter(upgrade, UpgradePhase::Preparing);
        } else if done + current == 0 {
            self.fail_upgrade(upgrade, "no host could be updated".to_owned());
        } else {
            enter(upgrade, UpgradePhase::Done);
            let message = format!(
                "system update finished: {done} host(s) updated, {current} up to date, {left} not updated"
            );
            self.emit(EventKind::UpgradeFinished, None, message);
        }
    }
}
