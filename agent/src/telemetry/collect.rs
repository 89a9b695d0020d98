//! Samples the host, its VMs and its links once per interval.
//!
//! The kernel, storage, sensors and hypervisor are read concurrently on separate threads, so one
//! that hangs leaves a gap only in its own metrics.

mod kernel;
mod links;
mod reader;
mod sensors;
mod storage;
mod vms;

use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::SeriesTracker;
use novacron_daemon::Clock;
use novacron_protocol::wire::telemetry::BatchBuilder;
use novacron_transport::Links;
use tokio::time::{Instant, sleep_until};

use super::sender::SampleSender;
use crate::drives::monitor::DriveMonitor;
use crate::hypervisor::{EventSink, Hypervisor};
use crate::power::metrics::POWER_METRICS;
use crate::storage::pools::StoragePools;
use crate::transfers::Transfers;
use kernel::KernelReader;
use links::LinkReader;
use reader::BlockingReader;
pub(crate) use reader::SharedUsage;
use sensors::SensorReader;
use storage::StorageReader;
pub(crate) use vms::AssignedVms;
use vms::VmReader;

/// Shortest time allowed for reading a row, so that a busy host has samples at short intervals too.
const READ_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Delay after a multiple of the interval, which covers drift between timers and the wall clock.
const TICK_MARGIN: Duration = Duration::from_millis(10);

/// Produces this host's rows of samples.
pub(crate) struct Collector {
    interval: Duration,
    usage: SharedUsage,
    kernel: BlockingReader,
    storage: BlockingReader,
    sensors: BlockingReader,
    vms: VmReader,
    links: LinkReader,
    drives: DriveMonitor,
}

impl Collector {
    /// Creates a collector. It tells `events` if it finds the hypervisor unreachable.
    pub(crate) fn new(
        interval: Duration,
        hypervisor: &Arc<dyn Hypervisor>,
        events: EventSink,
        pools: Arc<StoragePools>,
        links: Arc<Links>,
        transfers: Transfers,
        clock: Clock,
    ) -> Self {
        let usage = SharedUsage::default();
        let mut kernel = KernelReader::new(Arc::clone(&usage));
        let mut storage = StorageReader::new(pools, Arc::clone(&usage));
        let mut sensors = SensorReader::new("/sys/class".into());
        Self {
            interval,
            usage,
            kernel: BlockingReader::new("kernel", move || kernel.read()),
            storage: BlockingReader::new("storage", move || storage.read(clock.now())),
            sensors: BlockingReader::new("sensors", move || sensors.read(clock.now())),
            vms: VmReader::new(hypervisor, events, interval, clock),
            links: LinkReader::new(links, transfers),
            drives: DriveMonitor::default(),
        }
    }

    /// Adds the metrics of the latest check of the drives.
    pub(crate) fn with_drives(self, drives: DriveMonitor) -> Self {
        Self { drives, ..self }
    }

    pub(crate) fn usage(&self) -> SharedUsage {
        Arc::clone(&self.usage)
    }

    /// Submits one row per interval to `sender`, and never returns. `assigned` gives the VMs to
    /// sample, or `None` if the hypervisor should not be called.
    pub(crate) async fn run<F>(mut self, sender: SampleSender, assigned: impl Fn() -> F)
    where
        F: Future<Output = Option<AssignedVms>>,
    {
        let (mut tracker, mut row) = (SeriesTracker::default(), BatchBuilder::default());
        let timeout = (self.interval / 2).max(READ_TIMEOUT_MIN);
        // Heartbeats need the host's usage before the first row is due.
        let deadline = Instant::now() + timeout;
        tokio::join!(self.kernel.read(deadline), self.storage.read(deadline));
        let mut was_full = false;
        loop {
            // Rows are stamped with multiples of the interval, so reading at other times would
            // distort rates.
            let due = Instant::now() + sender.until_next_row(self.interval) + TICK_MARGIN;
            sleep_until(due).await;
            let deadline = due + timeout;
            if Instant::now() >= deadline {
                continue;
            }
            let Some(span) = sender.next_span(self.interval) else { continue };
            let (links, assigned) = (self.links.read(), assigned().await);
            let (kernel, storage, sensors, vms) = tokio::join!(
                self.kernel.read(deadline),
                self.storage.read(deadline),
                self.sensors.read(deadline),
                self.vms.read(assigned, deadline),
            );
            sender.report(&mut row);
            let power = POWER_METRICS.lock().read();
            let readings = [kernel, storage, sensors, power, self.drives.read_metrics()]
                .into_iter()
                .chain(links)
                .chain(vms);
            let omitted = tracker.handle_row(readings, |key, value| row.push(key, value));
            if omitted > 0 && !was_full {
                tracing::warn!(omitted, "this host has too many series; some VMs lack metrics");
            }
            was_full = omitted > 0;
            match row.finish(span) {
                Ok(batch) => sender.submit(batch),
                Err(error) => tracing::warn!(%error, "cannot build a row of metrics samples"),
            }
        }
    }
}
