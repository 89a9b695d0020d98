//! Shares a site's bandwidth cap and quotas among its hosts.
//!
//! Each host reports its demand to the leader, which responds with a share of the cap. The leader
//! raises a share only after it has lowered the others. Without contact, both sides fall back to an
//! equal share, in an order that keeps the sum within the cap:
//!
//! | Time without contact | Step |
//! |---|---|
//! | 10 s | The host gives up any share above an equal one. |
//! | 12 s | The leader reserves an equal share for the host, and lowers the others if needed. |
//! | 25 s | The host uses an equal share. |

use std::collections::BTreeMap;
use std::time::Duration;

use bincode::{Decode, Encode};
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::wire::site_link::{LinkDemand, LinkGrant, PeriodUsage, WHOLE_CAP_PPM};
use novacron_protocol::{Bitrate, ByteCount, HostId, Timestamp};

use super::caps::BandwidthCaps;
use super::division::divide;
use super::quota::{QuotaMeter, RemainingQuota};

#[cfg(test)]
mod tests;

const IDLE_REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The leader keeps an equal share free for a host that reports this rarely.
const METERED_REPORT_INTERVAL: Duration = Duration::from_secs(300);
/// A host reports once it has counted this part of the remaining quota for the other hosts.
const GUESSED_PART_MAX: u64 = 16;
const GRANT_LIFETIME: Duration = Duration::from_secs(10);
const RESERVE_AFTER: Duration = Duration::from_secs(12);
const EQUAL_SHARE_AFTER: Duration = Duration::from_secs(25);
/// A larger site is divided less often, so that the leader's cost does not grow with its size.
const DIVISION_INTERVAL_PER_HOST: Duration = Duration::from_millis(1);
const WHOLE: u64 = WHOLE_CAP_PPM as u64;
/// Format version of [`HostShare::encode`].
const VERSION: u16 = 2;

/// The leader's record of one site. Pairs of shares are `[upload, download]`, in ppm of the cap.
#[derive(Debug, Default)]
pub struct SiteAllocator {
    hosts: BTreeMap<HostId, HostAllocation>,
    granted: [u64; 2],
    /// The site's traffic by the start of the period, as `[days, months]`.
    usage: [BTreeMap<Timestamp, ByteCount>; 2],
    divide_at: Duration,
}

#[derive(Debug, Default)]
struct HostAllocation {
    demand: LinkDemand,
    /// Time of the latest report, or `None` if the host is assumed to use an equal share.
    reported_at: Option<Duration>,
    target: [u64; 2],
    granted: [u64; 2],
}

impl SiteAllocator {
    /// Responds to the demand of `host`. `site` yields all hosts of the site and is read only when
    /// a division is due. Returns `None` if `host` was not among them.
    pub fn handle_demand(
        &mut self,
        now: Duration,
        host: HostId,
        demand: LinkDemand,
        site: impl Iterator<Item = HostId>,
    ) -> Option<LinkGrant> {
        let is_due = now >= self.divide_at;
        if is_due {
            self.update_hosts(now, site);
        }
        let own = self.hosts.get_mut(&host)?;
        (own.demand, own.reported_at) = (demand, Some(now));
        if is_due {
            self.divide();
            self.divide_at = now + DIVISION_INTERVAL_PER_HOST * self.hosts.len() as u32;
        }
        let own = self.hosts.get_mut(&host)?;
        let share_ppm = [0, 1].map(|direction| {
            let others = self.granted[direction] - own.granted[direction];
            own.granted[direction] = own.target[direction].min(WHOLE.saturating_sub(others));
            self.granted[direction] = others + own.granted[direction];
            own.granted[direction] as u32
        });
        let usage = [0, 1].map(|period: usize| {
            let start = demand.usage[period].start;
            PeriodUsage { start, used: self.usage[period].get(&start).copied().unwrap_or_default() }
        });
        Some(LinkGrant { share_ppm, hosts: self.hosts.len() as u32, usage })
    }

    /// Replaces the set of hosts, and reserves an equal share for each that does not report.
    fn update_hosts(&mut self, now: Duration, site: impl Iterator<Item = HostId>) {
        self.hosts = site.map(|id| (id, self.hosts.remove(&id).unwrap_or_default())).collect();
        let equal = [WHOLE / self.hosts.len().max(1) as u64; 2];
        for host in self.hosts.values_mut() {
            if host.reported_at.is_none_or(|at| now >= at + RESERVE_AFTER) {
                (host.reported_at, host.target, host.granted) = (None, equal, equal);
            }
        }
        self.granted =
            [0, 1].map(|direction| self.hosts.values().map(|it| it.granted[direction]).sum());
    }

    /// Computes the target share of each reporting host, and the site's traffic.
    fn divide(&mut self) {
        for direction in 0..2 {
            let (reporting, silent): (Vec<_>, Vec<_>) =
                self.hosts.values_mut().partition(|host| host.reported_at.is_some());
            let reserved: u64 = silent.iter().map(|host| host.target[direction]).sum();
            let wanted: Vec<u64> =
                reporting.iter().map(|host| host.demand.wanted_ppm[direction].into()).collect();
            for (host, part) in reporting.into_iter().zip(divide(WHOLE - reserved, &wanted)) {
                host.target[direction] = part;
            }
        }
        self.usage = Default::default();
        for host in self.hosts.values() {
            for (totals, usage) in self.usage.iter_mut().zip(host.demand.usage) {
                *totals.entry(usage.start).or_default() += usage.used;
            }
        }
    }
}

/// One host's share of its site's cap and quotas. `now` is monotonic time, and `at` is wall time.
#[derive(Debug, Default)]
pub struct HostShare {
    saved: SavedShare,
    /// The arrival time and `share_ppm` of the latest grant.
    grant: Option<(Duration, [u32; 2])>,
    report_at: Duration,
    was_busy: bool,
    is_metered: bool,
}

/// The part of a [`HostShare`] that survives a restart.
#[derive(Debug, Default, Encode, Decode)]
struct SavedShare {
    other_hosts: u32,
    own: QuotaMeter,
    /// Traffic that the site is known to have had.
    known: QuotaMeter,
    /// `known`, plus the traffic that other hosts may have had while this one was cut off.
    assumed: QuotaMeter,
}

impl HostShare {
    /// Records `bytes` that this host sent or received. Without a valid grant they count once for
    /// each host of the site, so that each uses an equal part of the remaining quota.
    pub fn handle_transferred(
        &mut self,
        now: Duration,
        caps: &BandwidthCaps,
        at: Timestamp,
        bytes: ByteCount,
    ) {
        let has_grant = self.grant.is_some_and(|(since, _)| now < since + GRANT_LIFETIME);
        let assumed = ByteCount(bytes.0.saturating_mul(if has_grant { 1 } else { self.hosts() }));
        self.saved.own.handle_transferred(caps, at, bytes);
        self.saved.known.handle_transferred(caps, at, bytes);
        self.saved.assumed.handle_transferred(caps, at, assumed);
        // A metered host reports rarely. It must ask before its guess alone uses the quota up.
        let remaining =
            |meter: &QuotaMeter| meter.allowance(caps, at).map_or(0, |it| it.remaining.0);
        let known = remaining(&self.saved.known);
        if remaining(&self.saved.assumed) < known - known / GUESSED_PART_MAX {
            self.report_at = Duration::ZERO;
        }
    }

    /// Applies the leader's response to [`Self::poll_demand`].
    pub fn handle_grant(&mut self, now: Duration, grant: LinkGrant) {
        self.grant = Some((now, grant.share_ppm));
        self.saved.other_hosts = grant.hosts.saturating_sub(1);
        self.saved.known.raise_to(grant.usage);
        self.saved.assumed = self.saved.known.clone();
    }

    /// Sets whether an idle host saves on its reports.
    pub fn set_metered(&mut self, is_metered: bool) {
        if std::mem::replace(&mut self.is_metered, is_metered) != is_metered {
            self.report_at = Duration::ZERO;
        }
    }

    /// Returns the tighter of the site's quotas, or `None` if it has none.
    pub fn remaining_quota(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<RemainingQuota> {
        self.saved.assumed.allowance(caps, at)
    }

    /// Returns the used part of the site's monthly quota, or `None` if it has none.
    pub fn monthly_quota_used(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<f64> {
        let quota = caps.per_month()?;
        let ([_, month], (start, _)) =
            (self.saved.assumed.usage(), caps.local(at).as_utc().month(quota.first_day));
        Some(month.used_since(start).0 as f64 / quota.bytes.0.max(1) as f64)
    }

    /// Returns the number of hosts in the site, which is 1 before the first grant.
    pub fn hosts(&self) -> u64 {
        u64::from(self.saved.other_hosts) + 1
    }

    /// Returns the site's rate limit: zero while a quota is exhausted, `None` if unlimited.
    pub fn site_cap(&self, caps: &BandwidthCaps, at: Timestamp) -> Option<Bitrate> {
        self.saved.assumed.rate_max(caps, at)
    }

    /// Returns this host's part of the site's `cap`, as `[upload, download]`.
    pub fn rates(&self, now: Duration, cap: Bitrate) -> [Bitrate; 2] {
        let equal = WHOLE / self.hosts();
        let shares = match self.grant.map(|(since, shares)| (since, shares.map(u64::from))) {
            Some((since, shares)) if now < since + GRANT_LIFETIME => shares,
            Some((since, shares)) if now < since + EQUAL_SHARE_AFTER => {
                shares.map(|share| share.min(equal))
            }
            _ => [equal; 2],
        };
        shares.map(|share| Bitrate(cap.0.saturating_mul(share.min(WHOLE)) / WHOLE))
    }

    /// Returns a report of the `wanted` rates, as `[upload, download]`, if one is due. Call this
    /// every second while the leader is reachable. An idle host reports every five seconds.
    pub fn poll_demand(
        &mut self,
        now: Duration,
        cap: Option<Bitrate>,
        wanted: [Bitrate; 2],
    ) -> Option<LinkDemand> {
        let wanted_ppm = wanted.map(|rate| {
            let share = cap.and_then(|cap| rate.0.saturating_mul(WHOLE).checked_div(cap.0));
            share.unwrap_or(0).min(WHOLE) as u32
        });
        let is_busy = wanted_ppm.iter().any(|it| u64::from(*it) > WHOLE / self.hosts() / 32);
        let was_busy = std::mem::replace(&mut self.was_busy, is_busy);
        (is_busy || was_busy || now >= self.report_at).then(|| {
            self.report_at =
                now + if self.is_metered { METERED_REPORT_INTERVAL } else { IDLE_REPORT_INTERVAL };
            LinkDemand { wanted_ppm, usage: self.saved.own.usage() }
        })
    }

    /// Serializes the site's size and the byte counts, with a checksum, for storage on disk.
    pub fn encode(&self) -> Vec<u8> {
        record::encode(VERSION, &self.saved).expect("encoding numbers cannot fail")
    }

    /// Decodes the output of [`Self::encode`].
    ///
    /// # Errors
    /// [`RecordError`] if the record is corrupt or has another version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Ok(Self { saved: record::decode(VERSION, bytes)?, ..Self::default() })
    }
}
