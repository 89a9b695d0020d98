//! Enforces the configured bandwidth caps on this host's traffic to and from the control plane.
//!
//! The agent has one session (connection) to each control-plane member. The caps apply to the sum
//! of all sessions, so each session gets a share based on its recent traffic. The agent limits its
//! own send rate, and asks each member to limit the rate in the other direction.
//!
//! The bytes used so far are saved to disk, so that daily and monthly quotas survive restarts.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::{Bitrate, ByteCount, Timestamp};
use novacron_transport::Session;
use novacron_transport::pba::{BandwidthCaps, QuotaMeter, divide};

use crate::files;

/// How often the agent recomputes each control-plane connection's share of the host's bandwidth
/// cap.
pub(crate) const REBALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Number of one-second ticks between saves of the bandwidth usage to disk. A crash loses at most a
/// minute of accounting.
const TICKS_PER_SAVE: u32 = 60;
const FILE: &str = "link.bin";

/// A control-plane link with bandwidth caps.
#[derive(Debug)]
pub(crate) struct CappedLink {
    caps: BandwidthCaps,
    meter: QuotaMeter,
    path: PathBuf,
    /// Each session's byte counters when the bandwidth cap was last divided, by session id.
    usages: BTreeMap<u64, SessionUsage>,
    ticks: u32,
}

/// Traffic counters of one session.
#[derive(Debug, Clone, Copy, Default)]
struct SessionUsage {
    /// Bytes sent since the session started.
    sent: u64,
    received: u64,
    /// The inbound rate limit that this host last sent to the control-plane member. The member
    /// enforces the limit when it sends to this host.
    announced_rate: Option<Bitrate>,
}

impl CappedLink {
    /// Loads the saved bandwidth usage. If the file is unreadable, logs the error and counts from
    /// zero, so that the agent can still start.
    pub(crate) fn open(data_dir: &Path, caps: BandwidthCaps) -> Self {
        let path = data_dir.join(FILE);
        let meter = match fs::read(&path) {
            Ok(bytes) => QuotaMeter::decode(&bytes).unwrap_or_else(|error| {
                let path = path.display();
                tracing::error!(%path, %error, "bandwidth usage file is corrupt; counting from zero");
                QuotaMeter::default()
            }),
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::error!(path = %path.display(), %error, "cannot read bandwidth usage file");
                }
                QuotaMeter::default()
            }
        };
        Self { caps, meter, path, usages: BTreeMap::new(), ticks: 0 }
    }

    /// Records the control-plane traffic since the last call, and divides this host's bandwidth cap
    /// among `sessions`.
    pub(crate) fn rebalance(&mut self, at: Timestamp, sessions: &[Session]) {
        let mut usages = Vec::new();
        let (mut sent, mut received) = (Vec::new(), Vec::new());
        for session in sessions {
            let stats = session.stats();
            let before = self.usages.get(&session.stable_id()).copied().unwrap_or_default();
            let now =
                SessionUsage { sent: stats.sent_bytes, received: stats.received_bytes, ..before };
            sent.push(ByteCount(now.sent - before.sent));
            received.push(ByteCount(now.received - before.received));
            usages.push(now);
        }
        let all = sent.iter().chain(&received).copied().sum();
        self.meter.handle_transferred(&self.caps, at, all);
        let rate_max = self.meter.rate_max(&self.caps, at);
        for (session, rate) in std::iter::zip(sessions, shares(rate_max, &sent)) {
            session.set_rate_max(rate);
        }
        let inward = shares(rate_max, &received);
        for ((session, usage), rate) in sessions.iter().zip(&mut usages).zip(inward) {
            // Tell the control-plane member how fast it may send to this host. If the send queue is
            // full, the next call to `rebalance` tries again.
            if usage.announced_rate != rate
                && session.try_send(TrafficClass::Command, &FromAgent::RateMax(rate)).is_ok()
            {
                usage.announced_rate = rate;
            }
        }
        let ids = sessions.iter().map(Session::stable_id);
        self.usages = ids.zip(usages).collect();
        self.ticks += 1;
        if self.ticks.is_multiple_of(TICKS_PER_SAVE) {
            self.save();
        }
    }

    /// Saves the bandwidth quota usage to disk.
    pub(crate) fn save(&self) {
        if let Err(error) = files::replace(&self.path, &self.meter.encode(), files::Fsync::No) {
            tracing::error!(path = %self.path.display(), %error, "cannot save bandwidth usage file");
        }
    }
}

/// Divides the bandwidth cap `rate_max` among the control-plane sessions according to their recent
/// traffic. `carried` holds each session's byte count in the capped direction.
fn shares(rate_max: Option<Bitrate>, carried: &[ByteCount]) -> Vec<Option<Bitrate>> {
    let Some(rate_max) = rate_max else { return vec![None; carried.len()] };
    let carried: Vec<Bitrate> = carried.iter().map(|bytes| *bytes / REBALANCE_INTERVAL).collect();
    divide(rate_max, &carried).into_iter().map(Some).collect()
}
