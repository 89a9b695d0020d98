//! Enforces the site's bandwidth caps on this host's traffic to the control plane, to remote
//! repositories and to other sites.
//!
//! The leader grants the host a share of the site's cap. The agent divides that share by demand
//! among its sessions to the members, its repositories and its transfers with other sites. It limits its own send rate, and asks
//! each member to limit the rate in the other direction. Pairs are `[upload, download]`.
//!
//! The bytes used so far are saved to disk, so that daily and monthly quotas survive restarts.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use novacron_daemon::{Clock, clock};
use novacron_protocol::limits::CAP_MIN;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::site_link::LinkGrant;
use novacron_protocol::{Bitrate, ByteCount, Timestamp};
use novacron_transport::Session;
use novacron_transport::pba::{BandwidthCaps, HostShare, demand, divide};
use novacron_transport::uplinks::Uplinks;

use crate::files;
use crate::transfers::Transfers;
use crate::transfers::throttle::LinkThrottle;

/// How often the agent measures its traffic and divides its share of the cap.
pub(crate) const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of one-second ticks between saves of the bandwidth usage to disk. A crash loses at most a
/// minute of accounting.
const TICKS_PER_SAVE: u32 = 60;
/// Number of ticks after which an agent that reaches no member trusts its own clock. If that is ahead, it
/// starts a new month and forgets the count.
const TICKS_WITHOUT_CLUSTER_TIME: u32 = 600;
const FILE: &str = "link.bin";

/// This host's use of a link with bandwidth caps.
#[derive(Debug)]
pub(crate) struct CappedLink {
    caps: BandwidthCaps,
    share: HostShare,
    path: PathBuf,
    /// Traffic of each session to a member, by session id.
    sessions: BTreeMap<u64, SessionUsage>,
    repositories: [RateUsage; 2],
    throttle: Arc<LinkThrottle>,
    transfers: Transfers,
    /// Traffic of each transfer that has a direct session with another site, by its id.
    direct: [BTreeMap<u32, RateUsage>; 2],
    measured_at: Duration,
    ticks: u32,
    /// Bytes that wait for the cluster's time, to be counted in the right day and month.
    uncounted: ByteCount,
}

/// Traffic of one session.
#[derive(Debug, Clone, Copy, Default)]
struct SessionUsage {
    /// Bytes since the session started.
    totals: [u64; 2],
    rates: [RateUsage; 2],
    /// The inbound rate limit that this host last sent to the control-plane member. The member
    /// enforces the limit when it sends to this host.
    announced_rate: Option<Bitrate>,
}

/// Demand and limit of one session, or of all repositories, in one direction.
#[derive(Debug, Clone, Copy, Default)]
struct RateUsage {
    wanted: Bitrate,
    limit: Option<Bitrate>,
    /// The lowest limit since the last measurement. A grant can change the limit at any time.
    limit_min: Option<Bitrate>,
}

impl RateUsage {
    fn measure(&mut self, used: Bitrate) {
        self.wanted = demand(used, self.limit_min.take());
    }

    /// Sets the limit to at least [`CAP_MIN`], so that the host can always send heartbeats.
    fn set_limit(&mut self, limit: Option<Bitrate>) {
        self.limit = limit.map(|limit| limit.max(CAP_MIN));
        self.limit_min = self.limit_min.into_iter().chain(self.limit).min();
    }
}

impl CappedLink {
    /// Loads the saved bandwidth usage. If the file is unreadable, logs the error and counts from
    /// zero, so that the agent can still start.
    pub(crate) fn open(
        data_dir: &Path,
        caps: BandwidthCaps,
        throttle: &Arc<LinkThrottle>,
        transfers: &Transfers,
    ) -> Self {
        let path = data_dir.join(FILE);
        let share = match fs::read(&path) {
            Ok(bytes) => HostShare::decode(&bytes).unwrap_or_else(|error| {
                let path = path.display();
                tracing::error!(%path, %error, "bandwidth usage file is corrupt; counting from zero");
                HostShare::default()
            }),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::error!(path = %path.display(), %error, "cannot read bandwidth usage file");
                }
                HostShare::default()
            }
        };
        Self {
            caps,
            share,
            path,
            sessions: BTreeMap::new(),
            repositories: Default::default(),
            throttle: Arc::clone(throttle),
            transfers: transfers.clone(),
            direct: Default::default(),
            measured_at: clock::since_boot(),
            ticks: 0,
            uncounted: ByteCount::ZERO,
        }
    }

    pub(crate) fn set_caps(&mut self, caps: BandwidthCaps) {
        self.caps = caps;
    }

    fn current_caps(&self) -> BandwidthCaps {
        let caps = self.caps.clone();
        if is_on_flat_rate() { caps.without_quotas() } else { caps }
    }

    pub(crate) fn set_metered(&mut self, is_metered: bool) {
        self.share.set_metered(is_metered);
    }

    /// Returns when the site's quota renews, if it is used up.
    pub(crate) fn quota_spent_until(&self, at: Timestamp) -> Option<Timestamp> {
        let quota = self.share.remaining_quota(&self.current_caps(), at)?;
        (quota.remaining == ByteCount::ZERO).then_some(quota.renewed_at)
    }

    /// Returns the used part of the site's monthly quota, or `None` if it has none.
    pub(crate) fn monthly_quota_used(&self, at: Timestamp) -> Option<f64> {
        self.share.monthly_quota_used(&self.caps, at)
    }

    /// Records the traffic since the last call, reports this host's demand to the `leader`, and
    /// updates all limits.
    pub(crate) fn rebalance(
        &mut self,
        wall: Clock,
        sessions: &[Session],
        leader: Option<&Session>,
    ) {
        // Asked first, because the time can arrive at any moment.
        let is_time_known = wall.is_following() || self.ticks >= TICKS_WITHOUT_CLUSTER_TIME;
        let (now, at) = (clock::since_boot(), wall.timestamp());
        let bytes = self.measure(now, sessions);
        if !is_on_flat_rate() {
            self.uncounted += bytes;
        }
        if is_time_known {
            self.share.handle_transferred(now, &self.caps, at, std::mem::take(&mut self.uncounted));
        }
        let cap = self.share.site_cap(&self.current_caps(), at);
        // A migration pauses between its steps. At the rate that this suggests, its next call would time out.
        for (id, usage) in self.direct.iter_mut().flatten() {
            if let Some(cap) = cap.filter(|_| self.transfers.blocks_guest(*id)) {
                usage.wanted = usage.wanted.max(Bitrate(cap.0 / 4));
            }
        }
        let wanted = [0, 1].map(|direction: usize| {
            let sessions = self.sessions.values().map(|it| it.rates[direction].wanted);
            let direct = self.direct[direction].values().map(|it| it.wanted);
            sessions.chain(direct).sum::<Bitrate>() + self.repositories[direction].wanted
        });
        if let Some(leader) = leader
            && let Some(demand) = self.share.poll_demand(now, cap, wanted)
        {
            // If the send queue is full, the next report replaces this one.
            let _ = leader.try_send(TrafficClass::Command, &FromAgent::LinkDemand(demand));
        }
        self.apply(at, sessions);
        self.transfers.set_quota_spent(self.quota_spent_until(at).is_some());
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_SAVE) {
            self.save();
        }
    }

    /// Applies a new share at once, because the leader may already be granting the rest.
    pub(crate) fn handle_grant(&mut self, at: Timestamp, sessions: &[Session], grant: LinkGrant) {
        let hosts = self.share.hosts();
        self.share.handle_grant(clock::since_boot(), grant);
        self.apply(at, sessions);
        if self.share.hosts() != hosts {
            tracing::info!(hosts = grant.hosts, "sharing the site's bandwidth cap");
            self.save();
        }
    }

    /// Updates all demands, and returns the bytes sent and received since the last call.
    fn measure(&mut self, now: Duration, sessions: &[Session]) -> ByteCount {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.measured_at, now));
        let mut total = ByteCount::ZERO;
        let mut record = |rates: &mut [RateUsage; 2], bytes: [ByteCount; 2]| {
            for (rate, bytes) in rates.iter_mut().zip(bytes) {
                rate.measure(bytes / elapsed.max(REBALANCE_INTERVAL / 10));
                total += bytes;
            }
        };
        record(&mut self.repositories, self.throttle.take_transferred());
        let known = std::mem::take(&mut self.sessions);
        for session in sessions {
            let mut usage = known.get(&session.stable_id()).copied().unwrap_or_default();
            let [sent, received] = std::mem::replace(&mut usage.totals, session.stats().ip_bytes);
            let bytes = [usage.totals[0] - sent, usage.totals[1] - received];
            record(&mut usage.rates, bytes.map(ByteCount));
            self.sessions.insert(session.stable_id(), usage);
        }
        let ((rates, bytes), known) =
            (self.transfers.take_direct(), std::mem::take(&mut self.direct));
        for (id, direction, rate) in rates {
            // A new transfer has not shown what it needs yet.
            let usage = match known[direction as usize].get(&id).copied() {
                Some(mut usage) => {
                    usage.measure(rate);
                    usage
                }
                None => {
                    RateUsage { wanted: Bitrate(rate.0.saturating_mul(8)), ..RateUsage::default() }
                }
            };
            self.direct[direction as usize].insert(id, usage);
        }
        total + bytes
    }

    /// Divides this host's share and enforces the resulting limits.
    fn apply(&mut self, at: Timestamp, sessions: &[Session]) {
        let cap = self.share.site_cap(&self.current_caps(), at);
        let shares = cap.map(|cap| self.share.rates(clock::since_boot(), cap));
        for (direction, repositories) in self.repositories.iter_mut().enumerate() {
            let rates = self.sessions.values_mut().map(|it| &mut it.rates[direction]);
            let rates = rates.chain(self.direct[direction].values_mut()).collect();
            set_limits(shares.map(|shares| shares[direction]), rates, repositories);
        }
        let spare = self.repositories.map(|rate| rate.limit);
        self.throttle.set_limits(spare);
        self.transfers
            .set_caps(self.direct.iter().flatten().map(|(id, rate)| (*id, rate.limit)), spare);
        for session in sessions {
            let Some(usage) = self.sessions.get_mut(&session.stable_id()) else { continue };
            let [upload, download] = usage.rates.map(|rate| rate.limit);
            session.set_rate_max(upload);
            // Changes below 1 % are not worth a message on a metered link.
            let is_current = match (usage.announced_rate, download) {
                (Some(old), Some(new)) => old.0.abs_diff(new.0) < new.0 / 100,
                (old, new) => old == new,
            };
            // If the send queue is full, the next call tries again.
            if !is_current
                && session.try_send(TrafficClass::Command, &FromAgent::RateMax(download)).is_ok()
            {
                usage.announced_rate = download;
            }
        }
    }

    /// Saves the bandwidth quota usage to disk.
    pub(crate) fn save(&self) {
        if let Err(error) = files::replace(&self.path, &self.share.encode(), files::Fsync::No) {
            tracing::error!(path = %self.path.display(), %error, "cannot save bandwidth usage file");
        }
    }
}

/// Whether the site's quotas are those of a metered uplink that the host does not use at present.
fn is_on_flat_rate() -> bool {
    Uplinks::get().is_some_and(Uplinks::avoids_metered)
}

/// Divides the host's `share` in one direction among its sessions' `rates` and its `repositories`.
fn set_limits<'a>(
    share: Option<Bitrate>,
    mut rates: Vec<&'a mut RateUsage>,
    repositories: &'a mut RateUsage,
) {
    if repositories.wanted == Bitrate::ZERO {
        // A transfer starts with the bandwidth that the sessions do not need.
        let needed: Bitrate = rates.iter().map(|rate| rate.wanted).sum();
        let spare = |share: Bitrate| share.saturating_sub(needed).max(Bitrate(share.0 / 32));
        repositories.set_limit(share.map(spare));
    } else {
        rates.push(repositories);
    }
    let wanted: Vec<u64> = rates.iter().map(|rate| rate.wanted.0).collect();
    let mut parts = share.into_iter().flat_map(|share| divide(share.0, &wanted));
    for rate in rates {
        rate.set_limit(parts.next().map(Bitrate));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repositories_and_sessions_divide_one_share() {
        let limits = |share: Option<u64>, wanted: [u64; 2]| {
            let [mut session, mut repositories] =
                wanted.map(|it| RateUsage { wanted: Bitrate::kbit(it), ..RateUsage::default() });
            set_limits(share.map(Bitrate::kbit), vec![&mut session], &mut repositories);
            [session, repositories].map(|rate| rate.limit.map(|limit| limit.0 / 1_000))
        };
        assert_eq!(limits(Some(640), [900, 900]), [Some(320), Some(320)]);
        assert_eq!(limits(Some(640), [0, 900]), [Some(10), Some(630)]);
        assert_eq!(limits(Some(640), [40, 0]), [Some(640), Some(600)]);
        assert_eq!(limits(Some(0), [900, 900]), [Some(8), Some(8)]);
        assert_eq!(limits(None, [900, 900]), [None, None]);
    }
}
