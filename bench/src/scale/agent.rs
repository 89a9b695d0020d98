//! Simulated agents. They use the agent's transport, messages and default intervals, but have no
//! journal or hypervisor and do not verify signatures: an assigned VM runs at once, and so does a
//! rebuilt one.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use anyhow::Result;
use novacron_protocol::encoding::codec;
use novacron_protocol::host::{HostInventory, HostSummary, HypervisorHealth};
use novacron_protocol::limits::FRAME_BYTES_MAX;
use novacron_protocol::vm::VmState;
use novacron_protocol::vm::rebuild::{ImageDownload, RebuildPhase, RebuildProgress};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::{FromAgent, Heartbeat, HostReport, ReconnectWindow, ToAgent};
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{DialAddress, Generation, MemberId, Millis, Term, VmId};
use novacron_transport::{
    ClusterAuthority, Endpoint, EndpointOptions, IdentityStore, KeyRequest, LinkEvent, Links,
    ReconnectPacing, Session,
};
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use super::{metrics, records};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which each tenth of the hosts is offline in turn.
const OUTAGE: Duration = Duration::from_secs(30);
const CERTIFICATE_TTL: Duration = Duration::from_secs(24 * 3600);

/// What the simulated agents share with the benchmark.
#[derive(Debug)]
pub(super) struct SimulatedFleet {
    pub(super) started: Instant,
    pub(super) members: Vec<(MemberId, DialAddress)>,
    /// The agents start as after a reboot, with the reconnection window that they have saved.
    pub(super) window: ReconnectWindow,
    pub(super) sends_metrics: bool,
    /// While this is true, agents do not report their VMs, so operations stay open.
    pub(super) holds_reports: watch::Sender<bool>,
    /// While this is true, a tenth of the hosts are silent.
    pub(super) has_outages: AtomicBool,
    pub(super) counters: FleetCounters,
}

#[derive(Debug, Default)]
pub(super) struct FleetCounters {
    pub(super) sessions: AtomicU64,
    pub(super) sessions_lost: AtomicU64,
    pub(super) vms: AtomicU64,
    pub(super) samples: AtomicU64,
    /// The longest time from a lease holder's heartbeat to the next acknowledgement after its own.
    pub(super) witness_silence_max_ms: AtomicU64,
    /// The time since `started` at which the members were last restarted.
    pub(super) restarted_ms: AtomicU64,
    /// Hosts that have had a heartbeat answered since then.
    pub(super) hosts_back: AtomicU64,
    pub(super) lease_holders_back: AtomicU64,
    /// How long the last lease holder among them took.
    pub(super) lease_holders_back_ms: AtomicU64,
}

struct SimulatedAgent {
    number: u32,
    fleet: Arc<SimulatedFleet>,
    links: Arc<Links>,
    inventory: HostInventory,
    report: HostReport,
    vms: watch::Sender<Vec<VmId>>,
    leadership: (Term, Option<MemberId>),
    /// The term and session in which the inventory was sent.
    introduced: Option<(Term, u64)>,
    is_reported: bool,
    needs_lease: bool,
    holds_lease: bool,
    window: ReconnectWindow,
    renewed_at: Option<Millis>,
}

impl SimulatedFleet {
    pub(super) fn now(&self) -> Millis {
        self.started.elapsed().into()
    }

    /// Starts the agent of host `number` on the current runtime. With `needs_lease`, it behaves as
    /// a lease holder once it has a VM.
    pub(super) fn spawn(
        self: &Arc<Self>,
        authority: &ClusterAuthority,
        number: u32,
        needs_lease: bool,
    ) -> Result<()> {
        let (host, request) = (records::host_id(number), KeyRequest::generate()?);
        let certificate = authority.sign_host(request.csr(), host, CERTIFICATE_TTL)?;
        let identity = request.into_identity(&certificate, authority.certificate())?;
        let (listen, options) = ((Ipv4Addr::LOCALHOST, 0).into(), EndpointOptions::default());
        let (links, events) =
            Links::new(Endpoint::bind(listen, IdentityStore::new(identity), options)?);
        links.set_pacing(ReconnectPacing { window: self.window, ..ReconnectPacing::default() });
        links.set_members(&self.members);
        let (links, (vms, assigned)) = (Arc::new(links), watch::channel(Vec::new()));
        if self.sends_metrics {
            let (fleet, links) = (Arc::clone(self), Arc::clone(&links));
            tokio::spawn(async move {
                metrics::push(host, &links, assigned, &fleet.counters.samples).await;
            });
        }
        let agent = SimulatedAgent {
            number,
            fleet: Arc::clone(self),
            links,
            inventory: records::connected_inventory(number)?,
            report: HostReport {
                generation: Generation(0),
                vms: vec![],
                overrides: vec![],
                site: Default::default(),
            },
            vms,
            leadership: Default::default(),
            introduced: None,
            is_reported: false,
            needs_lease,
            holds_lease: false,
            window: self.window,
            renewed_at: None,
        };
        tokio::spawn(agent.run(events));
        Ok(())
    }
}

impl SimulatedAgent {
    async fn run(mut self, mut events: mpsc::Receiver<LinkEvent>) {
        let (messages_tx, mut messages) = mpsc::channel(16);
        let mut holds_reports = self.fleet.holds_reports.subscribe();
        let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut intervals = 0;
        loop {
            let mut is_heartbeat_due = false;
            tokio::select! {
                Some(event) = events.recv() => self.handle_link(event, &messages_tx),
                Some(message) = messages.recv() => self.handle_message(message),
                _ = holds_reports.changed() => {}
                _ = ticks.tick() => {
                    let Self { window, holds_lease, leadership: (_, leader), .. } = self;
                    let pacing = ReconnectPacing { window, holds_lease, leader, is_metered: false };
                    self.links.set_pacing(pacing);
                    intervals += 1;
                    intervals %= pacing.intervals_per_heartbeat(HEARTBEAT_INTERVAL);
                    is_heartbeat_due = intervals == 0;
                }
            }
            self.send(is_heartbeat_due);
        }
    }

    fn handle_link(&self, event: LinkEvent, messages_tx: &mpsc::Sender<ToAgent>) {
        let counters = &self.fleet.counters;
        match event {
            LinkEvent::Up(_, session) => {
                counters.sessions.fetch_add(1, Relaxed);
                tokio::spawn(receive(session, messages_tx.clone()));
            }
            LinkEvent::Down(..) => {
                counters.sessions.fetch_sub(1, Relaxed);
                counters.sessions_lost.fetch_add(1, Relaxed);
            }
            LinkEvent::Failed(..) => {}
        }
    }

    fn handle_message(&mut self, message: ToAgent) {
        match message {
            ToAgent::Leadership { term, leader } => {
                self.leadership = self.leadership.max((term, leader));
            }
            ToAgent::Reconnect(window) => self.window = window,
            ToAgent::Desired(signed) => {
                let set = signed.decode().expect("the leader sends valid desired sets");
                if set.generation <= self.report.generation {
                    return;
                }
                let added = set.vms.len().saturating_sub(self.report.vms.len());
                self.fleet.counters.vms.fetch_add(added as u64, Relaxed);
                self.holds_lease = self.needs_lease && !set.vms.is_empty();
                self.vms.send_replace(set.vms.iter().map(|vm| vm.id).collect());
                let running = set.vms.iter().map(observe);
                (self.report.generation, self.report.vms) = (set.generation, running.collect());
                self.is_reported = false;
            }
            ToAgent::Acknowledged { sent, .. } => self.handle_acknowledged(sent),
            ToAgent::Vote { .. } | ToAgent::Release { .. } => {}
            ToAgent::Members(_)
            | ToAgent::Traces(_)
            | ToAgent::LinkGrant(_)
            | ToAgent::TransferOrders(_) => {}
        }
    }

    fn handle_acknowledged(&mut self, sent: Millis) {
        let (counters, now) = (&self.fleet.counters, self.fleet.now().0);
        let (before, restarted) =
            (self.renewed_at.replace(sent), counters.restarted_ms.load(Relaxed));
        if let Some(before) = before.filter(|_| self.holds_lease) {
            counters.witness_silence_max_ms.fetch_max(now - before.0, Relaxed);
        }
        if sent.0 >= restarted && before.is_none_or(|before| before.0 < restarted) {
            counters.hosts_back.fetch_add(1, Relaxed);
            if self.holds_lease {
                counters.lease_holders_back.fetch_add(1, Relaxed);
                counters.lease_holders_back_ms.fetch_max(now - restarted, Relaxed);
            }
        }
    }

    /// Sends the leader what it does not know yet. A send fails only if the session has ended.
    fn send(&mut self, is_heartbeat_due: bool) {
        let turn = self.fleet.started.elapsed().as_secs() / OUTAGE.as_secs();
        if self.fleet.has_outages.load(Relaxed) && u64::from(self.number) % 10 == turn % 10 {
            self.introduced = None;
            return;
        }
        let (term, leader) = self.leadership;
        let Some(session) = leader.and_then(|id| self.links.session(id)) else { return };
        let current = (term, session.stable_id());
        let is_new = self.introduced.replace(current) != Some(current);
        let command = |message| session.try_send(TrafficClass::Command, &message).is_ok();
        if is_new {
            command(FromAgent::Inventory(self.inventory.clone().into()));
            command(FromAgent::Replicas(Vec::new()));
            self.is_reported = false;
        }
        if !self.is_reported && !*self.fleet.holds_reports.borrow() {
            self.is_reported = command(FromAgent::Report(self.report.clone()));
        }
        if is_new || is_heartbeat_due {
            let heartbeat = Heartbeat {
                sent: self.fleet.now(),
                generation: self.report.generation,
                hypervisor: HypervisorHealth::Ready,
                summary: HostSummary::default(),
            };
            let _ = session.try_send(TrafficClass::Lease, &FromAgent::Heartbeat(heartbeat));
        }
    }
}

fn observe(vm: &DesiredVm) -> ObservedVm {
    let next_image =
        vm.next_image.as_ref().map(|next| ImageDownload { image: next.image, error: None }.into());
    let rebuild = vm
        .rebuild
        .as_ref()
        .map(|it| RebuildProgress { id: it.id, phase: RebuildPhase::Done }.into());
    ObservedVm { next_image, rebuild, ..ObservedVm::new(vm.id, vm.revision, VmState::Running) }
}

async fn receive(session: Session, messages_tx: mpsc::Sender<ToAgent>) {
    while let Ok((_, bytes)) = session.recv().await {
        let message = codec::decode(&bytes, FRAME_BYTES_MAX).expect("members send valid messages");
        let _ = messages_tx.send(message).await;
    }
}
