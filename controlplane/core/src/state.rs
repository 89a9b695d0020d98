//! The cluster state that Raft replicates, and queries on it.
//!
//! All collections are copy-on-write, so [`Clone`] is O(1) and readers never block the writer.

mod access;
mod activity;
mod alert;
mod backup;
mod backup_keys;
pub mod blueprint;
mod cloud;
mod cluster_move;
mod cost;
pub mod credentials;
mod digest;
pub(crate) mod encryption;
pub mod group;
mod host_authority;
mod idempotency;
mod import;
mod network;
mod peer;
mod policy;
mod pool;
mod power;
mod project;
pub(crate) mod quota;
mod recovery;
pub mod references;
mod repository;
mod reservation;
mod revocation;
mod schedule;
pub mod sealed;
pub mod selection;
mod site;
mod site_access;
mod site_credential;
pub mod snapshot;
mod standby;
mod trash;

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::{OrdMap, Vector};
use novacron_protocol::cluster::upgrade::Upgrade;
use novacron_protocol::encoding::tagged::is_default;
use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaStatus, ReplicationSide,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::Version;
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{
    ClusterId, HostId, ImageId, LogIndex, MemberId, Millis, Name, ObjectId, OperationId, Timestamp,
    TokenId, UserId, VmId, VolumeId,
};
use serde::{Deserialize, Serialize};

use self::backup_keys::BackupKeyLedger;
use self::idempotency::RequestLog;
pub(crate) use self::site::TakeoverNews;
use crate::audit::AuditLog;
use crate::command::RequestKey;
use crate::outcome::ApplyResult;
use crate::resources::ResourceId;
use crate::resources::alert::AlertState;
use crate::resources::backup::schedule::ScheduleActivity;
use crate::resources::cluster::Disarmed;
use crate::resources::event::EventLog;
use crate::resources::federation::reservation::ReservationKey;
use crate::resources::host::{Host, HostKey, ResourceUsage};
use crate::resources::identity::login::AccessTokenKeys;
use crate::resources::identity::pki::PkiState;
use crate::resources::identity::secret::DataKey;
use crate::resources::image::Image;
use crate::resources::member::{Member, MemberRole};
use crate::resources::network::managed::NetworkLedger;
use crate::resources::operation::{Operation, OperationKey, OperationSubject, VolumeMove};
use crate::resources::restore::{RecoveryMode, RestoreInfo};
use crate::resources::scheduling::rebalance::RebalancerState;
use crate::resources::scheduling::reserve::FailoverReserve;
use crate::resources::scheduling::usage::UsageLedger;
use crate::resources::site::SiteLedger;
use crate::resources::token::Token;
use crate::resources::trash::Trash;
use crate::resources::user::User;
use crate::resources::vm::cluster_move::FinishedMove;
use crate::resources::vm::replica::Replica;
use crate::resources::vm::{ObservedState, Vm, VmKey};
use crate::resources::{Kind, Resources};
use crate::state::encryption::StorageKeyLedger;
use crate::store::{DEFAULT_PROJECT, Store};

/// All data that the members replicate with Raft.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    pub(crate) applied: LogIndex,
    pub(crate) clock: Timestamp,
    /// The highest time from which `clock` was set back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) clock_peak: Option<Timestamp>,
    pub(crate) cluster: Option<ClusterIdentity>,
    pub(crate) version: Version,
    pub(crate) resources: Resources,
    /// The highest member id assigned so far. Ids are never reused.
    pub(crate) last_member: MemberId,
    pub(crate) remove_dead_after: Option<Millis>,
    pub(crate) events: EventLog,
    pub(crate) audit: AuditLog,
    pub(crate) requests: RequestLog,
    /// Revoked hosts and members, with the time of revocation.
    pub(crate) revoked: OrdMap<Peer, Timestamp>,
    pub(crate) rejoined: OrdMap<HostId, Timestamp>,
    pub(crate) last_restore: Option<RestoreInfo>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recovery_mode: Option<RecoveryMode>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) recovery_key: Option<Arc<str>>,
    pub(crate) disarmed: Option<Disarmed>,
    pub(crate) pki: PkiState,
    pub(crate) access_token_keys: AccessTokenKeys,
    pub(crate) data_keys: OrdMap<u32, DataKey>,
    pub(crate) alerts: AlertState,
    pub(crate) rebalancer: Arc<RebalancerState>,
    pub(crate) upgrade: Option<Arc<Upgrade>>,
    pub(crate) failover_reserve: FailoverReserve,
    pub(crate) usage_ledger: UsageLedger,
    pub(crate) network_ledger: NetworkLedger,
    pub(crate) schedule_activities: OrdMap<ObjectId, Arc<ScheduleActivity>>,
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) finished_moves: OrdMap<OperationId, FinishedMove>,
    /// The latest moves to this cluster that have ended in any way, oldest first. Unlike
    /// `finished_moves`, they stay after the source has forgotten them or is no longer a peer.
    #[serde(skip_serializing_if = "Vector::is_empty")]
    pub(crate) ended_incoming_moves: Vector<(ClusterId, OperationId)>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) trash: Trash,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) sites: SiteLedger,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) backup_keys: BackupKeyLedger,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) storage_keys: StorageKeyLedger,
    /// The user who last saved each object that goes on acting by itself. A schedule has its author in its spec.
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) authors: OrdMap<ResourceId, (UserId, Name)>,
}

/// The id and name given to the cluster at initialisation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub id: ClusterId,
    pub name: Name,
    pub created_at: Timestamp,
}

/// The number of Raft voters, and how many of them the leader can reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VoterCount {
    pub all: usize,
    pub reachable: usize,
}

impl VoterCount {
    /// Whether a majority of the voters is reachable.
    pub fn has_quorum(self) -> bool {
        self.reachable > self.all / 2
    }
}

impl State {
    /// Index of the last applied log entry.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The latest timestamp of any applied command. It goes back only when it is corrected.
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// Returns the protocol version that all control-plane members use. See
    /// [`crate::controllers::upgrade`].
    pub fn version(&self) -> Version {
        self.version
    }

    /// The cluster's identity, or `None` before initialisation.
    pub fn cluster(&self) -> Option<&ClusterIdentity> {
        self.cluster.as_ref()
    }

    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// All resources of one kind.
    pub fn store<S: Kind>(&self) -> &Store<S> {
        S::store(&self.resources)
    }

    pub fn vms(&self) -> impl DoubleEndedIterator<Item = &Vm> {
        self.resources.vms.iter()
    }

    pub fn vm(&self, id: VmId) -> Option<&Vm> {
        self.resources.vms.get(id)
    }

    /// Finds a VM in the default project.
    pub fn vm_by_name(&self, name: &Name) -> Option<&Vm> {
        self.resources.vms.by_name(DEFAULT_PROJECT, name)
    }

    pub fn hosts(&self) -> impl DoubleEndedIterator<Item = &Host> {
        self.resources.hosts.iter()
    }

    /// The hosts indexed under `key`, in id order.
    pub fn hosts_with<'a>(&'a self, key: &HostKey) -> impl Iterator<Item = &'a Host> + use<'a> {
        self.resources.hosts.with_key(key)
    }

    pub fn host(&self, id: HostId) -> Option<&Host> {
        self.resources.hosts.get(id)
    }

    /// Finds a host in the default project.
    pub fn host_by_name(&self, name: &Name) -> Option<&Host> {
        self.resources.hosts.by_name(DEFAULT_PROJECT, name)
    }

    pub fn images(&self) -> impl DoubleEndedIterator<Item = &Image> {
        self.resources.images.iter()
    }

    pub fn image(&self, id: ImageId) -> Option<&Image> {
        self.resources.images.get(id)
    }

    pub fn members(&self) -> impl DoubleEndedIterator<Item = &Member> {
        self.resources.members.iter()
    }

    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.resources.members.get(id)
    }

    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &Token> {
        self.resources.tokens.iter()
    }

    pub fn token(&self, id: TokenId) -> Option<&Token> {
        self.resources.tokens.get(id)
    }

    pub fn users(&self) -> impl DoubleEndedIterator<Item = &User> {
        self.resources.users.iter()
    }

    pub fn user(&self, id: UserId) -> Option<&User> {
        self.resources.users.get(id)
    }

    pub fn operations(&self) -> impl DoubleEndedIterator<Item = &Operation> {
        self.resources.operations.iter()
    }

    pub fn operation(&self, id: OperationId) -> Option<&Operation> {
        self.resources.operations.get(id)
    }

    /// How long a control-plane member may be unreachable before it is removed automatically.
    /// `None` disables removal.
    pub fn remove_dead_after(&self) -> Option<Millis> {
        self.remove_dead_after
    }

    /// Counts the voters that would remain without member `id`.
    pub fn voters_without(&self, id: MemberId) -> VoterCount {
        let stays =
            |member: &&Member| member.status.role == MemberRole::Voter && member.meta.id != id;
        let mut voters = VoterCount::default();
        for member in self.members().filter(stays) {
            voters.all += 1;
            voters.reachable += usize::from(member.status.unreachable_since.is_none());
        }
        voters
    }

    /// The VMs assigned to `host` or migrating to or from it, in id order.
    pub fn vms_on(&self, host: HostId) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Host(host))
    }

    /// The VMs with disk replication enabled, in id order.
    pub fn replicated(&self) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Replicated)
    }

    /// The VMs that have a replica on `host`, in id order.
    pub fn replicas_on(&self, host: HostId) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::ReplicaHost(host))
    }

    /// Sums the resources reserved for all VMs and disk replicas on `host`. The result always
    /// equals the running total in the host's `status.allocated` field.
    pub fn usage_of(&self, host: HostId) -> ResourceUsage {
        let vms = self.vms_on(host).map(Vm::usage);
        let replicas = self.replicas_on(host).filter_map(|vm| vm.status.replicas.on(host));
        let all = vms.chain(replicas.map(Replica::usage));
        let reservations = self.reservations_with(ReservationKey::Host(host));
        let all = all.chain(reservations.map(|it| it.spec.usage.clone()));
        let for_peers = self.plan_replicas_on(host).filter_map(|it| Some(it.reservation()?.1));
        let all = all.chain(for_peers);
        all.fold(ResourceUsage::default(), |sum, usage| sum.plus(&usage))
    }

    /// The VMs without a host, oldest first.
    pub fn unplaced(&self) -> impl Iterator<Item = &Vm> {
        self.resources.vms.with_key(&VmKey::Unplaced)
    }

    /// All detached volumes, each with its host. That is the pool's manager for a shared volume.
    pub fn volumes(&self) -> BTreeMap<VolumeId, (&Host, &Volume)> {
        self.hosted_volumes().map(|(host, volume)| (volume.id, (host, volume))).collect()
    }

    /// Finds a detached volume and its host, or the manager of its shared pool.
    pub fn volume(&self, id: VolumeId) -> Option<(&Host, &Volume)> {
        self.hosted_volumes().find(|(_, volume)| volume.id == id)
    }

    fn hosted_volumes(&self) -> impl Iterator<Item = (&Host, &Volume)> {
        let local = self.hosts().flat_map(|host| host.volumes().map(move |volume| (host, volume)));
        self.shared_volumes().chain(local)
    }

    /// The VM whose spec claims a volume.
    pub fn volume_user(&self, id: VolumeId) -> Option<&Vm> {
        let mut claiming = self.resources.vms.with_key(&VmKey::Volume(id));
        claiming.find(|vm| vm.status.target != TargetState::Absent).or_else(|| self.restorer_of(id))
    }

    /// The host to which `vm` is assigned.
    pub fn host_of(&self, vm: &Vm) -> Option<&Host> {
        self.host(vm.status.host?)
    }

    /// The destination of the migration of `vm`, until its switchover is recorded.
    pub(crate) fn receiver_of(&self, vm: &Vm) -> Option<&Host> {
        self.host(vm.receiver()?)
    }

    /// The known state of `vm`, given the connectivity of its host.
    pub fn observed(&self, vm: &Vm) -> ObservedState {
        vm.observed(self.host_of(vm))
    }

    /// Whether a VM's migration may throttle the guest's CPUs to converge.
    pub fn auto_converges(&self, id: VmId) -> bool {
        self.vm(id).is_none_or(|vm| {
            vm.status.migration.as_ref().is_none_or(|it| it.auto_converge)
                && vm.status.cluster_move.as_ref().is_none_or(|it| it.auto_converge)
        })
    }

    /// Operations that have not ended, oldest first.
    pub fn open_operations(&self) -> impl Iterator<Item = &Operation> {
        self.resources.operations.with_key(&OperationKey::Open)
    }

    /// The open operations whose deadline is at or before `at`.
    pub(crate) fn late_operations(&self, at: Timestamp) -> impl Iterator<Item = &Operation> {
        let keys = OperationKey::due(Timestamp::ZERO)..=OperationKey::due(at);
        self.resources.operations.with_keys(keys).filter(move |it| it.spec.deadline <= at)
    }

    /// Returns the operation in progress on a VM. A VM has at most one; others may be queued.
    pub fn open_operation_of(&self, vm: VmId) -> Option<&Operation> {
        self.open_operation_on(OperationSubject::Vm(vm))
    }

    pub(crate) fn open_operation_on(&self, subject: OperationSubject) -> Option<&Operation> {
        self.resources.operations.with_key(&OperationKey::OpenOn(subject)).next()
    }

    /// The newest operation on the upgrade, the CA, the rebalancer, or a drill, recovery plan or volume.
    pub fn latest_operation_on(&self, subject: OperationSubject) -> Option<&Operation> {
        self.resources.operations.with_key(&OperationKey::On(subject)).last()
    }

    /// The running move of a volume that is not in its new pool yet.
    pub fn volume_move(&self, id: VolumeId) -> Option<&VolumeMove> {
        let operation = self.open_operation_on(OperationSubject::Volume(id))?;
        let pool = self.volume(id).map(|(_, volume)| &volume.pool);
        operation.status.volume_move.as_deref().filter(|moving| pool != Some(&moving.to))
    }

    pub(crate) fn volume_moves(&self) -> impl Iterator<Item = &VolumeMove> {
        self.open_operations().filter_map(|operation| operation.status.volume_move.as_deref())
    }

    /// The retained finished operations, in the order in which they finished.
    pub(crate) fn finished_operations(&self) -> impl DoubleEndedIterator<Item = &Operation> {
        let [first, last] = [0, u64::MAX].map(|index| OperationKey::Finished(LogIndex(index)));
        self.resources.operations.with_keys(first..=last)
    }

    /// The reason why automatic failover is suspended, if it is.
    pub fn disarmed(&self) -> Option<&Disarmed> {
        self.disarmed.as_ref()
    }

    pub fn rebalancer(&self) -> &RebalancerState {
        &self.rebalancer
    }

    /// The current or latest upgrade.
    pub fn upgrade(&self) -> Option<&Upgrade> {
        self.upgrade.as_deref()
    }

    /// The upgrade that has not ended, if there is one.
    pub fn open_upgrade(&self) -> Option<&Upgrade> {
        self.upgrade().filter(|upgrade| !upgrade.phase.has_ended())
    }

    /// The state of CA rotation.
    pub fn pki(&self) -> &PkiState {
        &self.pki
    }

    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// The result of an earlier request with the same idempotency key, if it is still retained.
    pub fn cached_response(&self, request: &RequestKey) -> Option<ApplyResult> {
        self.requests.replay(request)
    }

    /// Hosts and members whose certificates are revoked.
    pub fn revoked(&self) -> impl Iterator<Item = &Peer> {
        self.revoked.keys()
    }

    /// The host that `token` allows to rejoin. `None` for an ordinary join token.
    pub fn rejoining_host(&self, token: TokenId) -> Option<HostId> {
        self.token(token)?.spec.host
    }

    /// The latest restore from a backup or recovery from quorum loss.
    pub fn last_restore(&self) -> Option<&RestoreInfo> {
        self.last_restore.as_ref()
    }

    /// Set from a restore until an admin accepts it.
    pub fn recovery_mode(&self) -> Option<&RecoveryMode> {
        self.recovery_mode.as_ref()
    }

    /// Whether `vm` may be running although the cluster state assigns it to no host.
    ///
    /// This can happen after the control plane is restored from a backup: the VM may have been
    /// started after the backup was taken. The uncertainty ends when all hosts have reported their
    /// VMs.
    pub fn may_run_already(&self, vm: &Vm) -> bool {
        self.last_restore.is_some_and(|last_restore| vm.meta.created_at < last_restore.at)
            && vm.status.host.is_none()
            && self.hosts_with(&HostKey::NeedsResync).next().is_some()
    }

    /// Builds the desired state for `host`'s agent: its VMs and disk replicas. Returns `None` if
    /// the host is unknown or revoked, or has not reported its VMs since a restore, and in recovery mode.
    pub fn desired_set(&self, host: HostId) -> Option<DesiredSet> {
        let host = self.host(host).filter(|host| host.is_reconciled() && !host.is_revoked());
        let host = host.filter(|_| self.recovery_mode.is_none())?;
        let has_plans = host.status.site.is_some() && self.room_beside_site(host.meta.id).is_some();
        let placed = self.vms_on(host.meta.id).map(|vm| {
            let standby = vm
                .status
                .standby
                .as_ref()
                .filter(|_| has_plans && vm.status.host == Some(host.meta.id));
            DesiredVm {
                failover: standby.map(|it| it.plan.clone().into()),
                ..vm.desired_on(host.meta.id)
            }
        });
        let mut vms: Vec<_> = placed.chain(host.status.leftovers.iter().cloned()).collect();
        vms.sort_unstable_by_key(|entry| entry.id);
        let (generation, disarmed) = (host.status.generation, self.disarmed.is_some());
        let involved = self.vms_on(host.meta.id).chain(self.replicas_on(host.meta.id));
        let mut replicas: Vec<DesiredReplica> =
            involved.filter_map(|vm| vm.desired_replica(host.meta.id)).collect();
        let planned = self.plan_entries_on(host.meta.id);
        replicas.retain(|replica| planned.iter().all(|entry| entry.vm != replica.vm));
        replicas.extend(planned);
        let retained = &host.status.retained_replicas;
        replicas.retain(|replica| !retained.contains_key(&replica.vm));
        replicas.extend(retained.iter().map(|(&vm, project)| DesiredReplica {
            vm,
            side: ReplicationSide::Retain(project.clone()),
        }));
        // Remove duplicates: a VM that is migrating to its replica's host is returned by both
        // `vms_on` and `replicas_on`.
        replicas.sort_unstable_by_key(|replica| replica.vm);
        replicas.dedup();
        Some(Self::fit_firewall(DesiredSet {
            encryption: self.desired_encryption(host, &vms, &replicas),
            generation,
            disarmed,
            enrolments: self.partner_enrolments(&vms, &replicas),
            vms,
            replicas,
            site: host.status.site.as_deref().cloned().map(Box::new),
            standby: self
                .sent_standby_vms(host.meta.id)
                .into_iter()
                .filter_map(Vm::desired_on_standby)
                .collect(),
            local_changes: 0,
            pools: self.desired_pools(host),
            purges: self.desired_purges(host),
            foreign_clusters: self.foreign_trust_on(host.meta.id),
            cloud: self.desired_cloud(host),
            schedules: self.desired_schedules(host.meta.id),
            networks: self.desired_networks(host),
            revoked_hosts: self.revoked_hosts_for(host.meta.id),
            interfaces: host.spec.interfaces.clone(),
            offered_devices: (host.spec.devices.iter())
                .filter_map(|it| it.source.device_file())
                .map(str::to_owned)
                .collect(),
            firewall: self.desired_firewall(host.meta.id),
            backups: self.desired_backups(host.meta.id),
            import_sources: self.desired_sources(host),
            repositories: self
                .repositories_on(host.meta.id)
                .iter()
                .map(|(repository, projects)| self.desired_access(repository, host, projects))
                .collect(),
        }))
    }

    /// Whether a disk replica status reported by `host` changes the cluster state.
    pub(crate) fn is_replica_update(&self, host: HostId, report: &ObservedReplica) -> bool {
        if self.is_retaining_replica(host, report.vm) {
            return report.status == ReplicaStatus::Receiver(None);
        }
        if let Some((plan, member)) = self.observed_member(host, report) {
            return plan.status.member(report.vm) != Some(&member);
        }
        self.vm(report.vm).is_some_and(|vm| vm.is_replica_update(host, &report.status))
    }

    /// Whether `host` has yet to set its disk replica of `vm` aside.
    pub(crate) fn is_retaining_replica(&self, host: HostId, vm: VmId) -> bool {
        self.host(host).is_some_and(|host| host.status.retained_replicas.contains_key(&vm))
    }

    /// Whether a majority of the Raft voters store a full copy of `image`.
    pub fn is_image_safe(&self, image: &Image) -> bool {
        let voters = self.members().filter(|member| member.status.role == MemberRole::Voter);
        let (mut all, mut holding) = (0, 0);
        for voter in voters {
            all += 1;
            holding += usize::from(image.status.holders.contains(&voter.meta.id));
        }
        holding > all / 2
    }

    pub(crate) fn is_connected(&self, host: HostId) -> bool {
        self.host(host).is_some_and(Host::is_connected)
    }

    /// The name of a host for messages, or `?` if it is unknown.
    pub(crate) fn host_name(&self, id: Option<HostId>) -> String {
        id.and_then(|id| self.host(id)).map_or("?", |host| host.meta.name.as_str()).to_owned()
    }

    /// Adds `usage` to the resources reserved on `host`.
    pub(crate) fn reserve(&mut self, host: HostId, usage: &ResourceUsage) {
        let hosts = &mut self.resources.hosts;
        hosts.modify(host, self.applied, |_, it| it.allocated = it.allocated.plus(usage));
    }

    /// Subtracts `usage` from the resources reserved on `host`.
    pub(crate) fn release(&mut self, host: HostId, usage: &ResourceUsage) {
        let hosts = &mut self.resources.hosts;
        hosts.modify(host, self.applied, |_, it| it.allocated = it.allocated.minus(usage));
    }

    /// Assigns a VM to a host and reserves its resources there, so that later scheduling decisions
    /// take the VM into account. Call this only on a scratch copy of the cluster state.
    pub(crate) fn assume_placed(&mut self, id: VmId, host_id: HostId) {
        let Some(vm) = self.vm(id) else { return };
        let usage = vm.usage();
        let freed = vm.status.replicas.on(host_id).map(Replica::usage);
        self.resources.vms.modify(id, self.applied, |_, status| {
            status.host = Some(host_id);
            status.replicas.remove(host_id);
        });
        if let Some(freed) = freed {
            self.release(host_id, &freed);
        }
        self.assign_dedicated(id, host_id);
        self.reserve(host_id, &usage);
    }

    /// Reserves space on a host for a replica of the disks of `vm`, so that later scheduling
    /// decisions take the replica into account. Call this only on a scratch copy of the cluster
    /// state.
    pub(crate) fn assume_replica(&mut self, vm: &Vm, host_id: HostId) {
        let usage = vm.disk_usage();
        let before = vm.status.replicas.on(host_id).map(Replica::usage).unwrap_or_default();
        self.release(host_id, &before);
        self.reserve(host_id, &usage);
    }
}
