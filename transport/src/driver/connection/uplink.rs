//! Watches a connection for signs of a failing uplink, and moves it to another.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::ConnectionShared;
use crate::driver::router::Egress;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The share of lost packets that suggests a bad uplink, and the number of packets in which to count it.
const LOSS_MIN: f64 = 0.1;
const LOSS_PACKETS: u64 = 30;

impl ConnectionShared {
    /// Runs until the connection closes. A stalled connection reports its uplink by itself.
    pub(in crate::driver) async fn watch_uplink(&self) {
        let (mut sent, mut lost) = (0, 0);
        let closed = || self.wait(&self.notifiers.closed, |_| None::<()>);
        while timeout(CHECK_INTERVAL, closed()).await.is_err() {
            let mut state = self.lock();
            let path = state.quic.stats().path;
            if path.sent_packets >= sent + LOSS_PACKETS {
                let loss = (path.lost_packets - lost) as f64 / (path.sent_packets - sent) as f64;
                state.egress.iter().filter(|_| loss >= LOSS_MIN).for_each(|it| it.lease.suspect());
                (sent, lost) = (path.sent_packets, path.lost_packets);
            }
            // The receiver of a download or of keystrokes would otherwise send nothing, and so miss nothing.
            let idle = state.keep_alive.idle_for(state.since(Instant::now()));
            if idle >= Some(CHECK_INTERVAL) && state.inbound.has_bidirectional() {
                state.quic.ping();
                super::unlock_and_wake(state);
            }
        }
    }

    /// Sends from now on through `egress`. The peer sees a connection migration (RFC 9000, section 9).
    pub(in crate::driver) fn move_to_uplink(&self, egress: Arc<Egress>) {
        self.with(|state| {
            state.egress = Some(egress);
            if let Some((fallback, _)) = &mut state.fallback {
                fallback.handle_new_uplink();
            }
            state.quic.local_address_changed();
            state.reset_path(Instant::now());
        });
    }
}
