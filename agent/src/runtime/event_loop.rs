//! The event loop: feeds inputs, messages and timers to the reconciler and dispatches its actions.

use std::time::Duration;

use novacron_agent_core::{
    Acceptance, DesiredRejection, DestinationReadiness, HostAction, TaskOutcome,
};
use novacron_daemon::clock;
use novacron_protocol::host::{HostCpu, HostInventory, HostSummary, HypervisorHealth};
use novacron_protocol::site::register::VoterId;
use novacron_protocol::site::{DEFAULT_SITE, utc_offset_s};
use novacron_protocol::storage::encryption::EncryptionReport;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, ToAgent, trash_room};
use novacron_protocol::wire::call::HostState;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::wire::hello::HelloRejection;
use novacron_protocol::wire::join::MemberAddress;
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::wire::site::SiteMessage;
use novacron_protocol::wire::uplink::LocalUplink;
use novacron_protocol::{MemberId, Millis, UtcTime, VmId};
use novacron_transport::pba::BandwidthCaps;
use novacron_transport::{CloseReason, ConnectError, LinkEvent, ReconnectPacing, SessionError};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::input::LoopInput;
use super::reporter::LeaderSession;
use super::{Agent, RunError, admin_requests, lease_file_error, site_page};
use crate::backend::guest_drives;
use crate::blocking;
use crate::control::bandwidth_caps::{self, CappedLink};
use crate::control::rpc::LoopQuery;
use crate::control::uplink::{ControlMessage, Uplink};
use crate::encryption;
use crate::hypervisor::{HostInfo, HypervisorError, HypervisorEvent, HypervisorResult};
use crate::migration::{MigrationQuery, MigrationRequest, SourceAttempt};
use crate::network::client::NetworkReadiness;
use crate::storage::capacity::{self, DiskCapacity};
use crate::storage::trash;
use crate::telemetry::collect::AssignedVms;

/// Maximum queued events handled per event loop iteration. Handling them together lets a burst
/// produce only one status report to the leader.
const INPUTS_PER_TURN: usize = 64;
/// Interval for deleting unused images and refreshing host information. Unused images are not
/// deleted at once, because a new VM often needs them.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// Interval for refreshing bridges, networks and disk capacity, so that new ones become usable
/// quickly.
const INVENTORY_INTERVAL: Duration = Duration::from_secs(30);

impl Agent {
    /// The event loop; ends only with an error.
    pub(super) async fn run_loop(
        &mut self,
        uplink: &Uplink,
        mut inputs_rx: mpsc::Receiver<LoopInput>,
        mut links_rx: mpsc::Receiver<LinkEvent>,
        mut messages_rx: mpsc::Receiver<ControlMessage>,
    ) -> Result<(), RunError> {
        let mut heartbeats = ticks(self.config.heartbeat_interval());
        let mut upkeep = ticks(UPKEEP_INTERVAL);
        let mut inventory_refresh = ticks(INVENTORY_INTERVAL);
        let mut rebalances = ticks(bandwidth_caps::REBALANCE_INTERVAL);
        loop {
            self.follow_desired(uplink);
            self.act(uplink).map_err(lease_file_error)?;
            self.backups.sync(&self.core);
            // A finished task may have turned a disk into a volume or trash. Report that first.
            if self.volumes_rx.has_changed().unwrap_or(false)
                || self.trash_rx.has_changed().unwrap_or(false)
            {
                self.update_storage();
            }
            let replicas = self.replication.sync(&self.core);
            if let Some(inventory) = &mut self.inventory {
                inventory.is_shutting_down = self.core.is_shutting_down();
            }
            let inventory = self.inventory.as_ref();
            if self.reporter.send_changes(uplink, &self.core, inventory, replicas)
                == LeaderSession::New
            {
                self.reporter.send_heartbeat(uplink, self.heartbeat());
            }
            let timeout = self.core.poll_timeout();
            tokio::select! {
                Some(input) = inputs_rx.recv() => {
                    self.handle_input(input, uplink)?;
                    for _ in 1..INPUTS_PER_TURN {
                        let Ok(input) = inputs_rx.try_recv() else { break };
                        self.handle_input(input, uplink)?;
                    }
                }
                Some(event) = links_rx.recv() => self.handle_link(event, uplink),
                Some(control) = messages_rx.recv() => self.handle_message(control, uplink),
                Some((from, message)) = self.site_rx.recv() => {
                    self.handle_site_message(VoterId::Host(from), message);
                }
                Some(query) = self.queries_rx.recv() => match query {
                    LoopQuery::HostState(response_tx) => drop(response_tx.send(self.host_state())),
                    LoopQuery::BackupProgress(manifest, response_tx) => {
                        let _ = response_tx.send(self.backups.progress(manifest));
                    }
                    LoopQuery::Owns(vm, response_tx) => {
                        let is_certain = self.core.resync_state().is_some();
                        let _ = response_tx.send(is_certain.then(|| self.core.owns(vm)));
                    }
                },
                Some(request) = self.migrations_rx.recv() => self.handle_migration(request),
                Ok(()) = self.pool_reports_rx.changed() => self.update_storage(),
                Ok(()) = self.volumes_rx.changed() => self.update_storage(),
                Ok(()) = self.trash_rx.changed() => self.update_storage(),
                Ok(()) = self.drives_rx.changed() => self.update_storage(),
                Ok(()) = self.mounts_rx.changed(), if !self.executor.calls.is_describing() => {
                    self.describe();
                }
                () = sleep_until(timeout) => self.core.handle_timeout(clock::since_boot()),
                Ok(()) = self.usb_rx.changed() => self.update_usb(),
                () = self.reporter.report_due() => {}
                () = self.replication.changed() => {}
                () = self.stock.changed() => {}
                () = self.executor.network.changed() => self.update_networks(),
                () = self.executor.restorer.changed() => {}
                () = self.executor.importer.changed() => {}
                _ = heartbeats.tick() => {
                    // Timers do not advance during host suspend, so check deadlines against the
                    // boot clock.
                    self.core.handle_timeout(clock::since_boot());
                    self.core.handle_wall_clock(clock::since_boot(), self.clock.timestamp());
                    if self.core.desired().site.is_some() || self.core.protected().next().is_some() {
                        self.core.handle_fencer(self.lease.check_fencer());
                    }
                    self.tick_heartbeat(uplink);
                    self.core.handle_held_downloads(|vm| self.executor.images.awaits_uplink(vm));
                    let due = || self.core.poll_address_lookups(clock::since_boot());
                    self.executor.calls.look_up_addresses(due);
                    for probe in self.core.poll_probes(clock::since_boot()) {
                        self.executor.calls.prober.start(probe);
                    }
                }
                _ = upkeep.tick() => self.run_upkeep(),
                _ = inventory_refresh.tick(), if self.inventory.is_some() => {
                    let gauge = self.gauge.clone();
                    self.executor.calls.refresh_inventory(move || gauge.read());
                }
                _ = rebalances.tick(), if self.link.is_some() || uplink.transfers().is_busy() => self.rebalance_link(uplink),
            }
        }
    }

    /// Sends a heartbeat if one is due.
    fn tick_heartbeat(&mut self, uplink: &Uplink) {
        let (pacing, interval) = (self.pacing(), self.config.heartbeat_interval());
        uplink.links().set_pacing(pacing);
        let period = pacing.intervals_per_heartbeat(interval);
        self.core.set_heartbeat_period(interval * period);
        if self.heartbeat_timer.handle_tick(period, self.core.generation()) {
            self.reporter.send_heartbeat(uplink, self.heartbeat());
        }
        // A deposed leader keeps its session, and only the other members know its successor.
        self.leader_search =
            self.heartbeat_timer.is_unanswered().then(|| uplink.links().connect_all());
    }

    /// Passes the site and the other clusters that the desired state names on to the endpoint.
    fn follow_desired(&mut self, uplink: &Uplink) {
        let desired = self.core.desired();
        if self.trusted_at.replace(desired.generation) != Some(desired.generation) {
            uplink.endpoint().set_foreign_trust(desired.foreign_clusters.clone());
            self.site_peers.sync(desired);
            uplink
                .transfers()
                .set_site(desired.site.as_ref().map_or(DEFAULT_SITE, |site| &site.name));
            self.credentials_tx.send_replace(site_page::credentials(desired));
            self.update_link_caps(uplink);
        }
    }

    /// Applies the site's bandwidth caps, or else those of the configuration.
    fn update_link_caps(&mut self, uplink: &Uplink) {
        let site = self.core.desired().site.as_deref();
        let of_site = site.and_then(|site| {
            let caps: BandwidthCaps = site.link_caps.as_ref()?.parse().ok()?;
            Some(caps.in_zone(utc_offset_s(&site.time_zone, self.clock.timestamp())))
        });
        match (of_site.or_else(|| self.config.link_caps.clone()), &mut self.link) {
            (caps, Some(link)) => link.set_caps(caps.unwrap_or_default()),
            (Some(caps), None) => {
                self.link = Some(CappedLink::open(
                    &self.config.data_dir,
                    caps,
                    &self.throttle,
                    uplink.transfers(),
                ));
            }
            (None, None) => {}
        }
    }

    fn handle_site_message(&mut self, from: VoterId, message: SiteMessage) {
        if !self.core.handle_site_message(clock::since_boot(), from, message) {
            tracing::debug!(?from, "refused a message about leases");
        }
    }

    fn update_storage(&mut self) {
        if let Some(inventory) = &mut self.inventory {
            // Read the reports first, because they promise that certain volumes are listed.
            inventory.pool_reports.clone_from(&self.pool_reports_rx.borrow_and_update());
            inventory.volumes.clone_from(&self.volumes_rx.borrow_and_update());
            inventory.drive_faults = self.drives_rx.borrow_and_update().faults();
            inventory.trash =
                trash::listings(&self.trash_rx.borrow_and_update(), trash_room(inventory));
        }
    }

    fn update_usb(&mut self) {
        if let Some(inventory) = &mut self.inventory {
            *inventory.devices = self.usb_rx.borrow().clone();
        }
        // The trash gets the room that the rest of the inventory leaves.
        self.update_storage();
    }

    fn update_networks(&mut self) {
        self.core.handle_networks_changed();
        if let Some(inventory) = &mut self.inventory {
            inventory.managed_networks = self.executor.network.report(self.config.bridge.is_some());
        }
    }

    /// Reports the problems that a cloud driver found in its latest listing.
    fn update_cloud(&mut self) {
        if let Some((inventory, cloud)) = self.inventory.as_mut().zip(self.executor.calls.cloud()) {
            inventory.cloud = Some(Box::new(cloud.offer()));
        }
    }

    /// Performs the reconciler's actions. Fails if the fencer cannot be told of the lease.
    fn act(&mut self, uplink: &Uplink) -> std::io::Result<()> {
        if let Some(cloud) = self.executor.calls.cloud() {
            cloud.sync(self.core.desired());
        }
        self.executor.network.sync(self.core.desired());
        self.pools.sync(self.core.desired());
        self.executor.restorer.sync(&mut self.core);
        self.executor.importer.sync(&mut self.core, |vm| self.executor.restorer.file_lock(vm));
        if let Some(vms) = self.stock.sync(self.core.desired(), self.reporter.is_connected()) {
            self.core.handle_stocked(vms);
            self.core.handle_downloads(self.stock.next_images(self.core.desired()));
        }
        self.core.handle_intact_replicas(clock::since_boot(), &self.replication.intact());
        while let Some(action) = self.core.poll_action() {
            match action {
                // A proposal can shorten the lease, and make further VMs depend on it.
                HostAction::WriteJournal(_) => self.lease.sync_protected(&self.core)?,
                _ => self.lease.sync(&self.core)?,
            }
            let mut span = tracing::Span::none();
            if let HostAction::Perform { vm, task } = &action {
                if let Some((desired, _)) = self.core.vm(*vm) {
                    span = self.traces.begin(clock::since_boot(), desired, task);
                }
                span.in_scope(|| tracing::debug!(%vm, task = task.as_str(), "task started"));
            }
            span.in_scope(|| self.executor.perform(action, &mut self.signatures));
        }
        self.lease.sync(&self.core)?;
        while let Some(outgoing) = self.core.poll_site_message() {
            match outgoing {
                (VoterId::Host(peer), message) => self.site_peers.send(peer, &message),
                (VoterId::Witness, SiteMessage::Propose(it)) => {
                    self.reporter.send_proposal(uplink, it);
                }
                (VoterId::Witness, _) => {}
            }
        }
        for vm in self.drift_checks.take() {
            if self.core.begin_drift_check(vm) {
                self.executor.compare(vm);
            }
        }
        Ok(())
    }

    fn handle_input(&mut self, input: LoopInput, uplink: &Uplink) -> Result<(), RunError> {
        let now = clock::since_boot();
        match input {
            LoopInput::Persisted(result) => {
                result?;
                self.core.handle_persisted(now);
                // Some VMs may run only while this host holds a lease. A
                // separate process, the fencer, kills them if the lease expires. Update the
                // fencer's list of these VMs now, before the agent can start a new one.
                self.lease.sync_protected(&self.core).map_err(lease_file_error)?;
            }
            LoopInput::Observed(Ok(domains)) => {
                let reconnected = self.core.hypervisor() == HypervisorHealth::Unreachable;
                self.core.handle_observed(now, &domains);
                self.update_cloud();
                let ids: Vec<VmId> = self.core.vms().map(|(vm, _)| vm.id).collect();
                self.drift_checks.handle_poll(&ids);
                if reconnected || !self.described {
                    tracing::info!(domains = domains.len(), "hypervisor is reachable");
                    self.described = true;
                    self.describe();
                }
            }
            LoopInput::Observed(Err(error)) => {
                self.log_hypervisor_lost(&error);
                self.core.handle_observe_failed(now);
                self.update_cloud();
            }
            LoopInput::TaskDone { vm, outcome } => self.handle_task_done(now, vm, outcome),
            LoopInput::Hypervisor(HypervisorEvent::Domain(vm)) => {
                self.executor.outbound.handle_domain_event(vm);
                self.core.handle_domain_event(now, vm);
            }
            LoopInput::Hypervisor(HypervisorEvent::Changed(vm)) => self.drift_checks.push(vm),
            LoopInput::Hypervisor(HypervisorEvent::Lost) => self.core.handle_hypervisor_lost(now),
            LoopInput::HostInfo(host_info) => self.handle_host_info(host_info, uplink),
            LoopInput::Compared { vm, changes: Ok(changes) } => {
                self.core.handle_drift_checked(now, vm, &changes);
            }
            LoopInput::Compared { vm, changes: Err(error) } => {
                tracing::debug!(%vm, %error, "drift check failed");
            }
            LoopInput::Addresses(vm, found) => self.core.handle_addresses(vm, found),
            LoopInput::Probed(probe, result) => self.core.handle_probe(now, &probe, result),
            LoopInput::AssignedVms(response_tx) => drop(response_tx.send(self.assigned_vms())),
            LoopInput::InventoryRefresh(networks, disk_space) => {
                // If the hypervisor could not list its networks, keep the previous list.
                if let (Ok(networks), Some(host_info)) = (networks, &mut self.host_info) {
                    host_info.networks = networks;
                }
                if let Some(disk_space) = disk_space {
                    self.update_inventory(disk_space, uplink);
                }
            }
            LoopInput::Local { request, origin, response_tx } => {
                let (clock, members) = (self.clock.system_time(), self.members.list());
                let context = admin_requests::LocalContext {
                    files: &self.files,
                    calls: &self.executor.calls,
                    backups: &self.local_backups,
                    host: &self.name,
                    origin: &origin,
                    uplink: LocalUplink {
                        quota_spent_until: self
                            .link
                            .as_ref()
                            .and_then(|link| link.quota_spent_until(self.clock.timestamp()))
                            .map(UtcTime),
                        ..self.diagnosis.describe(now, clock, members, self.reporter.is_connected())
                    },
                };
                admin_requests::handle(&mut self.core, context, now, request, response_tx);
            }
            LoopInput::Reconciler(call) => call.0(&mut self.core),
            LoopInput::ScheduledAction { vm, kind, outcome_tx } => {
                if let Some(action) = self.core.begin_scheduled_action(vm, kind) {
                    self.scheduled_actions.insert(vm, outcome_tx);
                    self.executor.perform(action, &mut self.signatures);
                }
            }
            LoopInput::Alive(response) => drop(response.send(())),
        }
        Ok(())
    }

    fn handle_migration(&mut self, request: MigrationRequest) {
        let (SourceAttempt { vm, host: from, cluster, attempt }, query) = request;
        let now = clock::since_boot();
        // Another cluster can issue a certificate for any host id, so the id alone proves nothing.
        let is_expected = match self.core.vm(vm) {
            Some((desired, _)) => desired.cluster_move.map(|it| it.cluster) == cluster,
            None => cluster.is_none(),
        };
        match query {
            MigrationQuery::Prepare(response_tx) if !is_expected => {
                let _ = response_tx.send(DestinationReadiness::Unexpected);
            }
            MigrationQuery::HandOver(response_tx) if !is_expected => {
                let _ = response_tx.send(false);
            }
            MigrationQuery::Desired(response_tx) => {
                let desired = self.core.vm(vm).filter(|_| is_expected);
                let _ = response_tx.send(desired.map(|(it, _)| std::sync::Arc::clone(it)));
            }
            MigrationQuery::Prepare(response_tx) => {
                let readiness = match self.executor.network.readiness(vm) {
                    NetworkReadiness::Ready => {
                        self.core.handle_prepare_migration(now, vm, from, attempt)
                    }
                    NetworkReadiness::Pending => DestinationReadiness::Preparing,
                    NetworkReadiness::Failed(reason) => DestinationReadiness::Failed(reason),
                };
                // The requester may have disconnected.
                let _ = response_tx.send(readiness);
            }
            MigrationQuery::HandOver(response_tx) => {
                let taken = self.core.handle_handover(now, vm, from, attempt);
                if taken && !self.core.is_settled(vm) {
                    // This host now owns the migrated VM, but must still resume or stop the guest.
                    // Delay the response to the migration source until that task finishes.
                    self.handovers.insert(vm, response_tx);
                } else {
                    let _ = response_tx.send(taken);
                }
            }
        }
    }

    fn handle_task_done(&mut self, now: Duration, vm: VmId, outcome: TaskOutcome) {
        let _span = self.traces.finish(vm, &outcome).entered();
        self.executor.handle_task_done(vm);
        if let Some(outcome_tx) = self.scheduled_actions.remove(&vm) {
            let _ = outcome_tx.send(outcome.clone());
        }
        if let Some(response_tx) = self.handovers.remove(&vm) {
            let _ = response_tx.send(outcome == TaskOutcome::Done);
        }
        match &outcome {
            TaskOutcome::Rejected(reason) => tracing::warn!(%vm, reason, "task failed"),
            other => tracing::debug!(%vm, outcome = ?other, "task finished"),
        }
        self.core.handle_task_done(now, vm, outcome);
        let reported = self.inventory.as_ref().map(|it| &it.encryption.vms);
        if reported.is_some_and(|vms| !vms.contains(&vm)) && encryption::is_required(vm) {
            let gauge = self.gauge.clone();
            self.executor.calls.refresh_inventory(move || gauge.read());
        }
    }

    fn describe(&mut self) {
        let (files, gauge) = (self.files.clone(), self.gauge.clone());
        self.executor.calls.describe(move || {
            files.volumes().rescan();
            gauge.read()
        });
    }

    fn handle_host_info(
        &mut self,
        host_info: HypervisorResult<(HostInfo, DiskCapacity)>,
        uplink: &Uplink,
    ) {
        self.executor.calls.handle_described();
        match host_info {
            Ok((host_info, disk_space)) => {
                self.host_info = Some(host_info);
                self.update_inventory(disk_space, uplink);
            }
            Err(error) => {
                self.described = false;
                tracing::warn!(%error, "cannot get host information from the hypervisor");
            }
        }
    }

    fn rebalance_link(&mut self, uplink: &Uplink) {
        // The site's offset from UTC changes with the seasons.
        self.update_link_caps(uplink);
        let leader = self.reporter.leader().and_then(|leader| uplink.session(leader));
        if let Some((transfers, leader)) = uplink.transfers().measure().zip(leader.as_ref()) {
            // If the send queue is full, the next report replaces this one.
            let _ = leader.try_send(TrafficClass::Command, &FromAgent::Transfers(transfers));
        }
        if let Some(link) = &mut self.link {
            link.set_metered(self.core.saves_traffic());
            link.rebalance(self.clock, &uplink.sessions(), leader.as_ref());
            self.samples.set_quota_used(link.monthly_quota_used(self.clock.timestamp()));
        }
    }

    fn assigned_vms(&self) -> Option<AssignedVms> {
        let vms = self.core.vms().map(|(vm, _)| (vm.id, vm.migration_role.clone()));
        (self.core.hypervisor() == HypervisorHealth::Ready).then(|| vms.collect())
    }

    fn handle_link(&mut self, event: LinkEvent, uplink: &Uplink) {
        let identity = uplink.endpoint().identity().current();
        self.diagnosis.handle_link(
            clock::since_boot(),
            &event,
            &identity,
            uplink.links().is_metered(),
        );
        match event {
            LinkEvent::Up(member, session) => {
                tracing::info!(%member, addr = %session.remote_addr(), "connected");
                self.failures.remove(&member);
                uplink.serve(member, session, self.executor.outbound.clone());
                // If this host's IP address is still unknown, take it from the route to the
                // control plane. The new connection shows that such a route now exists.
                if let Some(inventory) = &mut self.inventory {
                    inventory.address = inventory.address.or_else(|| uplink.own_address());
                }
                self.core.handle_member_connected(clock::since_boot());
            }
            LinkEvent::Down(member, SessionError::Closed(CloseReason::Finished))
                if uplink.links().is_metered() =>
            {
                tracing::info!(%member, "closed a session that a metered host does not need");
            }
            LinkEvent::Down(member, error) => {
                tracing::warn!(%member, %error, "disconnected; VMs keep running");
            }
            LinkEvent::Failed(member, ConnectError::WrongMember { found, .. }) => {
                self.replace_member(member, found, uplink);
            }
            LinkEvent::Failed(
                member,
                ConnectError::Rejected { rejection: HelloRejection::Revoked, .. },
            ) => {
                let text =
                    "this host was revoked or removed from the cluster and will not start VMs";
                if self.failures.insert(member, text.to_owned()).as_deref() != Some(text) {
                    tracing::error!(%member, "{text}");
                }
                self.core.handle_removed(clock::since_boot());
                // No revocation can reach this host any more.
                self.credentials_tx.send_replace(Vec::new());
                // This host is no longer in the cluster, so delete the guest data that it cached
                // from past migrations.
                let migration_cache = self.migration_cache.clone();
                blocking::detach(move || migration_cache.clear());
            }
            LinkEvent::Failed(member, error) => {
                let text = error.to_string();
                if self.failures.get(&member) != Some(&text) {
                    tracing::warn!(%member, error = text, "cannot connect; trying again");
                    self.failures.insert(member, text);
                }
            }
        }
    }

    /// Replaces `member` with `found` in the list of control-plane members. Called when the agent
    /// dialed the address of `member` but reached `found`. This happens after the control plane is
    /// restored from a backup.
    fn replace_member(&mut self, member: MemberId, found: MemberId, uplink: &Uplink) {
        tracing::info!(%member, %found, "a different member now has this address");
        let mut members = self.members.list().to_vec();
        members.retain(|known| known.id != found);
        for known in members.iter_mut().filter(|known| known.id == member) {
            known.id = found;
        }
        self.set_members(&members, uplink);
    }

    pub(super) fn pacing(&self) -> ReconnectPacing {
        ReconnectPacing {
            window: self.members.window(),
            holds_lease: self.core.depends_on_contact(),
            leader: self.reporter.leader(),
            is_metered: self.core.saves_traffic(),
        }
    }

    fn set_members(&mut self, members: &[MemberAddress], uplink: &Uplink) {
        match self.members.replace(members) {
            Ok(true) => uplink.set_members(self.members.list()),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "cannot save member list"),
        }
    }

    fn handle_message(&mut self, control: ControlMessage, uplink: &Uplink) {
        let from = control.from;
        match control.message {
            ToAgent::Leadership { term, leader } => {
                if self.reporter.handle_leadership(term, leader) {
                    tracing::info!(%term, leader = leader.map(|leader| leader.0), "leadership changed");
                    uplink.links().set_pacing(self.pacing());
                }
            }
            ToAgent::Members(members) => {
                // If the leader is known, ignore member lists sent by followers, because they may
                // be stale.
                if self.reporter.leader().is_some_and(|leader| leader != from) {
                    return;
                }
                self.set_members(&members, uplink);
            }
            ToAgent::Desired(signed) => self.handle_desired(from, signed),
            ToAgent::Traces(traces) => self.traces.replace(clock::since_boot(), traces),
            ToAgent::LinkGrant(grant) => {
                if let Some(link) = &mut self.link
                    && self.reporter.leader() == Some(from)
                {
                    link.handle_grant(self.clock.timestamp(), &uplink.sessions(), grant);
                }
            }
            ToAgent::TransferOrders(orders) => uplink.transfers().handle_orders(&orders),
            ToAgent::Reconnect(window) => {
                if let Err(error) = self.members.set_window(window) {
                    tracing::error!(%error, "cannot save the reconnection window");
                }
            }
            ToAgent::Acknowledged { sent, stored } => {
                let (now, sent) = (clock::since_boot(), Duration::from(sent));
                // Times count from boot, so a send time in the future means that the heartbeat was
                // sent before a reboot. Ignore its acknowledgement.
                if sent <= now {
                    self.heartbeat_timer.handle_answer();
                    self.core.handle_acknowledged(now, sent, stored);
                }
            }
            ToAgent::Vote { installation, register } => {
                self.handle_site_message(
                    VoterId::Witness,
                    SiteMessage::Vote { installation, register },
                );
            }
            ToAgent::Release { host, generation } => self.core.handle_release(host, generation),
        }
    }

    fn handle_desired(&mut self, from: MemberId, signed: SignedDesiredSet) {
        if !self.signatures.is_valid(&signed) {
            tracing::error!(member = %from, "rejected VM assignments: invalid signature");
            return;
        }
        let set = match signed.decode() {
            Ok(set) => set,
            Err(error) => {
                tracing::error!(
                    member = %from, %error, "cannot decode VM assignments; upgrade this agent"
                );
                return;
            }
        };
        let (generation, vms) = (set.generation, set.vms.len());
        let (encryption, site) = (set.encryption.clone(), set.site.clone());
        let drives = set.guest_drives();
        match self.core.handle_desired(clock::since_boot(), set) {
            Ok(Acceptance::Accepted) => {
                self.signatures.admit(generation, signed);
                self.keys.follow(encryption.as_deref(), site.as_deref());
                blocking::detach(move || {
                    if let Err(error) = guest_drives::retain(drives) {
                        tracing::warn!(%error, "cannot return a drive to the host");
                    }
                });
                tracing::info!(%generation, vms, "accepted VM assignments");
            }
            Ok(Acceptance::Unchanged) => {}
            Err(
                rejection @ (DesiredRejection::Stale { .. }
                | DesiredRejection::UnawareOfTakeover(_)),
            ) => {
                tracing::debug!(member = %from, "{rejection}");
            }
            Err(rejection) => tracing::error!(member = %from, "bad VM assignments: {rejection}"),
        }
    }

    /// Returns this host's inventory and the desired and actual state of its VMs. The control plane
    /// uses them to catch up after it is restored from a backup.
    fn host_state(&self) -> Option<Box<HostState>> {
        let (desired, states) = self.core.resync_state()?;
        let desired =
            DesiredSet { encryption: None, import_sources: Vec::new(), ..desired.clone() };
        Some(Box::new(HostState { inventory: self.inventory.clone()?, desired, states }))
    }

    fn heartbeat(&self) -> Heartbeat {
        let vms_running = u32::try_from(self.core.running()).unwrap_or(u32::MAX);
        let summary = HostSummary { vms_running, ..*self.usage.lock() };
        let (generation, hypervisor) = (self.core.generation(), self.core.hypervisor());
        Heartbeat { sent: Millis::from(clock::since_boot()), generation, hypervisor, summary }
    }

    fn update_inventory(&mut self, measured: DiskCapacity, uplink: &Uplink) {
        let DiskCapacity { disk, pools, mut encryption } = measured;
        encryption.is_sealed = self.keys.is_sealed();
        let Some(host_info) = self.host_info.clone() else { return };
        let host_info = HostInfo { disk: host_info.disk.or(Some(disk)), pools, ..host_info };
        self.inventory = Some(self.inventory_of(host_info, encryption, uplink));
    }

    fn inventory_of(
        &self,
        host_info: HostInfo,
        encryption: EncryptionReport,
        uplink: &Uplink,
    ) -> HostInventory {
        let (mut capacity, mut pools) = (
            self.config.capacity(&host_info, self.files.topology()),
            self.config.pool_capacities(&host_info),
        );
        if let Some(reported) = &self.inventory {
            capacity.disk = capacity::with_hysteresis(reported.capacity.disk, capacity.disk);
            for (name, disk_space) in &mut pools {
                if let Some(reported) = reported.pools.get(name) {
                    disk_space.disk = capacity::with_hysteresis(reported.disk, disk_space.disk);
                }
            }
        }
        let cloud = self.executor.calls.cloud().map(|cloud| Box::new(cloud.offer()));
        let seen = || uplink.own_address().or_else(|| self.inventory.as_ref()?.address);
        let inventory = HostInventory {
            name: self.name.clone(),
            agent_version: novacron_daemon::version().to_owned(),
            capacity,
            hypervisor: host_info.description,
            cpu: HostCpu { architecture: std::env::consts::ARCH.into(), threads: host_info.cpus.0 },
            pools,
            pool_reports: self.pool_reports_rx.borrow().clone(),
            dedicated: self.files.topology().clone(),
            devices: Box::new(self.usb_rx.borrow().clone()),
            networks: host_info.networks,
            managed_networks: self.executor.network.report(self.config.bridge.is_some()),
            platform: host_info.platform.map(Into::into),
            labels: self.config.labels.clone(),
            address: self.config.advertise.or_else(seen),
            volumes: self.volumes_rx.borrow().clone(),
            trash: Vec::new(),
            cloud,
            is_shutting_down: self.core.is_shutting_down(),
            is_witness: self.config.witness,
            encryption: Box::new(encryption),
            drive_faults: self.drives_rx.borrow().faults(),
            // The report is missing for a moment whenever the updater restarts.
            system: novacron_daemon::upgrade::system_report()
                .map(|report| Box::new(report.summary))
                .or_else(|| self.inventory.as_ref()?.system.clone()),
        };
        HostInventory {
            trash: trash::listings(&self.trash_rx.borrow(), trash_room(&inventory)),
            ..inventory
        }
    }

    fn run_upkeep(&mut self) {
        self.describe();
        self.executor.collect(self.core.files_in_use());
        // A finished migration to this host can leave two kinds of stale files. Remove both:
        // - Guest pages that were cached when the VM migrated away, if the VM returned before they
        //   were fully written.
        // - The marker file of an unfinished incoming migration, if the control plane completed the
        //   migration in place of the source host.
        let home =
            self.core.vms().filter(|(vm, _)| vm.migration_role.is_resident()).map(|(vm, _)| vm.id);
        let (home, migration_cache, files) =
            (home.collect::<Vec<_>>(), self.migration_cache.clone(), self.files.clone());
        blocking::detach(move || {
            for vm in home {
                migration_cache.remove(vm);
                let _ = files.mark_arrived(vm).and_then(|()| files.record_tpm(vm));
            }
        });
    }

    fn log_hypervisor_lost(&self, error: &HypervisorError) {
        if self.core.hypervisor() == HypervisorHealth::Ready {
            tracing::warn!(%error, "hypervisor is unreachable; VMs keep running but cannot be changed");
        }
    }
}

fn ticks(period: Duration) -> tokio::time::Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Sleeps until `at`, measured since boot, or forever for `None`.
async fn sleep_until(at: Option<Duration>) {
    match at {
        Some(at) => tokio::time::sleep(at.saturating_sub(clock::since_boot())).await,
        None => std::future::pending().await,
    }
}
