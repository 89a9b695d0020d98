//! The register of this host's large transfers on the uplink, which enforces the leader's plan for them.
//!
//! A transfer that has a session of its own is limited by that session's rate. Any other waits after
//! each piece. The site's cap applies to those in `control::bandwidth_caps`.

mod peer;
mod repository;
pub(crate) mod throttle;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::Readings;
use novacron_daemon::clock;
use novacron_protocol::limits::CAP_MIN;
use novacron_protocol::site::transfer::{
    HOST_TRANSFERS_MAX, TransferClass, TransferDirection, TransferOrder, TransferReport,
};
use novacron_protocol::{Bitrate, ByteCount, Millis, VmId};
use novacron_transport::uplinks::Uplinks;
use novacron_transport::{CloseReason, Session};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::throttle::RateLimiter;

/// Time after which the leader's orders lapse.
const ORDER_LIFETIME: Duration = Duration::from_secs(10);
/// A transfer leaves the queue after this long without a byte, such as a restore that waits for a boot.
const IDLE_AFTER: Duration = Duration::from_secs(60);

/// Estimates the remaining bytes of a transfer from those that it has moved.
pub(crate) type RemainingBytes = Box<dyn Fn(ByteCount) -> Option<ByteCount> + Send + Sync>;

/// What a new transfer is for.
pub(crate) struct TransferSpec {
    pub(crate) class: TransferClass,
    pub(crate) direction: TransferDirection,
    pub(crate) vm: Option<VmId>,
    /// The deadline, since boot.
    pub(crate) due: Option<Duration>,
    pub(crate) remaining: RemainingBytes,
}

/// A handle to the register.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Transfers")]
pub struct Transfers(Arc<Mutex<TransferRegister>>);

#[derive(Default)]
struct TransferRegister {
    site: String,
    last_id: u32,
    active: BTreeMap<u32, ActiveTransfer>,
    measured_at: Duration,
    ordered_at: Duration,
    was_reported: bool,
    is_quota_spent: bool,
    /// The limits of a new transfer with a direct session, as `[upload, download]`.
    spare: [Option<Bitrate>; 2],
    /// Bytes by class since the last sample.
    traffic: BTreeMap<TransferClass, ByteCount>,
    /// Bytes that transfers have moved through the members' sessions, and that are not yet deducted
    /// from the traffic of those.
    carried: ByteCount,
    /// Bytes of direct sessions that do not count towards the quota yet.
    direct: ByteCount,
}

struct ActiveTransfer {
    spec: TransferSpec,
    path: TransferPath,
    limiter: RateLimiter,
    session: Option<Session>,
    /// The bytes that the session had carried before the transfer.
    earlier: ByteCount,
    moved: ByteCount,
    moved_at: Option<Duration>,
    /// `moved` at the last measurement.
    measured: ByteCount,
    rate: Bitrate,
    /// The mean of the last few rates, because chunks and packs can take seconds each.
    mean_rate: Option<Bitrate>,
    order: Option<TransferOrder>,
    /// The part of the site's cap, for a direct session.
    cap: Option<Bitrate>,
    /// The limit of the receiving site.
    peer_limit: Option<Bitrate>,
    limit_tx: watch::Sender<Option<Bitrate>>,
}

/// The connection whose share of the cap a transfer uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransferPath {
    Members,
    Repository,
    /// A session with a host of another site.
    Direct,
}

/// One transfer. Dropping it ends the transfer.
#[derive(Debug)]
pub struct Transfer {
    all: Transfers,
    id: u32,
}

impl TransferSpec {
    /// A transfer of unknown size, without a deadline.
    pub(crate) fn new(
        class: TransferClass,
        direction: TransferDirection,
        vm: Option<VmId>,
    ) -> Self {
        Self { class, direction, vm, due: None, remaining: Box::new(|_| None) }
    }

    /// Sets the transfer's size, or an upper bound of it.
    pub(crate) fn of_size(self, size: ByteCount) -> Self {
        Self { remaining: Box::new(move |moved| Some(size.saturating_sub(moved))), ..self }
    }
}

impl Transfers {
    pub(crate) fn set_site(&self, site: &str) {
        site.clone_into(&mut self.0.lock().site);
    }

    /// Begins a transfer through the members' sessions. It joins the queue with its first bytes.
    pub(crate) fn begin(&self, spec: TransferSpec) -> Transfer {
        self.begin_on(spec, None)
    }

    fn begin_on(&self, spec: TransferSpec, session: Option<&Session>) -> Transfer {
        let mut register = self.0.lock();
        // A session's bytes must count once, however many transfers its peer announces.
        for other in register.active.values_mut() {
            other.session.take_if(|it| Some(it.stable_id()) == session.map(Session::stable_id));
        }
        let is_direct = session.is_some_and(|it| !it.is_relayed());
        let mut transfer = ActiveTransfer {
            path: if is_direct { TransferPath::Direct } else { TransferPath::Members },
            cap: register.spare[spec.direction as usize].filter(|_| is_direct),
            spec,
            limiter: RateLimiter::default(),
            session: session.cloned(),
            earlier: session.map(session_bytes).unwrap_or_default(),
            moved: ByteCount::ZERO,
            moved_at: None,
            measured: ByteCount::ZERO,
            rate: Bitrate::ZERO,
            mean_rate: None,
            order: None,
            peer_limit: None,
            limit_tx: watch::Sender::default(),
        };
        transfer.enforce();
        register.last_id = register.last_id.wrapping_add(1);
        let id = register.last_id;
        register.active.insert(id, transfer);
        Transfer { all: self.clone(), id }
    }

    pub(crate) fn is_quota_spent(&self) -> bool {
        self.0.lock().is_quota_spent
    }

    /// Whether the quota is spent, or only an uplink that is not for large transfers works.
    pub(crate) fn defers_downloads(&self) -> bool {
        self.is_quota_spent() || Uplinks::get().is_some_and(Uplinks::defers_bulk)
    }

    /// While the quota is spent, ends the transfers between hosts. At the minimal rate they would still
    /// cost gigabytes a month, and a migrating guest's writes would wait for them.
    pub(crate) fn set_quota_spent(&self, is_spent: bool) {
        let mut register = self.0.lock();
        register.is_quota_spent = is_spent;
        let active = register.active.values().filter(|_| is_spent);
        let sessions = Vec::from_iter(active.filter_map(|it| it.session.clone()));
        drop(register);
        for session in sessions {
            session.close(CloseReason::QuotaSpent);
        }
    }

    /// Whether [`Self::measure`] has anything to do.
    pub(crate) fn is_busy(&self) -> bool {
        let register = self.0.lock();
        register.was_reported || !register.active.is_empty()
    }

    /// Measures the rates since the last call. Returns the report for the leader, if one is due.
    pub(crate) fn measure(&self) -> Option<Vec<TransferReport>> {
        let (now, register) = (clock::since_boot(), &mut *self.0.lock());
        let elapsed = now.saturating_sub(std::mem::replace(&mut register.measured_at, now));
        let elapsed = elapsed.clamp(Duration::from_millis(500), Duration::from_secs(2));
        let mut reports = Vec::new();
        for id in Vec::from_iter(register.active.keys().copied()) {
            register.count(id, now);
        }
        for (&id, transfer) in &mut register.active {
            let before = std::mem::replace(&mut transfer.measured, transfer.moved);
            transfer.rate = transfer.moved.saturating_sub(before) / elapsed;
            transfer.order.take_if(|_| now > register.ordered_at + ORDER_LIFETIME);
            transfer.enforce();
            if transfer.moved_at.is_some_and(|at| now < at + IDLE_AFTER) {
                let TransferSpec { class, direction, vm, due, ref remaining } = transfer.spec;
                let due_in = due.map(|due| Millis::from(due.saturating_sub(now)));
                let (remaining, latest) = (remaining(transfer.moved), transfer.rate);
                let rate = transfer
                    .mean_rate
                    .map_or(latest, |mean| Bitrate(mean.0 / 4 * 3 + latest.0 / 4));
                transfer.mean_rate = Some(rate);
                reports.push(TransferReport { id, class, direction, vm, remaining, due_in, rate });
            }
        }
        // Other hosts decide how many downloads there are, and must not crowd out the uploads.
        reports.sort_by_key(|report| report.direction == TransferDirection::Download);
        reports.truncate(HOST_TRANSFERS_MAX);
        let was_reported = std::mem::replace(&mut register.was_reported, !reports.is_empty());
        (was_reported || !reports.is_empty()).then_some(reports)
    }

    pub(crate) fn handle_orders(&self, orders: &[TransferOrder]) {
        let mut register = self.0.lock();
        register.ordered_at = clock::since_boot();
        for (id, transfer) in &mut register.active {
            let order = orders.iter().find(|order| order.id == *id).copied();
            if order.is_some_and(|it| it.is_late) && !transfer.is_late() {
                let (class, vm) =
                    (transfer.spec.class, transfer.spec.vm.map(tracing::field::display));
                tracing::warn!(%class, vm, "the uplink is too slow for this transfer to meet its deadline");
            }
            transfer.order = order;
            transfer.enforce();
        }
    }

    /// Returns the id, direction and rate of each transfer with a direct session, and the bytes of all
    /// such transfers since the last call.
    pub(crate) fn take_direct(&self) -> (Vec<(u32, TransferDirection, Bitrate)>, ByteCount) {
        let mut register = self.0.lock();
        let direct = register.active.iter().filter(|(_, it)| it.path == TransferPath::Direct);
        let rates = direct.map(|(id, it)| (*id, it.spec.direction, it.rate)).collect();
        (rates, std::mem::take(&mut register.direct))
    }

    /// Whether a running guest waits for transfer `id`.
    pub(crate) fn blocks_guest(&self, id: u32) -> bool {
        self.0.lock().active.get(&id).is_some_and(|it| it.spec.class.blocks_guest())
    }

    /// Sets the parts of the site's cap for these transfers, and `spare` for new ones.
    pub(crate) fn set_caps(
        &self,
        caps: impl Iterator<Item = (u32, Option<Bitrate>)>,
        spare: [Option<Bitrate>; 2],
    ) {
        let mut register = self.0.lock();
        register.spare = spare;
        for (id, cap) in caps {
            if let Some(transfer) = register.active.get_mut(&id) {
                transfer.cap = cap;
                transfer.enforce();
            }
        }
    }

    /// Samples the traffic since the last call, in which the members' sessions carried `with_members`.
    pub(crate) fn read_metrics(&self, with_members: ByteCount) -> Readings {
        let (mut register, mut readings) = (self.0.lock(), Readings::default());
        let other = with_members.saturating_sub(register.carried);
        register.carried = register.carried.saturating_sub(with_members);
        readings.gauge("novacron_link_traffic_bytes", &["other"], other.0 as f64);
        for (class, bytes) in &mut register.traffic {
            readings.gauge(
                "novacron_link_traffic_bytes",
                &[(*class).into()],
                std::mem::take(bytes).0 as f64,
            );
        }
        let late = register.active.values().filter(|it| it.is_late()).count();
        readings.gauge("novacron_link_late_transfers", &[], late as f64);
        readings
    }
}

impl TransferRegister {
    /// Adds the new bytes of a transfer to the totals.
    fn count(&mut self, id: u32, now: Duration) {
        let Some(transfer) = self.active.get_mut(&id) else { return };
        let bytes = match &transfer.session {
            Some(session) => {
                session_bytes(session).saturating_sub(transfer.earlier + transfer.moved)
            }
            None => std::mem::take(&mut transfer.limiter.transferred),
        };
        if bytes == ByteCount::ZERO {
            return;
        }
        transfer.moved += bytes;
        transfer.moved_at = Some(now);
        *self.traffic.entry(transfer.spec.class).or_default() += bytes;
        match transfer.path {
            TransferPath::Members => self.carried += bytes,
            TransferPath::Direct => self.direct += bytes,
            TransferPath::Repository => {}
        }
    }
}

fn session_bytes(session: &Session) -> ByteCount {
    ByteCount(session.stats().ip_bytes.iter().sum())
}

impl ActiveTransfer {
    fn is_late(&self) -> bool {
        self.order.is_some_and(|order| order.is_late)
    }

    fn enforce(&mut self) {
        let held = self.order.and_then(|it| it.rate_max);
        let waits =
            !self.spec.class.blocks_guest() && Uplinks::get().is_some_and(Uplinks::defers_bulk);
        let limit = [held, waits.then_some(CAP_MIN), self.cap, self.peer_limit]
            .into_iter()
            .flatten()
            .min()
            .map(|it| it.max(CAP_MIN));
        if self.limit_tx.send_if_modified(|old| std::mem::replace(old, limit) != limit) {
            self.limiter.limit = limit;
            let sender =
                self.session.as_ref().filter(|_| self.spec.direction == TransferDirection::Upload);
            sender.inspect(|session| session.set_rate_max(limit));
        }
    }
}

impl Transfer {
    fn with<T>(&self, change: impl FnOnce(&mut ActiveTransfer) -> T) -> T {
        change(self.all.0.lock().active.get_mut(&self.id).expect("only the handle removes it"))
    }

    /// Counts a part of `bytes`, and returns the time to wait for it.
    fn reserve(&self, bytes: &mut ByteCount) -> Duration {
        self.with(|it| it.limiter.reserve(clock::since_boot(), bytes))
    }

    /// Counts `bytes`, and waits as long as they take at the transfer's limit. Returns early once downloads are deferred.
    pub(crate) async fn pace(&self, mut bytes: ByteCount) {
        while bytes > ByteCount::ZERO && !self.all.defers_downloads() {
            let wait = self.reserve(&mut bytes);
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
        }
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut register = self.all.0.lock();
        register.count(self.id, clock::since_boot());
        // Closing a session must not wait for the lock.
        let ended = register.active.remove(&self.id);
        drop((register, ended));
    }
}
