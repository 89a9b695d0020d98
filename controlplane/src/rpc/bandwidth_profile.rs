//! Stores a bandwidth profile for each host: the typical network bandwidth to that host for each
//! hour of the week. The transport uses the profile to predict bandwidth when it has no recent
//! measurement.
//!
//! A member records the bandwidth only while its traffic saturates the link. Each profile is one
//! small local file. Profiles are not replicated; a lost profile is rebuilt from new measurements.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use novacron_atomic_file::Fsync;
use novacron_protocol::{Bitrate, HostId, Timestamp};
use novacron_transport::pba::{BandwidthProfile, PredictionBasis, UtcOffset};
use novacron_transport::{Prediction, Session};
use tokio::task::spawn_blocking;

use crate::clock::Clock;
use crate::cluster::ClusterHandle;

/// Interval between bandwidth samples of a session.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// A host's bandwidth history is saved to disk after every this many samples. It is also saved when
/// the host disconnects.
const SAMPLES_PER_SAVE: u32 = 360;
/// An interval with less traffic is not sampled. A late ACK can make even an idle link look full.
const SAMPLE_BYTES_MIN: u64 = 64 << 10;
const SWEEP_INTERVAL: Duration = Duration::from_secs(3_600);

/// The directory that stores one bandwidth profile per host. A profile holds the typical bandwidth
/// to the host for each hour of the week.
#[derive(Debug, Clone)]
pub struct BandwidthProfiles {
    dir: PathBuf,
    clock: Clock,
}

/// One host's bandwidth profile and its file.
#[derive(Debug)]
pub(crate) struct HostProfile {
    /// The typical bandwidth to the host for each hour of the week. `None` until the first
    /// measurement. Bandwidth is measured only while the link is saturated, so this stays `None`
    /// for most hosts.
    profile: Option<Box<BandwidthProfile>>,
    path: PathBuf,
    clock: Clock,
    is_saved: bool,
}

impl BandwidthProfiles {
    /// Opens the bandwidth profile directory under `data_dir`, creating it if needed.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn open(data_dir: &Path, clock: Clock) -> io::Result<Self> {
        let dir = data_dir.join("sites");
        fs::create_dir_all(&dir)?;
        Ok(Self { dir, clock })
    }

    /// Loads the bandwidth profile of `host`.
    pub(crate) fn of(&self, host: HostId) -> HostProfile {
        HostProfile::open(self.dir.join(host.to_string()), self.clock)
    }

    /// Periodically deletes the saved bandwidth history of hosts that were removed from the
    /// cluster. Runs until the future is dropped.
    pub async fn sweep(self, cluster: ClusterHandle) {
        let mut ticks = tokio::time::interval(SWEEP_INTERVAL);
        // Skip the timer's immediate first tick: at startup the cluster state may be incomplete,
        // and existing hosts would look removed.
        ticks.tick().await;
        loop {
            ticks.tick().await;
            let state = cluster.state();
            let Ok(entries) = fs::read_dir(&self.dir) else { continue };
            for entry in entries.flatten() {
                let host = entry.file_name().to_str().and_then(|name| name.parse::<HostId>().ok());
                if host.is_some_and(|host| state.host(host).is_none()) {
                    // Ignore a failed removal, because a leftover bandwidth profile takes only 4
                    // KiB.
                    let _ = fs::remove_file(entry.path());
                }
            }
        }
    }
}

impl HostProfile {
    fn open(path: PathBuf, clock: Clock) -> Self {
        let known = match fs::read(&path) {
            Ok(bytes) => {
                BandwidthProfile::decode(&bytes).map(Some).map_err(|error| error.to_string())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.to_string()),
        };
        let profile = known.unwrap_or_else(|error| {
            tracing::warn!(
                path = %path.display(), %error,
                "cannot read a bandwidth profile; starting a new one"
            );
            None
        });
        Self { profile: profile.map(Box::new), path, clock, is_saved: true }
    }

    /// Periodically adds the measured bandwidth of `session` to the host's bandwidth history. Also
    /// tells the session which bandwidth is typical for the current hour, for use in its
    /// predictions. Runs until the future is dropped.
    pub(crate) async fn follow(&mut self, session: &Session) -> Infallible {
        let (mut ticks, mut samples) = (tokio::time::interval(SAMPLE_INTERVAL), 0_u32);
        let mut sent_before = 0;
        loop {
            ticks.tick().await;
            samples = samples.wrapping_add(1);
            let (at, stats) = (self.clock.timestamp(), session.stats());
            if stats.sent_bytes >= sent_before + SAMPLE_BYTES_MIN {
                self.sample(at, &stats.in_one_second, stats.bandwidth);
            }
            sent_before = stats.sent_bytes;
            if let Some(profile) = &self.profile {
                session.set_typical_bandwidth(profile.typical_at(at));
            }
            if samples.is_multiple_of(SAMPLES_PER_SAVE) {
                self.save().await;
            }
        }
    }

    /// Adds a measurement to the host's bandwidth history. The measurement is ignored unless the
    /// link was saturated, because lighter traffic does not reveal the link's capacity.
    fn sample(&mut self, at: Timestamp, prediction: &Prediction, bandwidth: Bitrate) {
        if matches!(prediction.reason, PredictionBasis::Measured(_)) && bandwidth > Bitrate::ZERO {
            let profile =
                self.profile.get_or_insert_with(|| Box::new(BandwidthProfile::new(UtcOffset::UTC)));
            profile.handle_sample(at, bandwidth);
            self.is_saved = false;
        }
    }

    /// Writes the host's bandwidth history to disk if it has changed since the last save.
    pub(crate) async fn save(&mut self) {
        let Some(profile) = self.profile.as_ref().filter(|_| !self.is_saved) else { return };
        let (path, bytes) = (self.path.clone(), profile.encode());
        self.is_saved = true;
        let saved =
            spawn_blocking(move || novacron_atomic_file::replace(&path, &bytes, Fsync::Yes)).await;
        if let Ok(Err(error)) = saved {
            let path = self.path.display();
            tracing::warn!(%path, %error, "cannot save a bandwidth profile");
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_transport::pba::ForecastMethod;

    use super::*;

    fn prediction(reason: PredictionBasis) -> Prediction {
        let rate = Bitrate::mbit(1);
        Prediction { bandwidth: rate, low: rate, high: rate, reason }
    }

    #[tokio::test]
    async fn profile_persists_across_sessions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("host");
        let clock = Clock::start();
        let mut site = HostProfile::open(path.clone(), clock);
        for at in 0..120 {
            let at = Timestamp(at * 10_000);
            site.sample(
                at,
                &prediction(PredictionBasis::Measured(ForecastMethod::Last)),
                Bitrate::mbit(20),
            );
            // This bandwidth sample must be ignored, because it was taken while the link was not
            // saturated.
            site.sample(
                at + novacron_protocol::Millis(5_000),
                &prediction(PredictionBasis::LowerBound),
                Bitrate::mbit(1),
            );
        }
        site.save().await;
        let usual =
            HostProfile::open(path, clock).profile.unwrap().typical_at(Timestamp(0)).unwrap();
        assert_eq!((usual.median.0 + 500_000) / 1_000_000, 20);
    }

    #[test]
    fn corrupt_profile_is_discarded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("host");
        fs::write(&path, b"nonsense").unwrap();
        assert_eq!(HostProfile::open(path, Clock::start()).profile, None);
    }
}
