//! Synchronous replicas: a model of DRBD, and the agent's loops around the real stale-copy rule.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::resources::pool::StoragePoolSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::storage::pool::{PoolBackend, PoolSettings};
use novacron_protocol::storage::replica::ReplicationSide;
use novacron_protocol::vm::DiskOrigin;
use novacron_protocol::{Name, ObjectId, VmId};
use uuid::Uuid;

use super::DataWorld;
use super::files::StoredReplica;
use super::ledger::{Content, name_of};
use crate::checks::{Invariant, Violation};

/// What a host's kernel knows, and forgets with a power cut.
#[derive(Debug, Default)]
pub(super) struct DrbdState {
    links: BTreeMap<VmId, DrbdLink>,
    /// The replicas on this host that have been up to date since they were connected.
    intact: BTreeSet<VmId>,
    /// Until this time, the network of the replicas is down. The agents have another one.
    down_until: Duration,
}

#[derive(Debug, Clone, Copy)]
struct DrbdLink {
    peer: usize,
    /// The disk's content after the last write through DRBD.
    content: Content,
    is_connected: bool,
    holds_writes: bool,
}

pub(super) fn pool_name() -> Name {
    "thin".parse().expect("the name is valid")
}

pub(super) fn create_pool() -> Command {
    let settings = PoolSettings::new(PoolBackend::Zfs { dataset: "tank".to_owned() });
    let id = ObjectId::from_uuid(Uuid::from_u128(2));
    Command::create(Manifest::new(id, pool_name(), StoragePoolSpec::new(settings)))
}

impl DataWorld {
    /// Runs the kernel and the agent of host `node` for all its VMs.
    pub(super) fn step_sync(&mut self, node: usize) {
        if self.now() < self.case.quiet_at() && self.rng.chance(4) {
            self.hosts[node].drbd.down_until = self.now() + Duration::from_secs(self.rng.below(60));
        }
        for vm in Vec::from_iter(self.hosts[node].files.vms()) {
            self.check_link(node, vm);
            self.keep_in_sync(node, vm);
        }
        let host = &mut self.hosts[node];
        host.drbd.links.retain(|vm, _| host.files.content(*vm).is_some());
        host.drbd.intact.retain(|vm| host.files.replicas.contains_key(vm));
    }

    /// Tells the agent of `node` about its replicas. The scenario has no BMCs, to which their links matter.
    pub(super) fn report_intact(&mut self, node: usize) {
        let host = &mut self.hosts[node];
        if let Some((core, _)) = host.machine.parts() {
            core.handle_intact_replicas(
                self.ledger.now,
                &host.drbd.intact.iter().map(|vm| (*vm, false)).collect(),
            );
        }
    }

    /// Lets the guest of `vm` write once, unless its writes are held.
    pub(super) fn write_through_drbd(&mut self, node: usize, vm: VmId) -> Result<(), Violation> {
        self.check_link(node, vm);
        let link = self.hosts[node].drbd.links.get(&vm).copied();
        if link.is_some_and(|it| it.holds_writes && !it.is_connected) {
            return Ok(());
        }
        self.write(node, vm)?;
        let content = self.hosts[node].files.content(vm).unwrap_or_default();
        self.hosts[node].drbd.links.entry(vm).and_modify(|it| it.content = content);
        let peer = link.filter(|it| it.is_connected).map(|it| &mut self.hosts[it.peer]);
        match peer.and_then(|it| it.files.replicas.get_mut(&vm)) {
            Some(replica) => replica.content = content,
            None => _ = self.ledger.unreplicated.insert(vm),
        }
        Ok(())
    }

    /// Checks that host `node` has taken over no VM whose synchronous replica lacks a write.
    pub(super) fn check_takeovers(&self, node: usize) -> Result<(), Violation> {
        let host = &self.hosts[node];
        let Some(core) = host.machine.core() else { return Ok(()) };
        let is_stale = |vm: &VmId| {
            core.vm(*vm)
                .is_some_and(|(it, _)| it.spec.is_synchronous() && it.origin == DiskOrigin::Replica)
                && host.files.replicas.contains_key(vm)
                && self.ledger.unreplicated.contains(vm)
        };
        core.unconfirmed_takeovers().find(is_stale).map_or(Ok(()), |vm| {
            Err(Invariant::NoStalePromotion.violated(format!(
                "h{} takes {} over",
                node + 1,
                name_of(vm)
            )))
        })
    }

    fn check_link(&mut self, node: usize, vm: VmId) {
        let Some(link) = self.hosts[node].drbd.links.get(&vm).copied() else { return };
        let is_connected = link.is_connected
            && self.can_connect(node, link.peer)
            && self.hosts[link.peer].drbd.intact.contains(&vm);
        let has_failed = self.now() < self.case.quiet_at() && self.rng.chance(1);
        let is_replaced = self.hosts[node].files.content(vm) != Some(link.content);
        // A failed disk on the replica's side and a replaced one on the VM's side hold no write.
        if is_connected && (has_failed || is_replaced) {
            self.hosts[link.peer].drbd.intact.remove(&vm);
        }
        let holds_writes = link.holds_writes && !is_replaced && !(is_connected && has_failed);
        let is_connected = is_connected && !has_failed && !is_replaced;
        self.hosts[node].drbd.links.insert(vm, DrbdLink { is_connected, holds_writes, ..link });
    }

    fn can_connect(&self, node: usize, peer: usize) -> bool {
        [node, peer]
            .iter()
            .all(|it| !self.hosts[*it].is_cut_off && self.now() >= self.hosts[*it].drbd.down_until)
    }

    fn keep_in_sync(&mut self, node: usize, vm: VmId) -> Option<()> {
        let (now, host) = (self.ledger.now, &mut self.hosts[node]);
        let (core, _) = host.machine.parts()?;
        let job = core.sync_job(vm).filter(|job| job.vm.spec.is_synchronous())?;
        let wanted = job.peer.filter(|_| job.owns_disks).zip(job.ticket);
        let Some(link) = host.drbd.links.get(&vm).copied() else {
            let ((peer, _), _) = wanted.filter(|_| !job.is_offered)?;
            return self.connect_replica(node, vm, self.node_of(peer), job.vm.spec.ha.fails_over());
        };
        if !link.is_connected {
            core.handle_replica_lost(now, vm, false).then(|| host.drbd.links.remove(&vm));
            return None;
        }
        let ((peer, _), ticket) = wanted?;
        if self.node_of(peer) == link.peer {
            self.hosts[node].machine.parts()?.0.handle_replica_current(vm, ticket);
        } else if !job.is_offered {
            self.hosts[node].drbd.links.remove(&vm);
        }
        Some(())
    }

    fn connect_replica(
        &mut self,
        node: usize,
        vm: VmId,
        peer: usize,
        holds_writes: bool,
    ) -> Option<()> {
        let expected = ReplicationSide::Receiver { from: Some(self.hosts[node].machine.id) };
        (self.can_connect(node, peer) && self.hosts[peer].replication_side(vm) == Some(&expected))
            .then_some(())?;
        let (content, at) =
            (self.hosts[node].files.content(vm)?, self.hosts[node].clock.timestamp(self.now()));
        self.hosts[peer].files.store_replica(vm, StoredReplica { content, at }, &mut self.ledger);
        self.hosts[peer].drbd.intact.insert(vm);
        self.hosts[node]
            .drbd
            .links
            .insert(vm, DrbdLink { peer, content, is_connected: true, holds_writes });
        self.ledger.unreplicated.remove(&vm);
        Some(())
    }
}
