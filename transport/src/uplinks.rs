//! A host's ways to the internet, if it has several: probes them, and assigns one to each connection.
//!
//! A connection uses an uplink through a socket that is bound to its interface, so the host's routes stay
//! as they are. Like the routes, the uplinks belong to the whole process.

mod probe;
mod routes;

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use novacron_protocol::LocalName;
pub use novacron_transport_core::uplink_health::UplinkHealth;
use novacron_transport_core::uplink_health::{self, UplinkStatus};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

pub(crate) use self::probe::{ECHO_REPLY, ECHO_REQUEST};

static UPLINKS: OnceLock<Uplinks> = OnceLock::new();

/// Number of members and proxies that probes are sent to.
const TARGETS_MAX: usize = 6;
/// A member that is down makes its sessions stall again and again.
const PROBE_GAP: Duration = Duration::from_millis(500);
/// The round-trip time that is assumed until a probe has measured it.
const RTT_GUESS: Duration = Duration::from_millis(600);

/// One entry of `uplinks` in `agent.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UplinkConfig {
    /// It needs a default route, with any metric.
    pub interface: LocalName,
    /// The lowest number is preferred, and uplinks with the same share the load. Defaults to the position.
    pub priority: Option<u8>,
    /// Whether the uplink is paid by volume.
    #[serde(default)]
    pub metered: bool,
    /// Whether backups, replicas, images and upgrades use it. By default they wait for a flat rate.
    pub bulk: Option<bool>,
}

/// The state of one uplink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UplinkReport {
    pub config: &'static UplinkConfig,
    pub health: UplinkHealth,
    pub is_active: bool,
}

/// The uplinks of this process.
#[derive(Debug)]
pub struct Uplinks {
    uplinks: Vec<Uplink>,
    statuses: watch::Sender<Vec<UplinkStatus>>,
    /// The latest first.
    targets: Mutex<VecDeque<SocketAddr>>,
}

#[derive(Debug)]
struct Uplink {
    config: UplinkConfig,
    is_suspect: Notify,
    /// Has one more reference for each ordinary connection, and for each bulk connection.
    users: [Arc<()>; 2],
}

/// The use of an uplink by one connection.
#[derive(Debug)]
pub(crate) struct UplinkLease {
    pub(crate) all: &'static Uplinks,
    at: usize,
    is_bulk: bool,
    /// A modem that is plugged in again keeps its name, but sockets are bound to this number.
    index: Option<String>,
    _user: Arc<()>,
}

impl Uplinks {
    /// Makes later connections use `configs`, if there are any. Must be called inside a tokio runtime.
    /// Only the first call has an effect.
    pub fn install(configs: &[UplinkConfig]) {
        let status = |(it, position): (&UplinkConfig, u8)| {
            UplinkStatus::new(it.priority.unwrap_or(position), it.metered)
        };
        let uplink = |config: &UplinkConfig| Uplink {
            config: config.clone(),
            is_suspect: Notify::new(),
            users: Default::default(),
        };
        let uplinks = Self {
            uplinks: configs.iter().map(uplink).collect(),
            statuses: watch::Sender::new(configs.iter().zip(1..).map(status).collect()),
            targets: Mutex::default(),
        };
        if !configs.is_empty()
            && UPLINKS.set(uplinks).is_ok()
            && let Some(all) = Self::get()
        {
            (0..configs.len()).for_each(|at| drop(tokio::spawn(all.monitor(at))));
        }
    }

    pub fn get() -> Option<&'static Self> {
        UPLINKS.get()
    }

    pub fn reports(&'static self) -> Vec<UplinkReport> {
        let statuses = self.statuses.borrow();
        let report = |(at, uplink): (usize, &'static Uplink)| UplinkReport {
            config: &uplink.config,
            health: statuses[at].health,
            is_active: uplink_health::active(&statuses).any(|it| it == at),
        };
        self.uplinks.iter().enumerate().map(report).collect()
    }

    /// Tests the uplink on `interface` now, with the peers of recent connections.
    ///
    /// # Errors
    /// Why it does not work.
    pub async fn test(&self, interface: &str) -> Result<Duration, &'static str> {
        routes::index_of(interface).ok_or("there is no such interface")?;
        let targets = Vec::from_iter(self.targets.lock().iter().copied());
        if targets.is_empty() {
            return Err("the members are not reached by a default route of any uplink");
        }
        match probe::measure(interface, &targets, RTT_GUESS).await {
            Some((UplinkHealth::Up, rtt)) => Ok(rtt),
            Some(_) => Err("it loses many packets"),
            None => Err("no member answers through it"),
        }
    }

    /// Whether transfers that can wait must do so, because no active uplink is meant for them.
    pub fn defers_bulk(&'static self) -> bool {
        let has_flat_rate = self.uplinks.iter().any(|it| !it.config.metered);
        let takes_bulk = |it: &UplinkConfig| it.bulk.unwrap_or(!it.metered || !has_flat_rate);
        !self.reports().iter().any(|it| it.is_active && takes_bulk(it.config))
    }

    /// Whether the host has a metered uplink, and does not use it at present.
    pub fn avoids_metered(&'static self) -> bool {
        let metered = Vec::from_iter(self.reports().into_iter().filter(|it| it.config.metered));
        !metered.is_empty() && metered.iter().all(|it| !it.is_active)
    }

    /// Returns the host's address on the first uplink, whichever is in use. Its site knows it by that.
    pub fn own_address(&self, member: SocketAddr) -> Option<IpAddr> {
        let interface = self.uplinks.first()?.config.interface.as_str();
        let socket = routes::bound_socket(Some(interface), routes::canonical(member)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    }

    /// Assigns the least used of the active uplinks to a connection with `peer`. Returns `None` if the
    /// peer is not reached through an uplink.
    pub(crate) fn lease_for(peer: SocketAddr, is_bulk: bool) -> Option<UplinkLease> {
        let all = Self::get()?;
        let interfaces = all.uplinks.iter().map(|it| it.config.interface.as_str());
        routes::is_behind(peer, interfaces).then(|| {
            if !is_bulk {
                all.add_target(peer);
            }
            all.lease(is_bulk, all.least_used(is_bulk))
        })
    }

    fn least_used(&self, is_bulk: bool) -> usize {
        let statuses = self.statuses.borrow();
        uplink_health::active(&statuses).min_by_key(|at| self.users(*at, is_bulk)).unwrap_or(0)
    }

    fn users(&self, at: usize, is_bulk: bool) -> usize {
        Arc::strong_count(&self.uplinks[at].users[usize::from(is_bulk)])
    }

    fn lease(&'static self, is_bulk: bool, at: usize) -> UplinkLease {
        let Uplink { config, users, .. } = &self.uplinks[at];
        let (index, user) =
            (routes::index_of(config.interface.as_str()), &users[usize::from(is_bulk)]);
        UplinkLease { all: self, at, is_bulk, index, _user: Arc::clone(user) }
    }

    fn add_target(&self, peer: SocketAddr) {
        let (mut targets, peer) = (self.targets.lock(), routes::canonical(peer));
        if targets.is_empty() {
            self.uplinks.iter().for_each(|it| it.is_suspect.notify_one());
        }
        targets.retain(|it| *it != peer);
        targets.push_front(peer);
        targets.truncate(TARGETS_MAX);
    }

    /// Notifies of each result of a probe.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<UplinkStatus>> {
        self.statuses.subscribe()
    }

    async fn monitor(&'static self, at: usize) {
        let (uplink, started, mut rtt) = (&self.uplinks[at], Instant::now(), RTT_GUESS);
        let interface = uplink.config.interface.as_str();
        loop {
            let before = self.statuses.borrow()[at];
            let is_suspect = async {
                // Sessions stay on an uplink that is down if all are, and stall there all the time.
                match before.health {
                    UplinkHealth::Down => std::future::pending().await,
                    _ => uplink.is_suspect.notified().await,
                }
            };
            let _ = timeout(before.probe_interval(), is_suspect).await;
            let targets = Vec::from_iter(self.targets.lock().iter().copied());
            if targets.is_empty() {
                continue;
            }
            let result;
            (result, rtt) = match probe::measure(interface, &targets, rtt).await {
                Some(measured) => measured,
                None => (UplinkHealth::Down, RTT_GUESS),
            };
            self.statuses.send_modify(|all| {
                uplink_health::handle_result(all, at, started.elapsed(), result);
                if all[at].health != before.health {
                    tracing::warn!(interface, health = ?all[at].health, "the uplink has changed");
                }
            });
            sleep(PROBE_GAP).await;
        }
    }
}

impl UplinkLease {
    pub(crate) fn interface(&self) -> &'static str {
        self.all.uplinks[self.at].config.interface.as_str()
    }

    /// Has the uplink probed soon, because the connection has stalled or loses packets.
    pub(crate) fn suspect(&self) {
        self.all.uplinks[self.at].is_suspect.notify_one();
    }

    /// Returns the lease that the connection should change to, if any.
    pub(crate) fn better(&self) -> Option<Self> {
        let (all, best) = (self.all, self.all.least_used(self.is_bulk));
        let is_active = uplink_health::active(&all.statuses.borrow()).any(|it| it == self.at);
        let is_crowded = all.users(self.at, self.is_bulk) > all.users(best, self.is_bulk) + 1;
        let is_replaced = routes::index_of(self.interface()) != self.index;
        (!is_active || is_crowded || is_replaced).then(|| all.lease(self.is_bulk, best))
    }
}
