//! Replicates the disks of this host's VMs: one VM at a time within the site, and one across the uplink.
//!
//! [`ReplicationSchedule`] decides when each VM is due. An aborted replication leaves no files on
//! this host, and the next one reuses the data that already reached the replica host.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::replication::ReplicationSchedule;
use novacron_daemon::{Clock, clock};
use novacron_hde::delta::BaseSignature;
use novacron_hde::limits::SIGNATURE_BYTES_MAX;
use novacron_protocol::limits::REPLICA_ERROR_LEN_MAX;
use novacron_protocol::site::transfer::{TransferClass, TransferDirection};
use novacron_protocol::storage::replica::{
    ReplicaFile, ReplicaStatus, ReplicaVersion, ReplicatedDisks,
};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ByteCount, ClusterId, HostId, ObjectId, OperationId, Timestamp, VmId};
use novacron_transport::{Links, Session};
use tokio::io::AsyncWriteExt as _;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::delta;
use crate::blocking;
use crate::storage::copy::replica::ReplicaUpdate;
use crate::storage::copy::{DiskCopier, FileStamp};
use crate::transfers::{TransferSpec, Transfers};

/// A VM to replicate and its replica host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplicationJob {
    pub(crate) vm: Arc<DesiredVm>,
    /// The latest restore that was requested on this host since the agent started.
    pub(crate) local_restore: Option<OperationId>,
    pub(crate) to: HostId,
    pub(crate) address: SocketAddr,
    /// The cluster of host `to`, if it is a peer.
    pub(crate) cluster: Option<ClusterId>,
    /// Identifies the latest request for an immediate copy. Zero if there is none.
    pub(crate) request: u64,
}

/// All replication jobs of this host.
pub(crate) type ReplicationJobs = BTreeMap<VmId, ReplicationJob>;

/// The status of each VM whose last replication failed or served a request.
pub(crate) type SenderStatuses = BTreeMap<VmId, ReplicaStatus>;

#[derive(Debug, Clone)]
pub(crate) struct Replicator {
    copier: DiskCopier,
    links: Arc<Links>,
    transfers: Transfers,
    clock: Clock,
    jobs_rx: watch::Receiver<ReplicationJobs>,
    statuses: watch::Sender<SenderStatuses>,
    /// For each VM, the disk replica that this agent process sent last. If the VM's disks have not
    /// changed since then, they are not sent again.
    copied: BTreeMap<VmId, LastReplica>,
    /// Whether this is the replicator for other sites. A slow uplink must not delay the site's own replicas.
    is_remote: bool,
    /// The hosts of this cluster that have turned out to be in another site.
    remote_hosts: watch::Sender<BTreeSet<HostId>>,
}

#[derive(Debug, Clone)]
struct LastReplica {
    to: HostId,
    point: ObjectId,
    file_stamps: Vec<FileStamp>,
    files: Vec<ReplicaFile>,
}

/// Failure of one replication run.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplicationError {
    /// Another operation on the VM took priority.
    #[error("preempted by another operation")]
    Preempted,
    #[error("{0}")]
    Failed(String),
    #[error("cannot reach the replica host in the peer cluster: {0}")]
    PeerUnreachable(String),
}

/// At startup, the agent aborts disk copy jobs left by its previous process. This is the retry
/// delay if the hypervisor is unreachable.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Time for which a rejected request to start disk replication is retried. The receiving host
/// rejects it until that host has learned of the replica from the control plane and scanned its own
/// files.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
const READY_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Time allowed for the replica host to hash its copy of a disk; enough for 1 TiB on slow storage.
const SIGNATURE_TIMEOUT: Duration = Duration::from_secs(4 * 3600);
/// Timeout for sending one disk file to the host that stores the replica. A week is acceptable,
/// because the transport detects a dead connection much sooner by itself.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(7 * 86_400);
/// Size in bytes of the pipe from the delta encoder's thread to the task that sends its output.
const PIPE_BYTES: usize = 1 << 20;

impl Replicator {
    pub(crate) fn new(
        copier: DiskCopier,
        links: Arc<Links>,
        transfers: Transfers,
        clock: Clock,
        jobs_rx: watch::Receiver<ReplicationJobs>,
    ) -> Self {
        let (statuses, copied, is_remote, remote_hosts) = Default::default();
        Self { copier, links, transfers, clock, jobs_rx, statuses, copied, is_remote, remote_hosts }
    }

    pub(crate) fn statuses(&self) -> watch::Receiver<SenderStatuses> {
        self.statuses.subscribe()
    }

    /// Runs replication until the job channel closes.
    pub(crate) async fn run(self) {
        self.abort_stale_copies().await;
        let remote = Self { is_remote: true, ..self.clone() };
        tokio::join!(Box::pin(self.run_jobs()), Box::pin(remote.run_jobs()));
    }

    async fn run_jobs(mut self) {
        let mut remote_hosts_rx = self.remote_hosts.subscribe();
        let mut schedule = ReplicationSchedule::default();
        let mut replica_hosts: BTreeMap<VmId, (HostId, u64, ReplicatedDisks)> = BTreeMap::new();
        loop {
            let (now, mut jobs) = (clock::since_boot(), self.jobs_rx.borrow_and_update().clone());
            self.forget_others(&jobs);
            let remote_hosts = remote_hosts_rx.borrow_and_update().clone();
            jobs.retain(|_, job| {
                self.is_remote == (job.cluster.is_some() || remote_hosts.contains(&job.to))
            });
            let wanted = jobs.iter().filter_map(|(vm, job)| Some((*vm, job.interval()?))).collect();
            schedule.handle_wanted(now, &wanted);
            replica_hosts.retain(|vm, _| jobs.contains_key(vm));
            for (vm, job) in &jobs {
                // A VM cannot fail over until its replica is a copy of its current disks.
                let current = (job.to, job.request, job.disks(job.local_restore));
                if replica_hosts
                    .insert(*vm, current.clone())
                    .is_some_and(|before| before != current)
                {
                    schedule.schedule_now(now, *vm);
                }
            }
            let Some(job) = schedule.due(now).and_then(|vm| jobs.get(&vm)) else {
                let due = schedule.poll_timeout().map(|at| at.saturating_sub(now));
                tokio::select! {
                    changed = self.jobs_rx.changed() => if changed.is_err() {
                        return;
                    },
                    Ok(()) = remote_hosts_rx.changed() => {}
                    () = sleep(due.unwrap_or(Duration::MAX)), if due.is_some() => {}
                }
                continue;
            };
            let (vm, copied) = (job.vm.id, self.copy(job).await);
            let now = clock::since_boot();
            match copied {
                Ok(age) => {
                    schedule.handle_copied(now, vm, age);
                    self.set_status(
                        vm,
                        (job.request != 0).then_some(ReplicaStatus::Synced(job.request)),
                    );
                }
                Err(failure @ ReplicationError::PeerUnreachable(_)) => {
                    tracing::info!(to = %job.to, %failure, "replication failed");
                    // A timeout for each VM would delay the replication to other hosts.
                    for other in jobs.values().filter(|other| other.to == job.to) {
                        schedule.handle_failed(now, other.vm.id);
                        self.set_error(other.vm.id, failure.to_string());
                    }
                }
                Err(failure) => {
                    schedule.handle_failed(now, vm);
                    tracing::info!(%vm, to = %job.to, %failure, "replication failed");
                    if let ReplicationError::Failed(text) = failure {
                        self.set_error(vm, text);
                    }
                }
            }
        }
    }

    /// Aborts disk copy jobs left by a previous agent process, retrying until it succeeds.
    async fn abort_stale_copies(&self) {
        loop {
            let copier = self.copier.clone();
            let aborted = blocking::run_long(move || copier.abort_stale_copies()).await;
            match aborted.unwrap_or_else(|error| Err(error.into())) {
                Ok(()) => return,
                Err(error) => {
                    tracing::debug!(%error, "cannot abort leftover disk copy jobs; retrying");
                }
            }
            sleep(CLEANUP_RETRY_DELAY).await;
        }
    }

    fn forget_others(&mut self, jobs: &ReplicationJobs) {
        self.copied.retain(|vm, copied| jobs.get(vm).is_some_and(|job| job.to == copied.to));
        self.statuses.send_if_modified(|statuses| {
            let before = statuses.len();
            statuses.retain(|vm, _| jobs.contains_key(vm));
            statuses.len() < before
        });
    }

    fn set_error(&self, vm: VmId, text: String) {
        self.set_status(vm, Some(ReplicaStatus::Sender(truncate_error(text))));
    }

    fn set_status(&self, vm: VmId, status: Option<ReplicaStatus>) {
        self.statuses.send_if_modified(|statuses| match status {
            None => statuses.remove(&vm).is_some(),
            Some(status) => statuses.insert(vm, status.clone()) != Some(status),
        });
    }

    async fn connect(&self, job: &ReplicationJob) -> Result<Session, ReplicationError> {
        let host = Some(Peer::Host(job.to));
        let Some(cluster) = job.cluster else {
            return Box::pin(self.links.connect_host(job.to, job.address, TrafficClass::Bulk))
                .await
                .map_err(failed);
        };
        let session = self.links.endpoint().connect_foreign(job.address, cluster, host, true).await;
        session.map_err(|error| ReplicationError::PeerUnreachable(error.to_string()))
    }

    /// Replicates a VM's disks, unless the receiving host already has a recent copy. Returns the
    /// age of the copy that the receiving host then has.
    async fn copy(&mut self, job: &ReplicationJob) -> Result<Duration, ReplicationError> {
        let cancellation = CancellationToken::new();
        let _cancel_on_drop = cancellation.clone().drop_guard();
        let mut jobs_rx = self.jobs_rx.clone();
        let vm = job.vm.id;
        let should_abort =
            jobs_rx.wait_for(|jobs| jobs.get(&vm).is_none_or(|now| now.to != job.to));
        tokio::select! {
            copied = self.copy_until(job, &cancellation) => copied,
            _ = should_abort => Err(ReplicationError::Preempted),
        }
    }

    async fn copy_until(
        &mut self,
        job: &ReplicationJob,
        cancellation: &CancellationToken,
    ) -> Result<Duration, ReplicationError> {
        let (began, session) = (clock::since_boot(), self.connect(job).await?);
        let vm = job.vm.id;
        if job.cluster.is_none() {
            let limits = self.transfers.ask_limits(&session, TransferClass::Replica, vm).await;
            if limits.map_err(failed)?.is_some() != self.is_remote {
                self.remote_hosts.send_if_modified(|hosts| match self.is_remote {
                    true => hosts.remove(&job.to),
                    false => hosts.insert(job.to),
                });
                return Err(ReplicationError::Preempted);
            }
        }
        // Not earlier, because a host of this site counts as remote after one relayed session.
        if self.is_remote && self.transfers.is_quota_spent() {
            return Err(failed("the quota of the site's uplink is spent"));
        }
        let is_requested = job.request != 0
            && self.statuses.borrow().get(&vm) != Some(&ReplicaStatus::Synced(job.request));
        let interval = job.interval().unwrap_or_default();
        let vms = self.copier.vms.clone();
        let local_restore = blocking::run(move || vms.latest_local_restore(vm)).await;
        let disks = job.disks(local_restore.map_err(failed)?);
        let (age, parent) = request_state(&session, &job.vm, &disks).await?;
        // If this agent process has not replicated the VM yet, the receiving host may still have a
        // recent replica, from before an agent restart or a migration. If so, skip this transfer.
        if let Some(age) = age.filter(|age| *age < interval && !is_requested)
            && !self.copied.contains_key(&vm)
        {
            return Ok(age);
        }
        if let Some(copied) = self.copied.get(&vm).cloned()
            && !is_requested
            && parent == Some(copied.point)
            && self.file_stamps(job).await? == copied.file_stamps
        {
            self.copied.remove(&vm);
            let version = ReplicaVersion { point: copied.point, parent };
            let at = self.clock.timestamp();
            self.publish(&session, &job.vm, at, copied.files.clone(), (version, disks)).await?;
            self.copied.insert(vm, copied);
            return Ok(Duration::ZERO);
        }
        let (copier, desired, clock) = (self.copier.clone(), Arc::clone(&job.vm), self.clock);
        let token = cancellation.clone();
        // Create the cleanup guard before copying the disks, so that the copies are removed even if
        // this future is cancelled.
        let _removal = CopyCleanup { copier: self.copier.clone(), vm };
        let taken = blocking::run_long(move || {
            copier.take_replication_copy(&desired, parent, clock, &token)
        })
        .await;
        let taken = taken.map_err(failed)?.map_err(failed)?.ok_or(ReplicationError::Preempted)?;
        let ReplicaUpdate { at, point, parent, files, file_stamps } = taken;
        let (incremental, mut sent_bytes) = (parent.is_some(), 0);
        let paths = Vec::from_iter(files.iter().map(|(_, path)| path.clone()));
        let size = blocking::run(move || {
            paths.iter().flat_map(|it| it.metadata()).map(|it| it.len()).sum()
        })
        .await;
        let spec = TransferSpec::new(TransferClass::Replica, TransferDirection::Upload, Some(vm));
        // The first copy is not expected within one interval.
        let due = job.interval().filter(|_| incremental).map(|interval| began + interval);
        let spec = TransferSpec { due, ..spec.of_size(ByteCount(size)) };
        let _transfer = self.transfers.begin_sending(&session, vm, spec).await;
        for (file, path) in &files {
            sent_bytes +=
                send(&session, vm, file, incremental && file.role.is_disk(), path).await?;
        }
        let files: Vec<ReplicaFile> = files.into_iter().map(|(file, _)| file).collect();
        self.publish(
            &session,
            &job.vm,
            at,
            files.clone(),
            (ReplicaVersion { point, parent }, disks),
        )
        .await?;
        tracing::info!(%vm, to = %job.to, incremental, sent_bytes, "replicated VM disks");
        self.copied.insert(vm, LastReplica { to: job.to, point, file_stamps, files });
        Ok(Duration::from(self.clock.timestamp() - at))
    }

    async fn file_stamps(&self, job: &ReplicationJob) -> Result<Vec<FileStamp>, ReplicationError> {
        let (copier, desired) = (self.copier.clone(), Arc::clone(&job.vm));
        let file_stamps = blocking::run(move || copier.file_stamps(&desired)).await;
        file_stamps.map_err(failed)
    }

    async fn publish(
        &self,
        session: &Session,
        vm: &DesiredVm,
        at: Timestamp,
        files: Vec<ReplicaFile>,
        (version, disks): (ReplicaVersion, ReplicatedDisks),
    ) -> Result<(), ReplicationError> {
        let request = CallRequest::CommitReplica {
            vm: vm.id,
            at,
            files,
            version,
            disk_ids: vm.disk_ids.clone(),
            disks,
        };
        let response = session.call_within(TrafficClass::Bulk, &request, SIGNATURE_TIMEOUT).await;
        expect_done(response.map_err(failed)?.0)
    }
}

impl ReplicationJob {
    /// The `request` for the last copy before this host shuts down.
    pub(crate) const AT_SHUTDOWN: u64 = u64::MAX;

    fn disks(&self, local_restore: Option<OperationId>) -> ReplicatedDisks {
        ReplicatedDisks { local_restore, ..self.vm.replicated_disks() }
    }

    fn interval(&self) -> Option<Duration> {
        self.vm.spec.replicate?.interval().map(Into::into)
    }
}

/// Guard that, when dropped, deletes the temporary disk copies that were made to replicate a VM.
struct CopyCleanup {
    copier: DiskCopier,
    vm: VmId,
}

impl Drop for CopyCleanup {
    fn drop(&mut self) {
        let (copier, vm) = (self.copier.clone(), self.vm);
        blocking::detach(move || copier.remove_replication_copy(vm));
    }
}

/// Asks the remote host for the age and the point of its disk replica of `vm`.
pub(super) async fn request_state(
    session: &Session,
    vm: &DesiredVm,
    current: &ReplicatedDisks,
) -> Result<(Option<Duration>, Option<ObjectId>), ReplicationError> {
    let began = clock::since_boot();
    let request = CallRequest::Replica { vm: vm.id, current: current.clone() };
    loop {
        let result = session.call(TrafficClass::Bulk, &request).await;
        match result.map_err(failed)?.0 {
            // A replica of other disks is outdated, however recent it is.
            CallResponse::Replica { disk_ids, .. } if disk_ids != vm.disk_ids => {
                return Ok((None, None));
            }
            CallResponse::Replica { age, point, .. } => {
                return Ok((age.map(Duration::from), point));
            }
            CallResponse::Rejected(CallRejection::NotFound(_) | CallRejection::Unavailable(_))
                if clock::since_boot().saturating_sub(began) < READY_TIMEOUT =>
            {
                sleep(READY_RETRY_DELAY).await;
            }
            other => return Err(rejection(other)),
        }
    }
}

/// Sends one file as a delta against what the replica host has of it, and returns the bytes sent.
pub(super) async fn send(
    session: &Session,
    vm: VmId,
    file: &ReplicaFile,
    is_patch: bool,
    path: &Path,
) -> Result<u64, ReplicationError> {
    let io = |error: io::Error| ReplicationError::Failed(format!("cannot read the copy: {error}"));
    let measured = path.to_owned();
    let measured = blocking::run(move || delta::measure(&measured)).await;
    let (len, digest) = measured.map_err(io)?;
    let signature = request_signature(session, vm, file, is_patch, len).await?;
    let (body, mut pipe) = tokio::io::duplex(PIPE_BYTES);
    let (path, runtime): (PathBuf, _) = (path.to_owned(), Handle::current());
    let link = session.clone();
    let coded = blocking::run(move || {
        let measured_rate = || link.stats().path_bytes_per_s();
        delta::encode(&path, signature, measured_rate, |bytes| {
            runtime.block_on(pipe.write_all(&bytes))
        })
    });
    let request = CallRequest::ReplicaFile { vm, file: file.clone(), is_patch, len, digest };
    let response =
        session.call_with_body(TrafficClass::Bulk, &request, body, TRANSFER_TIMEOUT).await;
    // This wait ends even if the RPC failed. A failed RPC closes the pipe to which the delta
    // encoder writes, so the encoder stops with an error.
    let coded = coded.await;
    expect_done(response.map_err(failed)?.0)?;
    coded.map_err(io)
}

async fn request_signature(
    session: &Session,
    vm: VmId,
    file: &ReplicaFile,
    is_patch: bool,
    len: ByteCount,
) -> Result<BaseSignature, ReplicationError> {
    let request = CallRequest::ReplicaBase { vm, file: file.clone(), is_patch, len };
    let result = session.call_within(TrafficClass::Bulk, &request, SIGNATURE_TIMEOUT).await;
    let (response, mut body) = result.map_err(failed)?;
    let CallResponse::DeltaSignature { signature_len } = response else {
        return Err(rejection(response));
    };
    let len = usize::try_from(signature_len).ok().filter(|len| *len <= SIGNATURE_BYTES_MAX);
    let len = len.ok_or_else(|| failed("the replica host's signature is too large"))?;
    let signature = body.read_exactly(len).await.map_err(failed)?;
    BaseSignature::decode(&signature).map_err(failed)
}

pub(super) fn truncate_error(mut text: String) -> String {
    let end = (0..=text.len().min(REPLICA_ERROR_LEN_MAX)).rev();
    let end = end.into_iter().find(|at| text.is_char_boundary(*at)).unwrap_or(0);
    text.truncate(end);
    text
}

fn expect_done(response: CallResponse) -> Result<(), ReplicationError> {
    if response == CallResponse::Done { Ok(()) } else { Err(rejection(response)) }
}

fn rejection(response: CallResponse) -> ReplicationError {
    match response {
        CallResponse::Rejected(rejection) => failed(rejection),
        _ => failed("unexpected response from the replica host"),
    }
}

fn failed(cause: impl ToString) -> ReplicationError {
    ReplicationError::Failed(cause.to_string())
}
