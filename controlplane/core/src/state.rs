//! The replicated state: all placement truth, as one value.
//!
//! Every map is persistent, so [`Clone`] is O(1) and a reader never waits for a writer. What is in
//! [`Index`] is derived from the rest; `snapshot` rebuilds it, and a test compares.

pub mod idempotency;
pub mod selection;
pub mod snapshot;

use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use novacron_protocol::storage::replica::DesiredReplica;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{DesiredSet, MacAddress, TargetState, VmState};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{
    ClusterId, HostId, ImageId, LogIndex, MemberId, Millis, Name, OperationId, Timestamp, TokenId,
    UserId, VmId, VolumeId,
};

use crate::apply::merged;
use crate::command::RequestKey;
use crate::outcome::ApplyResult;
use crate::resources::cluster::Disarmed;
use crate::resources::event::EventLog;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::image::Image;
use crate::resources::member::{Member, MemberRole};
use crate::resources::operation::Operation;
use crate::resources::restore::RestoreInfo;
use crate::resources::token::Token;
use crate::resources::user::User;
use crate::resources::vm::replica::Replica;
use crate::resources::vm::{ObservedState, Vm};
use crate::state::idempotency::RequestLog;
use crate::store::table::Table;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The last entry applied, also the version of this value.
    pub(crate) applied: LogIndex,
    /// The latest time stamped into a command; never goes back.
    pub(crate) clock: Timestamp,
    pub(crate) cluster: Option<ClusterIdentity>,
    pub(crate) version: Version,
    pub(crate) members: OrdMap<MemberId, Member>,
    /// Ids of members are never used again.
    pub(crate) last_member: MemberId,
    /// Members silent for so long are taken out by the leader itself; `None` leaves that to people.
    pub(crate) remove_dead_after: Option<Millis>,
    pub(crate) hosts: Table<HostId, Host>,
    pub(crate) vms: Table<VmId, Vm>,
    pub(crate) images: OrdMap<ImageId, Image>,
    pub(crate) tokens: OrdMap<TokenId, Token>,
    /// Tokens with which one known host comes back, and that host.
    pub(crate) returns: OrdMap<TokenId, HostId>,
    pub(crate) users: OrdMap<UserId, User>,
    pub(crate) operations: Table<OperationId, Operation>,
    /// Finished operations by age, to forget the oldest.
    pub(crate) finished: OrdSet<(LogIndex, OperationId)>,
    pub(crate) events: EventLog,
    pub(crate) requests: RequestLog,
    /// Hosts and members whose certificates are no longer good, since when.
    pub(crate) revoked: OrdMap<Peer, Timestamp>,
    /// Hosts that came back, since when: their certificates from before are no longer good.
    pub(crate) rejoined: OrdMap<HostId, Timestamp>,
    /// Set when this state came from a backup.
    pub(crate) last_restore: Option<RestoreInfo>,
    /// Set while silent hosts are left alone.
    pub(crate) disarmed: Option<Disarmed>,
    pub(crate) index: Index,
}

/// What is derived from the rest, for speed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Index {
    pub(crate) vms_by_name: OrdMap<Name, VmId>,
    pub(crate) hosts_by_name: OrdMap<Name, HostId>,
    pub(crate) images_by_name: OrdMap<Name, ImageId>,
    pub(crate) vms_by_host: OrdMap<HostId, OrdSet<VmId>>,
    /// VMs by the stem of their name: siblings, to be kept apart.
    pub(crate) vms_by_stem: OrdMap<String, OrdSet<VmId>>,
    pub(crate) vms_by_label: OrdMap<(String, String), OrdSet<VmId>>,
    pub(crate) vms_by_standing: OrdMap<Option<VmState>, OrdSet<VmId>>,
    /// VMs by the addresses that somebody chose for their network cards. Domains that were adopted may share one.
    pub(crate) vms_by_address: OrdMap<MacAddress, OrdSet<VmId>>,
    /// VMs whose disks are copied to other hosts, and those that each host keeps or is to keep copies of.
    pub(crate) replicated: OrdSet<VmId>,
    pub(crate) vms_by_replica: OrdMap<HostId, OrdSet<VmId>>,
    /// VMs that wait for a host.
    pub(crate) unplaced: OrdSet<VmId>,
    /// Open operations.
    pub(crate) open: OrdSet<OperationId>,
    /// The open operation of a VM; at most one.
    pub(crate) open_by_vm: OrdMap<VmId, OperationId>,
}

#[derive(Debug, Clone, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct ClusterIdentity {
    pub id: ClusterId,
    pub name: Name,
    pub created_at: Timestamp,
}

/// Members that vote, as far as the leader hears them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VoterCount {
    pub all: usize,
    pub reachable: usize,
}

impl VoterCount {
    /// Whether they can decide anything.
    pub fn has_quorum(self) -> bool {
        self.reachable > self.all / 2
    }
}

impl State {
    /// The last entry applied.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The latest time any command carried.
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// The cluster's version, which all members speak ([`crate::controllers::upgrade`]).
    pub fn version(&self) -> Version {
        self.version
    }

    /// `None` before the first command.
    pub fn cluster(&self) -> Option<&ClusterIdentity> {
        self.cluster.as_ref()
    }

    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    /// After which silence the leader takes a member out by itself, if it may.
    pub fn remove_dead_after(&self) -> Option<Millis> {
        self.remove_dead_after
    }

    /// Who votes when `id` is gone.
    pub fn voters_without(&self, id: MemberId) -> VoterCount {
        let stays = |member: &&Member| member.role == MemberRole::Voter && member.id != id;
        let mut voters = VoterCount::default();
        for member in self.members.values().filter(stays) {
            voters.all += 1;
            voters.reachable += usize::from(member.unreachable_since.is_none());
        }
        voters
    }

    pub fn hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts.values()
    }

    pub fn host(&self, id: HostId) -> Option<&Host> {
        self.hosts.get(&id)
    }

    pub fn host_by_name(&self, name: &Name) -> Option<&Host> {
        self.index.hosts_by_name.get(name).and_then(|id| self.hosts.get(id))
    }

    pub fn vms(&self) -> impl Iterator<Item = &Vm> {
        self.vms.values()
    }

    /// VMs after `id` in id order, for pages.
    pub fn vms_after(&self, id: Option<VmId>) -> impl Iterator<Item = &Vm> {
        use std::ops::Bound::{Excluded, Unbounded};
        let from = id.map_or(Unbounded, Excluded);
        self.vms.values_from(from)
    }

    pub fn vm(&self, id: VmId) -> Option<&Vm> {
        self.vms.get(&id)
    }

    pub fn vm_by_name(&self, name: &Name) -> Option<&Vm> {
        self.index.vms_by_name.get(name).and_then(|id| self.vms.get(id))
    }

    /// VMs that `host` has anything of, by id: those placed there, and those that come or have left.
    pub fn vms_on(&self, host: HostId) -> impl Iterator<Item = &Vm> {
        let ids = self.index.vms_by_host.get(&host).into_iter().flatten();
        ids.filter_map(|id| self.vms.get(id))
    }

    /// VMs whose disks should be copied to other hosts, by id.
    pub fn replicated(&self) -> impl Iterator<Item = &Vm> {
        self.index.replicated.iter().filter_map(|id| self.vms.get(id))
    }

    /// VMs that `host` keeps a copy of, or is to keep one, by id.
    pub fn replicas_on(&self, host: HostId) -> impl Iterator<Item = &Vm> {
        let ids = self.index.vms_by_replica.get(&host).into_iter().flatten();
        ids.filter_map(|id| self.vms.get(id))
    }

    /// What VMs and copies of VMs take from `host` together. Its [`Host::allocated`] is the same, kept up to date.
    pub fn usage_of(&self, host: HostId) -> ResourceUsage {
        let vms = self.vms_on(host).map(Vm::usage);
        let replicas = self.replicas_on(host).filter_map(|vm| vm.replicas.0.on(host));
        let all = vms.chain(replicas.map(Replica::usage));
        all.fold(ResourceUsage::default(), |sum, usage| sum.plus(&usage))
    }

    /// VMs that wait for a host, oldest first (ids sort by age).
    pub fn unplaced(&self) -> impl Iterator<Item = &Vm> {
        self.index.unplaced.iter().filter_map(|id| self.vms.get(id))
    }

    /// All disks that no VM has, each with the host that keeps it, by id.
    pub fn volumes(&self) -> BTreeMap<VolumeId, (&Host, &Volume)> {
        let mut all = BTreeMap::new();
        for host in self.hosts.values() {
            let volumes = host.inventory.iter().flat_map(|inventory| &inventory.volumes);
            all.extend(volumes.map(|volume| (volume.id, (host, volume))));
        }
        all
    }

    /// A disk that no VM has, with the host that keeps it.
    pub fn volume(&self, id: VolumeId) -> Option<(&Host, &Volume)> {
        self.hosts.values().find_map(|host| Some((host, host.volume(id)?)))
    }

    /// What is known of a VM now.
    pub fn observed(&self, vm: &Vm) -> ObservedState {
        vm.observed(vm.host.and_then(|host| self.hosts.get(&host)))
    }

    pub fn images(&self) -> impl Iterator<Item = &Image> {
        self.images.values()
    }

    pub fn image(&self, id: ImageId) -> Option<&Image> {
        self.images.get(&id)
    }

    pub fn image_by_name(&self, name: &Name) -> Option<&Image> {
        self.index.images_by_name.get(name).and_then(|id| self.images.get(id))
    }

    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values()
    }

    pub fn token(&self, id: TokenId) -> Option<&Token> {
        self.tokens.get(&id)
    }

    pub fn users(&self) -> impl Iterator<Item = &User> {
        self.users.values()
    }

    pub fn user(&self, id: UserId) -> Option<&User> {
        self.users.get(&id)
    }

    pub fn operations(&self) -> impl DoubleEndedIterator<Item = &Operation> {
        self.operations.values()
    }

    pub fn operation(&self, id: OperationId) -> Option<&Operation> {
        self.operations.get(&id)
    }

    /// Operations that have not ended, oldest first.
    pub fn open_operations(&self) -> impl Iterator<Item = &Operation> {
        self.index.open.iter().filter_map(|id| self.operations.get(id))
    }

    /// The open operation on a VM; at most one.
    pub fn open_operation_of(&self, vm: VmId) -> Option<&Operation> {
        self.index.open_by_vm.get(&vm).and_then(|id| self.operations.get(id))
    }

    /// Why silent hosts are left alone; `None` when they are not.
    pub fn disarmed(&self) -> Option<&Disarmed> {
        self.disarmed.as_ref()
    }

    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// The first answer to a request, if it is still kept; a refusal when its key came with another.
    pub fn cached_response(&self, request: &RequestKey) -> Option<ApplyResult> {
        self.requests.replay(request)
    }

    /// Hosts and members whose certificates are no longer good.
    pub fn revoked(&self) -> impl Iterator<Item = &Peer> {
        self.revoked.keys()
    }

    /// The one host that comes back with this token; `None` for a token for newcomers.
    pub fn rejoining_host(&self, token: TokenId) -> Option<HostId> {
        self.returns.get(&token).copied()
    }

    /// Hosts that came back, since when: certificates from before are no longer good.
    pub fn rejoined(&self) -> impl Iterator<Item = (HostId, Timestamp)> {
        self.rejoined.iter().map(|(host, at)| (*host, *at))
    }

    /// How this state came back from a backup, if it ever did.
    pub fn last_restore(&self) -> Option<&RestoreInfo> {
        self.last_restore.as_ref()
    }

    /// Whether a VM that waits for a host may be on one that was not asked since the restoration: it
    /// was there before, and may have been placed after the backup.
    pub fn may_run_already(&self, vm: &Vm) -> bool {
        self.last_restore.is_some_and(|last_restore| vm.created_at < last_restore.at)
            && vm.host.is_none()
            && self.hosts.values().any(|host| host.needs_resync)
    }

    /// Everything `host` should have, or `None` when there is no such host, or when it is not known
    /// what it has.
    pub fn desired_set(&self, host: HostId) -> Option<DesiredSet> {
        let host = self.hosts.get(&host).filter(|host| !host.needs_resync)?;
        let vms = merged(self.vms_on(host.id).map(|vm| vm.desired_on(host.id)), &host.leftovers);
        let (generation, disarmed) = (host.generation, self.disarmed.is_some());
        let involved = self.vms_on(host.id).chain(self.replicas_on(host.id));
        let mut replicas: Vec<DesiredReplica> =
            involved.filter_map(|vm| vm.desired_replica(host.id)).collect();
        // One that comes to where its copy is counts on both sides.
        replicas.sort_unstable_by_key(|replica| replica.vm);
        replicas.dedup();
        Some(DesiredSet { generation, disarmed, vms, replicas })
    }

    /// Whether a majority of the voters hold every blob of `image`.
    pub fn is_image_safe(&self, image: &Image) -> bool {
        let voters = self.members.values().filter(|member| member.role == MemberRole::Voter);
        let (mut all, mut holding) = (0, 0);
        for voter in voters {
            all += 1;
            holding += usize::from(image.holders.contains(&voter.id));
        }
        holding > all / 2
    }

    /// How many siblings of `vm` are on each host, or on their way there: VMs whose names differ only
    /// in their number.
    pub(crate) fn siblings(&self, vm: &Vm) -> BTreeMap<HostId, u32> {
        let siblings = self.index.vms_by_stem.get(stem(&vm.name)).into_iter().flatten();
        let others = siblings.filter(|id| **id != vm.id).filter_map(|id| self.vms.get(id));
        let mut counts = BTreeMap::new();
        for host in others.filter_map(Vm::destination) {
            *counts.entry(host).or_default() += 1;
        }
        counts
    }

    /// Counts a VM as placed, in a plan that is thrown away.
    pub(crate) fn assume_placed(&mut self, id: VmId, host_id: HostId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.host = Some(host_id);
        let usage = vm.usage();
        let freed = vm.replicas.0.on(host_id).map(Replica::usage).unwrap_or_default();
        vm.replicas.0.remove(host_id);
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.minus(&freed).plus(&usage);
        }
    }

    /// Counts a copy of `vm` on a host, in a plan that is thrown away.
    pub(crate) fn assume_replica(&mut self, vm: &Vm, host_id: HostId) {
        let usage = ResourceUsage { disk: vm.usage().disk, ..ResourceUsage::default() };
        let before = vm.replicas.0.on(host_id).map(Replica::usage).unwrap_or_default();
        if let Some(host) = self.hosts.get_mut(&host_id) {
            host.allocated = host.allocated.minus(&before).plus(&usage);
        }
    }

    /// Whether some VM is made from `image`.
    pub(crate) fn image_user(&self, image: ImageId) -> Option<&Vm> {
        let uses = |vm: &&Vm| vm.spec.image == image || vm.spec.iso == Some(image);
        self.vms.values().filter(|vm| vm.target != TargetState::Absent).find(uses)
    }
}

impl Index {
    /// A VM stands elsewhere than `before`.
    pub(crate) fn restand(&mut self, vm: &Vm, before: Option<VmState>) {
        let now = vm.indexed_state();
        if now != before {
            leave(&mut self.vms_by_standing, &before, vm.id);
            self.vms_by_standing.entry(now).or_default().insert(vm.id);
        }
    }

    /// Enters a VM under its name, its labels, its addresses and its standing.
    pub(crate) fn insert_vm(&mut self, vm: &Vm) {
        for (key, value) in vm.spec.labels.iter() {
            let label = (key.to_owned(), value.to_owned());
            self.vms_by_label.entry(label).or_default().insert(vm.id);
        }
        for address in vm.mac_addresses() {
            self.vms_by_address.entry(address).or_default().insert(vm.id);
        }
        if vm.spec.replicate.is_some() {
            self.replicated.insert(vm.id);
        }
        self.vms_by_standing.entry(vm.indexed_state()).or_default().insert(vm.id);
        self.vms_by_name.insert(vm.name.clone(), vm.id);
        self.vms_by_stem.entry(stem(&vm.name).to_owned()).or_default().insert(vm.id);
    }

    pub(crate) fn remove_vm(&mut self, vm: &Vm) {
        for (key, value) in vm.spec.labels.iter() {
            leave(&mut self.vms_by_label, &(key.to_owned(), value.to_owned()), vm.id);
        }
        for address in vm.mac_addresses() {
            leave(&mut self.vms_by_address, &address, vm.id);
        }
        self.replicated.remove(&vm.id);
        leave(&mut self.vms_by_standing, &vm.indexed_state(), vm.id);
        self.vms_by_name.remove(&vm.name);
        leave(&mut self.vms_by_stem, stem(&vm.name), vm.id);
    }
}

/// Takes a VM out of those under `key`; the last one takes the key along.
pub(crate) fn leave<K, Q>(sets: &mut OrdMap<K, OrdSet<VmId>>, key: &Q, vm: VmId)
where
    K: Ord + Clone + std::borrow::Borrow<Q>,
    Q: Ord + ?Sized,
{
    if let Some(ids) = sets.get_mut(key) {
        ids.remove(&vm);
        if ids.is_empty() {
            sets.remove(key);
        }
    }
}

/// A name without its number: `web-12` and `web-13` are siblings.
fn stem(name: &Name) -> &str {
    name.as_str().trim_end_matches(|c: char| c.is_ascii_digit()).trim_end_matches('-')
}
