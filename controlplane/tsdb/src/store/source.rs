//! Both tiers of one source, which share a directory.

use std::fs;
use std::path::{Path, PathBuf};

use novacron_protocol::Timestamp;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Batch, MISSING, Tier, TimeSpan};

use super::admission::SeriesLimiter;
use super::error::StoreError;
use super::history::History;
use super::rollup::{self, DAY_MS};

/// Returns the source that a directory belongs to.
pub(super) fn parse_directory(path: &Path) -> Option<Peer> {
    match path.file_name()?.to_str()?.split_once('-')? {
        ("host", id) => id.parse().ok().map(Peer::Host),
        ("member", id) => id.parse().ok().map(Peer::Member),
        _ => None,
    }
}

#[derive(Debug)]
pub(super) struct SourceStore {
    pub(super) dir: PathBuf,
    pub(super) raw: History,
    pub(super) hourly: History,
    /// Samples rejected since the store last collected this count.
    pub(super) rejected_samples: u64,
    latest: Option<Batch>,
    limiter: SeriesLimiter,
}

impl SourceStore {
    pub(super) fn new(root: &Path, source: Peer, block_rows: usize) -> Self {
        let dir = root.join(match source {
            Peer::Host(id) => format!("host-{id}"),
            Peer::Member(id) => format!("member-{id}"),
        });
        Self {
            raw: History::new(&dir, "raw", block_rows),
            hourly: History::new(&dir, "hourly", block_rows),
            dir,
            rejected_samples: 0,
            latest: None,
            limiter: SeriesLimiter::default(),
        }
    }

    /// Indexes the directory and returns the number of damaged blocks.
    pub(super) fn load(&mut self) -> Result<u64, StoreError> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "partial") {
                let _ = fs::remove_file(path);
            } else {
                paths.push(path);
            }
        }
        Ok(self.raw.load(&paths) + self.hourly.load(&paths))
    }

    pub(super) fn tier(&mut self, tier: Tier) -> &mut History {
        match tier {
            Tier::Raw => &mut self.raw,
            Tier::Hourly => &mut self.hourly,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.raw.last_at().is_none() && self.hourly.last_at().is_none()
    }

    pub(super) fn active_series(&self) -> usize {
        self.latest.as_ref().map_or(0, |row| row.layout().len())
    }

    pub(super) fn append(&mut self, tier: Tier, batch: &Batch) -> Result<(), StoreError> {
        if tier == Tier::Hourly {
            // Hourly rows are wide and rare, so they do not wait in memory.
            self.hourly.append(batch)?;
            return self.hourly.flush();
        }
        let admitted = self.limiter.admit(batch, &self.raw);
        if admitted.layout().len() < batch.layout().len() {
            self.rejected_samples += samples(batch) - samples(&admitted);
        }
        let expired = admitted.slice(TimeSpan { after: Timestamp::ZERO, through: self.raw.floor });
        self.rejected_samples += expired.as_ref().map_or(0, samples);
        let newest = self.raw.last_at();
        self.raw.append(&admitted)?;
        if self.raw.last_at() > newest {
            let after = admitted.times().iter().rev().nth(1).copied().unwrap_or_default();
            self.latest = admitted.slice(TimeSpan { after, ..TimeSpan::ALL });
        }
        Ok(())
    }

    pub(super) fn latest(&mut self) -> Result<Option<Batch>, StoreError> {
        let Some(through) = self.raw.last_at() else { return Ok(None) };
        if self.latest.as_ref().is_none_or(|row| row.span().through != through) {
            self.latest =
                self.raw.read(TimeSpan { after: Timestamp(through.0 - 1), through }, 1)?.pop();
        }
        Ok(self.latest.clone())
    }

    /// Expires one day or seals one block, and returns whether it did. Rows up to a tier's cutoff
    /// are past its retention.
    pub(super) fn maintain(
        &mut self,
        now: Timestamp,
        raw_cutoff: Timestamp,
        hourly_cutoff: Timestamp,
    ) -> Result<bool, StoreError> {
        self.latest.take_if(|row| row.span().through <= self.raw.floor);
        self.limiter.set_day(now.0 / DAY_MS, self.latest.as_ref().map(Batch::layout));
        let both_cutoff = raw_cutoff.min(hourly_cutoff);
        if self.hourly.first_at().is_some_and(|at| at <= hourly_cutoff) {
            self.hourly.expire(hourly_cutoff)?;
        } else if let Some(first_at) = self.raw.first_at().filter(|at| *at <= raw_cutoff) {
            if first_at <= both_cutoff {
                self.raw.expire(both_cutoff)?;
            } else {
                self.roll_up(raw_cutoff)?;
            }
        } else {
            return Ok(self.raw.maintain(now, DAY_MS)? || self.hourly.maintain(now, 30 * DAY_MS)?);
        }
        Ok(true)
    }

    /// Replaces the raw rows of the oldest day, up to the hour that contains `limit`, with
    /// summaries. Returns the number of blocks deleted.
    pub(super) fn roll_up(&mut self, limit: Timestamp) -> Result<u64, StoreError> {
        let day_end = Timestamp(self.raw.first_at().unwrap_or_default().0.next_multiple_of(DAY_MS));
        let through = day_end.min(rollup::hour_end(limit));
        match self.raw.table(TimeSpan { after: Timestamp::ZERO, through }, None) {
            // A day that is too large to summarize must still expire.
            Err(StoreError::Invalid(error)) => {
                self.raw.expire(through)?;
                return Err(error.into());
            }
            table => self.rejected_samples += rollup::roll_up(table?, &mut self.hourly)?,
        }
        self.raw.expire(through)
    }
}

fn samples(batch: &Batch) -> u64 {
    batch.values().iter().filter(|value| **value != MISSING).count() as u64
}
