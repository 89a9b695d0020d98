//! Opens the disks of one VM, connects them to their synchronous replica, and commits that.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use novacron_agent_core::HostReconciler;
use novacron_agent_core::host::SyncJob;
use novacron_protocol::storage::replica::{
    ReplicaConnection, ReplicaDisk, ReplicaFile, ReplicaVersion, ReplicatedDisks,
};
use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{HostId, ObjectId, VmId};
use novacron_transport::Session;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::precedence::Precedence;
use super::{NOT_SET_UP, POLL, SyncReplicator, are_replicated, change_links, on_thread};
use crate::backend::thin::{CopyState, DrbdStatus, LinkSettings, LinkState, LinkStep, SyncDisk};
use crate::disk::StorageError;
use crate::replication::sender::{request_state, send};

/// Interval between passes. It is also the longest time for which a change of firmware state goes unnoticed.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Time allowed for the replica host to create and attach its disks.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for DRBD's handshake, beyond the connection's own timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which a VM's start waits for a replica host that answers, but is not ready.
const PEER_PATIENCE: Duration = Duration::from_secs(30);

type VmDisks = Vec<(ReplicaFile, SyncDisk)>;

#[derive(Debug)]
pub(super) struct SyncSender {
    shared: SyncReplicator,
    vm: VmId,
    /// The host that the disks were last connected to. `None` if this process has not connected them.
    peer: Option<HostId>,
    /// The ticket and the times of the firmware files as of the last commit.
    committed: Option<(u64, Vec<Option<SystemTime>>)>,
    /// Whether the replica host has denied being the other end of the connections.
    is_misconnected: bool,
    /// How often in a row DRBD has refused the other copy.
    refusals: u32,
    /// Since when the disks have been waiting to be opened.
    waiting_since: Option<Instant>,
}

/// Why the replica is not in sync.
#[derive(Debug, thiserror::Error)]
enum SyncError {
    #[error("cannot reach the replica host: {0}")]
    Unreachable(String),
    #[error("{0}")]
    Failed(String),
    #[error("the replica is being resynchronised")]
    Resyncing,
}

impl From<StorageError> for SyncError {
    fn from(error: StorageError) -> Self {
        failed(error)
    }
}

impl SyncSender {
    pub(super) fn new(shared: SyncReplicator, vm: VmId) -> Self {
        Self {
            shared,
            vm,
            peer: None,
            committed: None,
            is_misconnected: false,
            refusals: 0,
            waiting_since: None,
        }
    }

    pub(super) async fn run(mut self) {
        let vm = self.vm;
        // The replica may have been stale when an earlier agent stopped.
        self.shared.set_problem(vm, Some(NOT_SET_UP.to_owned()));
        while let Some(job) = self.shared.with_core(move |core| core.sync_job(vm)).await {
            let passed = match job.filter(|job| job.owns_disks) {
                Some(job) if job.vm.spec.is_synchronous() => Box::pin(self.pass(&job)).await,
                Some(job) => self.stop(&job).await,
                // Nothing changes, so the last report still holds.
                None => {
                    sleep(INTERVAL).await;
                    continue;
                }
            };
            let delay = match &passed {
                Ok(()) | Err(SyncError::Resyncing) => INTERVAL,
                Err(error) => {
                    if self.shared.problem(vm) != error.to_string() {
                        tracing::info!(%vm, %error, "the replica is not in sync");
                    }
                    RETRY_DELAY
                }
            };
            self.shared.set_problem(vm, passed.err().map(|it| it.to_string()));
            sleep(delay).await;
        }
    }

    /// Makes the disks ordinary ones again, once they need their replica no more.
    async fn stop(&mut self, job: &SyncJob) -> Result<(), SyncError> {
        let disks = self.shared.files.paired_disks(self.vm);
        if disks.iter().any(depends_on_peer) {
            on_thread(move || disks.iter().try_for_each(|disk| disk.attach(false))).await?;
            return Err(SyncError::Resyncing);
        }
        let is_cut_off =
            disks.iter().any(|it| it.status().is_none_or(|it| it.link != LinkState::Connected));
        if is_cut_off
            && self.shared.files.is_replica_ahead(self.vm)
            && matches!(job.vm.target, TargetState::Running | TargetState::Paused)
        {
            return Err(failed(
                "only the replica has the last writes; stop the VM to give them up",
            ));
        }
        if !job.is_offered && self.release(disks.clone()).await? {
            // The guest must not be led to a volume that has failed in the meantime.
            let end = |disk: &SyncDisk| match depends_on_peer(disk) {
                true => Err(StorageError::Unavailable("a disk has failed".to_owned())),
                false => disk.end(),
            };
            on_thread(move || disks.iter().try_for_each(end)).await?;
            self.shared.files.set_replica_ahead(self.vm, false).map_err(failed)?;
        }
        Ok(())
    }

    async fn pass(&mut self, job: &SyncJob) -> Result<(), SyncError> {
        let is_ahead =
            self.shared.files.is_replica_ahead(self.vm) && !self.is_replica_behind().await?;
        if let Some(ticket) = job.ticket.filter(|_| is_ahead) {
            // No write completes without the replica, so it is the copy to fail over to.
            self.report_current(ticket).await;
        }
        let (disks, attached) = self.attach(job, is_ahead).await?;
        let own = Vec::from_iter(
            disks.iter().map(|(_, disk)| disk.clone()).filter(|it| it.pair().is_some()),
        );
        let is_ahead = is_ahead && !self.has_caught_up(&disks).await?;
        let connected = Box::pin(self.connect(job, &disks, is_ahead)).await;
        self.open(&own, is_ahead, &connected).await?;
        connected.map_err(|error| match is_ahead {
            true => failed(format!(
                "a disk has failed, and only the replica has its last writes; {error}"
            )),
            false => error,
        })?;
        let pairs = Vec::from_iter(own.iter().filter_map(SyncDisk::pair));
        if !are_replicated(&pairs) {
            self.committed = None;
            return Err(SyncError::Resyncing);
        }
        if let Some(ticket) = job.ticket.filter(|_| !disks.is_empty() && own.len() == disks.len()) {
            Box::pin(self.commit(job, ticket, &disks)).await?;
        }
        if attached.is_err() || statuses(&own).any(|it| it.disk != CopyState::UpToDate) {
            return Err(failed(
                "a disk has failed, so the VM runs from its replica; repair the pool, or migrate the VM",
            ));
        }
        Ok(())
    }

    /// Forgets that the replica is ahead, if it failed before the local disks did. The guard cannot see
    /// the order of two failures within one poll, which is usual when equal pools fill up.
    async fn is_replica_behind(&self) -> Result<bool, SyncError> {
        let (vm, disks) = (self.vm, self.shared.files.paired_disks(self.vm));
        let works = |disk: &SyncDisk| {
            disk.status().is_some_and(|it| it.is_primary && it.disk == CopyState::UpToDate)
        };
        let is_behind = on_thread(move || {
            let failed = Vec::from_iter(disks.iter().filter(|it| !works(it)));
            Ok(!failed.is_empty() && failed.into_iter().all(SyncDisk::has_outlasted_peer))
        })
        .await?;
        if is_behind {
            let gate = self.shared.gate(vm);
            let mut state = gate.lock().await;
            self.shared.with_core(move |core| core.handle_replica_outdated(vm)).await;
            self.shared.files.set_replica_ahead(vm, false).map_err(failed)?;
            state.watched.clear();
            tracing::warn!(%vm, "the replica has failed first; the VM waits for its own disks");
        }
        Ok(is_behind)
    }

    /// Forgets that the replica is ahead, if `disks` have its writes or have replaced the failed ones.
    async fn has_caught_up(&self, disks: &VmDisks) -> Result<bool, SyncError> {
        let is_repaired = |disk: &SyncDisk| {
            let state = disk.status().map(|it| (it.link, it.disk, it.peer_disk));
            state == Some((LinkState::Connected, CopyState::UpToDate, CopyState::UpToDate))
        };
        let is_new = |disk: &SyncDisk| matches!(disk.size(), Ok(Some(_))) && disk.pair().is_none();
        let disks = Vec::from_iter(disks.iter().map(|(_, disk)| disk.clone()));
        let has_caught_up =
            on_thread(move || Ok(disks.iter().all(|it| is_repaired(it) || is_new(it)))).await?;
        if has_caught_up {
            self.shared.files.set_replica_ahead(self.vm, false).map_err(failed)?;
        }
        Ok(has_caught_up)
    }

    /// Returns the VM's disks, after putting each in a pair and attaching it. The guest can do without a
    /// disk that cannot be attached again, so that error comes separately.
    async fn attach(
        &self,
        job: &SyncJob,
        is_ahead: bool,
    ) -> Result<(VmDisks, Result<(), StorageError>), SyncError> {
        let (files, vm) = (self.shared.files.clone(), Arc::clone(&job.vm));
        let has_ticket = job.ticket.is_some();
        let attach = move || {
            let (disks, mut again) = (files.sync_disks(&vm)?, Ok(()));
            // Disks that have all been replaced are told from failed ones by being in no pair.
            let may_begin =
                has_ticket && (!is_ahead || disks.iter().any(|it| it.1.pair().is_some()));
            for (_, disk) in &disks {
                match disk.status() {
                    None if disk.pair().is_some() => disk.attach(false)?,
                    None if may_begin && disk.size()?.is_some() => disk.begin()?,
                    // An interrupted conversion has left the guest writing past DRBD.
                    Some(it) if it.is_primary && !is_ahead && disk.is_bypassed() => disk.end()?,
                    // Without its peer, a disk that lacks writes would pass for the current one.
                    Some(it)
                        if it.disk == CopyState::Diskless
                            && (!(is_ahead && it.is_primary)
                                || it.link == LinkState::Connected
                                || disk.has_outlasted_peer()) =>
                    {
                        again = again.and(disk.attach(false));
                    }
                    _ => {}
                }
            }
            Ok((disks, again))
        };
        Ok(on_thread(attach).await?)
    }

    /// Makes the disks writable. After a reboot they first meet their replica, which may have writes that
    /// they lack, unless its host is away.
    async fn open(
        &mut self,
        disks: &[SyncDisk],
        is_ahead: bool,
        connected: &Result<(), SyncError>,
    ) -> Result<(), SyncError> {
        let closed = Vec::from_iter(disks.iter().filter(|it| !it.is_open_to_guest()).cloned());
        if closed.is_empty() {
            self.waiting_since = None;
            return Ok(());
        }
        let has_waited =
            self.waiting_since.get_or_insert_with(Instant::now).elapsed() > PEER_PATIENCE;
        let is_away = has_waited || matches!(connected, Err(SyncError::Unreachable(_)));
        if statuses(disks).all(|it| it.link == LinkState::Connected) || (is_away && !is_ahead) {
            on_thread(move || closed.iter().try_for_each(SyncDisk::promote)).await?;
        }
        Ok(())
    }

    /// Connects the disks that are not connected to a working copy on the replica host.
    async fn connect(
        &mut self,
        job: &SyncJob,
        disks: &VmDisks,
        is_ahead: bool,
    ) -> Result<(), SyncError> {
        let (host, address) =
            job.peer.ok_or_else(|| SyncError::Unreachable("there is none".to_owned()))?;
        let is_elsewhere = self.is_misconnected || self.peer.is_some_and(|it| it != host);
        let (vm, all) = (self.vm, Vec::from_iter(disks.iter().map(|(_, disk)| disk.clone())));
        let precedence = Precedence::of(statuses(&all), is_ahead);
        let is_lost = |it: &DrbdStatus| precedence.must_connect(it, is_elsewhere);
        let lost = disks
            .iter()
            .filter_map(|(file, disk)| Some((file, disk, disk.status().filter(is_lost)?)));
        let lost = Vec::from_iter(lost);
        if lost.is_empty() {
            return Ok(());
        }
        self.committed = None;
        let has_no_disk = statuses(&all).any(|it| it.disk == CopyState::Diskless);
        if matches!(precedence, Precedence::Local | Precedence::Newer) && !has_no_disk {
            let withdraw = move |core: &mut HostReconciler| {
                core.handle_replica_outdated(vm);
                core.sync_job(vm).is_some_and(|it| !it.is_offered)
            };
            if self.shared.with_core(withdraw).await != Some(true)
                || !self.release(all.clone()).await?
            {
                return Err(SyncError::Resyncing);
            }
        }
        let has_diverged = precedence == Precedence::Local;
        let session = self.dial(host, address).await?;
        if is_ahead && statuses(&all).all(|it| it.link != LinkState::Connected) {
            self.check_peer_has_replica(&session, &job.vm).await?;
        }
        let no_route = || SyncError::Unreachable(format!("there is no route to {address}"));
        let (local, secret) =
            (crate::route::own_address([address]).ok_or_else(no_route)?, Uuid::new_v4().as_u128());
        let restarts = has_diverged && self.refusals >= 2;
        let mut wanted = Vec::new();
        for (file, disk, status) in &lost {
            let (size, pair) =
                (disk.size()?.unwrap_or_default(), disk.pair().ok_or(SyncError::Resyncing)?);
            wanted.push(ReplicaDisk {
                file: (*file).clone(),
                size,
                pair,
                port: status.port,
                restarts,
            });
        }
        let sizes = Vec::from_iter(wanted.iter().map(|it| Some(it.size)));
        let lost =
            Vec::from_iter(lost.into_iter().map(|(_, disk, status)| (disk.clone(), status.port)));
        let waiting = Vec::from_iter(lost.iter().map(|(disk, _)| disk.clone()));
        // A disk may have failed during the calls above.
        if Precedence::of(statuses(&all), is_ahead) != precedence {
            return Err(SyncError::Resyncing);
        }
        // An earlier attempt would meet the replica with the wrong secret.
        change_links(waiting.clone(), LinkStep::Disconnect).await?;
        let (addresses, timeout) = ((local, address.ip()), job.timeout.into());
        let request =
            ReplicaConnection { vm, addresses, secret, timeout, has_diverged, disks: wanted };
        let response = session
            .call_within(
                TrafficClass::Command,
                &CallRequest::ConnectReplica(request.into()),
                CALL_TIMEOUT,
            )
            .await;
        let ports = match response.map_err(|it| SyncError::Unreachable(it.to_string()))?.0 {
            CallResponse::ReplicaPorts(ports) if ports.len() == lost.len() => ports,
            other => return Err(refusal(other)),
        };
        (self.peer, self.is_misconnected) = (Some(host), false);
        for ((disk, port), remote) in lost.into_iter().zip(ports) {
            let (local, remote) =
                (SocketAddr::new(local, port), SocketAddr::new(address.ip(), remote));
            let secret = format!("{secret:032x}");
            let settings = LinkSettings {
                local,
                remote,
                secret,
                timeout,
                is_replica: false,
                compares_blocks: true,
            };
            change_links(vec![disk], LinkStep::Connect(settings)).await?;
        }
        let connected = self.await_handshake(&waiting, job.timeout, address).await;
        // A resize ends the connection before it is complete, and DRBD refuses a replica of the old size.
        let has_grown = || waiting.iter().map(|it| it.size().ok().flatten()).ne(sizes);
        connected.map_err(|error| if has_grown() { SyncError::Resyncing } else { error })
    }

    /// A new or reinstalled host would get a copy of the stale disks, and then vouch for them.
    async fn check_peer_has_replica(
        &self,
        session: &Session,
        vm: &DesiredVm,
    ) -> Result<(), SyncError> {
        let request = CallRequest::Replica { vm: vm.id, current: self.current_disks(vm)? };
        match session.call(TrafficClass::Bulk, &request).await.map_err(failed)?.0 {
            CallResponse::Replica { point: Some(_), .. } => Ok(()),
            CallResponse::Replica { .. } => Err(failed("it is not on the present replica host")),
            other => Err(refusal(other)),
        }
    }

    fn current_disks(&self, vm: &DesiredVm) -> Result<ReplicatedDisks, SyncError> {
        let local_restore = self.shared.files.latest_local_restore(vm.id).map_err(failed)?;
        Ok(ReplicatedDisks { local_restore, ..vm.replicated_disks() })
    }

    async fn await_handshake(
        &mut self,
        disks: &[SyncDisk],
        timeout: Duration,
        peer: SocketAddr,
    ) -> Result<(), SyncError> {
        let until = Instant::now() + timeout + HANDSHAKE_TIMEOUT;
        while statuses(disks).any(|it| it.peer_disk <= CopyState::Diskless) {
            if statuses(disks).any(|it| it.link == LinkState::StandAlone) {
                self.refusals += 1;
                return Err(failed("DRBD has refused the replica; see the kernel's log"));
            }
            if Instant::now() > until {
                return Err(failed(format!(
                    "DRBD cannot connect to {}; allow the TCP ports 21000 to 21999",
                    peer.ip()
                )));
            }
            sleep(POLL).await;
        }
        self.refusals = 0;
        Ok(())
    }

    /// Sends any new firmware state, tells the replica host which disks it has, and offers the VM.
    async fn commit(
        &mut self,
        job: &SyncJob,
        ticket: u64,
        disks: &VmDisks,
    ) -> Result<(), SyncError> {
        let (vm, gate) = (self.vm, self.shared.gate(self.vm));
        let mut firmware = self.shared.files.firmware_files(&job.vm);
        firmware.retain(|(_, path)| path.exists());
        let written =
            firmware.iter().map(|(_, path)| path.metadata().and_then(|it| it.modified()).ok());
        let (state, is_watched) =
            (Some((ticket, written.collect())), !gate.lock().await.watched.is_empty());
        if self.committed == state && is_watched {
            return Ok(());
        }
        let (host, address) = job.peer.ok_or(SyncError::Resyncing)?;
        let sent = async {
            let session = self.dial(host, address).await?;
            self.send_state(&session, &job.vm, disks, firmware).await
        };
        let sent =
            timeout(COMMIT_TIMEOUT, Box::pin(sent)).await.unwrap_or_else(|it| Err(failed(it)));
        if sent
            .as_ref()
            .is_ok_and(|it| matches!(it, CallResponse::Rejected(CallRejection::Rejected(_))))
        {
            self.is_misconnected = true;
        }
        if let Err(error) =
            sent.and_then(|it| if it == CallResponse::Done { Ok(()) } else { Err(refusal(it)) })
        {
            self.committed = None;
            self.shared.with_core(move |core| core.handle_replica_outdated(vm)).await;
            return Err(error);
        }
        let own = Vec::from_iter(disks.iter().map(|(_, disk)| disk.clone()));
        let mut gate = gate.lock().await;
        if self.committed.as_ref().is_none_or(|it| it.0 != ticket) || gate.watched.is_empty() {
            gate.watched = own.iter().filter_map(SyncDisk::pair).collect();
            change_links(own.clone(), LinkStep::Share(false)).await?;
            // Only a replica that can be promoted by a vote is worth stopping the guest for.
            let step =
                if job.vm.spec.ha.fails_over() { LinkStep::Protect } else { LinkStep::Release };
            if !gate.is_pinned() && (step == LinkStep::Protect || !job.is_offered) {
                change_links(own, step).await?;
            }
        }
        if gate.watched.len() < disks.len() || !are_replicated(&gate.watched) {
            return Err(SyncError::Resyncing);
        }
        self.report_current(ticket).await;
        self.committed = state;
        Ok(())
    }

    async fn send_state(
        &self,
        session: &Session,
        vm: &DesiredVm,
        disks: &VmDisks,
        firmware: Vec<(ReplicaFile, PathBuf)>,
    ) -> Result<CallResponse, SyncError> {
        let current = self.current_disks(vm)?;
        request_state(session, vm, &current).await.map_err(failed)?;
        for (file, path) in &firmware {
            // The guest may be writing to the file, and the receiver then rejects it.
            if send(session, vm.id, file, false, path).await.is_err() {
                send(session, vm.id, file, false, path).await.map_err(failed)?;
            }
        }
        let request = CallRequest::CommitReplica {
            vm: vm.id,
            at: self.shared.clock.timestamp(),
            files: disks
                .iter()
                .map(|it| it.0.clone())
                .chain(firmware.into_iter().map(|it| it.0))
                .collect(),
            version: ReplicaVersion { point: ObjectId::from_uuid(Uuid::new_v4()), parent: None },
            disk_ids: vm.disk_ids.clone(),
            disks: current,
        };
        Ok(session
            .call_within(TrafficClass::Bulk, &request, COMMIT_TIMEOUT)
            .await
            .map_err(failed)?
            .0)
    }

    /// Lets writes complete without the replica, which must not be offered. Returns `false` if it is pinned.
    async fn release(&self, disks: Vec<SyncDisk>) -> Result<bool, SyncError> {
        let gate = self.shared.gate(self.vm);
        let mut state = gate.lock().await;
        if state.is_pinned() {
            return Ok(false);
        }
        change_links(disks, LinkStep::Release).await?;
        state.watched.clear();
        Ok(true)
    }

    async fn report_current(&self, ticket: u64) {
        let vm = self.vm;
        self.shared.with_core(move |core| core.handle_replica_current(vm, ticket)).await;
    }

    async fn dial(&self, host: HostId, address: SocketAddr) -> Result<Session, SyncError> {
        let session =
            Box::pin(self.shared.links.connect_host(host, address, TrafficClass::Bulk)).await;
        session.map_err(|error| SyncError::Unreachable(error.to_string()))
    }
}

fn statuses(disks: &[SyncDisk]) -> impl Iterator<Item = DrbdStatus> {
    disks.iter().filter_map(SyncDisk::status)
}

fn depends_on_peer(disk: &SyncDisk) -> bool {
    disk.status()
        .is_some_and(|it| it.link == LinkState::Connected && it.disk != CopyState::UpToDate)
}

fn refusal(response: CallResponse) -> SyncError {
    match response {
        CallResponse::Rejected(rejection) => failed(format!("on the replica host: {rejection}")),
        _ => failed("unexpected response from the replica host"),
    }
}

fn failed(cause: impl ToString) -> SyncError {
    SyncError::Failed(cause.to_string())
}
