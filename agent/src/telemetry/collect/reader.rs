//! Deadlines and limits that all readers of metrics share.

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::Readings;
use novacron_protocol::host::HostSummary;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::blocking;

/// Maximum number of host devices of one kind, such as disks or power sensors, that are reported.
pub(super) const DEVICES_MAX: usize = 256;
/// Interval between searches for new mounts and sensors.
pub(super) const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);

/// The host's latest CPU, memory and disk usage, for heartbeats. `vms_running` is not set.
pub(crate) type SharedUsage = Arc<Mutex<HostSummary>>;

/// Runs one read at a time, and discards a late result because its time is unknown.
pub(super) struct ReadSlot<T> {
    subject: &'static str,
    /// The previous read, if it missed its deadline.
    late: Option<JoinHandle<Option<T>>>,
}

impl<T: Send + 'static> ReadSlot<T> {
    pub(super) fn new(subject: &'static str) -> Self {
        Self { subject, late: None }
    }

    /// Returns `None` if `read` misses `deadline` or an earlier read is still running.
    pub(super) async fn run(
        &mut self,
        deadline: Instant,
        read: impl Future<Output = Option<T>> + Send + 'static,
    ) -> Option<T> {
        if self.late.as_ref().is_some_and(|late| !late.is_finished()) {
            return None;
        }
        let mut task = tokio::spawn(read);
        if let Ok(result) = timeout_at(deadline, &mut task).await {
            self.late = None;
            return result.ok().flatten();
        }
        if self.late.replace(task).is_none() {
            tracing::warn!(
                subject = self.subject,
                "reading metrics timed out; they will have a gap"
            );
        }
        None
    }
}

/// Calls a function that can hang, on a thread of its own.
pub(super) struct BlockingReader {
    read: Arc<Mutex<dyn FnMut() -> Readings + Send>>,
    slot: ReadSlot<Readings>,
}

impl BlockingReader {
    pub(super) fn new(
        subject: &'static str,
        read: impl FnMut() -> Readings + Send + 'static,
    ) -> Self {
        Self { read: Arc::new(Mutex::new(read)), slot: ReadSlot::new(subject) }
    }

    /// Returns the readings, which are empty if they are not ready by `deadline`.
    pub(super) async fn read(&mut self, deadline: Instant) -> Readings {
        let read = Arc::clone(&self.read);
        let work = move || (*read.lock())();
        let task = async move { blocking::run_long(work).await.ok() };
        self.slot.run(deadline, task).await.unwrap_or_default()
    }
}

/// Returns the values of the last of `rows`, keyed by metric name and label values.
#[cfg(test)]
pub(super) fn last_row(
    rows: impl IntoIterator<Item = Readings>,
) -> std::collections::BTreeMap<String, f64> {
    let mut tracker = novacron_agent_core::telemetry::SeriesTracker::default();
    let mut values = std::collections::BTreeMap::new();
    for readings in rows {
        values.clear();
        tracker.handle_row([readings], |key, value| {
            let mut words = vec![key.metric.name.as_str()];
            words.extend(key.metric.labels.iter().map(|(_, value)| value.as_str()));
            values.insert(words.join(" "), key.metric.to_f64(value));
        });
    }
    values
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hung_read_is_not_repeated_and_its_result_is_discarded() {
        let mut slot = ReadSlot::new("test");
        let deadline = || Instant::now() + Duration::from_secs(1);
        let slow = async {
            sleep(Duration::from_secs(60)).await;
            Some(1)
        };
        assert_eq!(slot.run(deadline(), slow).await, None);
        assert_eq!(slot.run(deadline(), async { Some(2) }).await, None);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(slot.run(deadline(), async { Some(3) }).await, Some(3));
    }
}
