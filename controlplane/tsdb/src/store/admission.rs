//! Limits on the series that one source may create.

use std::borrow::Cow;
use std::collections::BTreeSet;

use novacron_protocol::wire::telemetry::{Batch, Layout, STAT_LABEL};

use super::history::History;

const DAILY_SERIES_MAX: usize = 65_536;
const METRIC_NAMES_MAX: usize = 512;

/// The series that a source has sent today. They are still accepted once a limit is reached.
#[derive(Debug, Default)]
pub(super) struct SeriesLimiter {
    /// Sorted and unique. Usually the current layout, whose memory it then shares.
    known: Layout,
    /// The last layout that was accepted whole.
    accepted: Layout,
    day: Option<u64>,
}

impl SeriesLimiter {
    /// Forgets all but the `active` series when `day` changes.
    pub(super) fn set_day(&mut self, day: u64, active: Option<&Layout>) {
        if self.day.replace(day).is_some_and(|previous| previous != day) {
            self.known = active.cloned().unwrap_or_default();
            self.accepted = Layout::default();
        }
    }

    /// Returns `batch` without the series that exceed a limit or use the hourly tier's label.
    pub(super) fn admit<'a>(&mut self, batch: &'a Batch, stored: &History) -> Cow<'a, Batch> {
        if Layout::ptr_eq(batch.layout(), &self.accepted) {
            return Cow::Borrowed(batch);
        }
        let mut names: BTreeSet<&str> =
            stored.metrics().map(|metric| metric.name.as_str()).collect();
        let (mut known, mut rejected) = (self.known.to_vec(), Vec::new());
        for key in batch.layout().iter() {
            let name = key.metric.name.as_str();
            let is_new = self.known.binary_search(key).is_err();
            if (is_new && known.len() >= DAILY_SERIES_MAX)
                || (names.len() >= METRIC_NAMES_MAX && !names.contains(name))
                || key.metric.labels.iter().any(|(label, _)| label == STAT_LABEL)
            {
                rejected.push(key);
                continue;
            }
            names.insert(name);
            if is_new {
                known.push(key.clone());
            }
        }
        if rejected.is_empty() && known.len() == batch.layout().len() {
            self.known = batch.layout().clone();
        } else if known.len() > self.known.len() {
            known.sort();
            self.known = known.into();
        }
        if rejected.is_empty() {
            self.accepted = batch.layout().clone();
            return Cow::Borrowed(batch);
        }
        let mut admitted = batch.clone();
        admitted.retain_series(|key| rejected.binary_search(&key).is_err());
        Cow::Owned(admitted)
    }
}
