//! Shuts the host down when its site's UPS runs out.

use std::time::Duration;

use novacron_protocol::power::UpsSettings;
use novacron_protocol::wire::site::SiteEventKind;

use super::HostReconciler;
use crate::ups::{UpsChange, UpsMonitor, UpsReading};

impl HostReconciler {
    /// Returns the UPS whose next reading the caller must pass to [`Self::handle_ups`].
    pub fn poll_ups(&mut self) -> Option<UpsSettings> {
        let ups = self.desired.site.as_ref().and_then(|site| site.ups.clone());
        if ups.is_none() {
            self.ups = UpsMonitor::default();
        }
        ups
    }

    /// Handles a reading. Returns `true` if a shutdown has begun, which the caller must then drive
    /// with [`Self::advance_shutdown`].
    pub fn handle_ups(&mut self, now: Duration, reading: UpsReading) -> bool {
        let Some(ups) = self.poll_ups() else { return false };
        let Some(change) = self.ups.handle(now, reading, ups.delay.into()) else { return false };
        let state = match &change {
            UpsChange::OnBattery => format!("is on battery; shutting down in {}", ups.delay),
            UpsChange::OnLine => "is on line".to_owned(),
            UpsChange::Unreadable(cause) => format!("cannot be read: {cause}"),
            UpsChange::ShutDown => "is on battery; shutting down now".to_owned(),
        };
        self.site.record_event(now, SiteEventKind::Ups, None, &format!("UPS {ups} {state}"));
        let must_stop = change == UpsChange::ShutDown;
        if must_stop {
            self.begin_power_loss(now);
        }
        must_stop
    }
}
