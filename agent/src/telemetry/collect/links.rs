//! Reads the statistics of the sessions to the members.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_agent_core::telemetry::Readings;
use novacron_protocol::{Bitrate, ByteCount};
use novacron_transport::Links;
use novacron_transport::uplinks::{UplinkHealth, Uplinks};

use crate::transfers::Transfers;

pub(super) struct LinkReader {
    links: Arc<Links>,
    transfers: Transfers,
    /// Bytes in both directions at the previous reading, by session id.
    bytes: BTreeMap<u64, u64>,
    /// Sent and lost packets at the previous reading, by session id.
    packets: BTreeMap<u64, (u64, u64)>,
}

impl LinkReader {
    pub(super) fn new(links: Arc<Links>, transfers: Transfers) -> Self {
        Self { links, transfers, bytes: BTreeMap::new(), packets: BTreeMap::new() }
    }

    pub(super) fn read(&mut self) -> Vec<Readings> {
        let previous = std::mem::take(&mut self.packets);
        let (mut all, bytes_before, mut traffic) = (Vec::new(), std::mem::take(&mut self.bytes), 0);
        for (member, session) in self.links.sessions() {
            let (member, id, stats) = (member.to_string(), session.stable_id(), session.stats());
            let bytes = stats.ip_bytes.iter().sum();
            self.bytes.insert(id, bytes);
            traffic += bytes - bytes_before.get(&id).unwrap_or(&0);
            let mut readings = Readings::of_run(id);
            readings.gauge("novacron_link_rtt_seconds", &[&member], stats.rtt.as_secs_f64());
            for (name, rate) in [
                ("novacron_link_predicted_bytes_per_second", stats.in_one_second.bandwidth),
                ("novacron_link_actual_bytes_per_second", stats.bandwidth),
            ] {
                // Zero means that there is no measurement yet.
                if rate != Bitrate::ZERO {
                    readings.gauge(name, &[&member], rate.0 as f64 / 8.0);
                }
            }
            let packets = (stats.sent_packets, stats.lost_packets);
            self.packets.insert(id, packets);
            if let Some(ratio) = previous.get(&id).and_then(|before| loss_ratio(*before, packets)) {
                readings.gauge("novacron_link_loss_ratio", &[&member], ratio);
            }
            for class in stats.classes {
                let labels: [&str; 2] = [&member, <&'static str>::from(class.class)];
                readings.counter(
                    "novacron_link_sent_bytes_total",
                    &labels,
                    Some(class.sent_bytes),
                    1,
                );
            }
            all.push(readings);
        }
        for uplink in Uplinks::get().map(Uplinks::reports).unwrap_or_default() {
            let (mut readings, labels) = (Readings::default(), [uplink.config.interface.as_str()]);
            let is_failed = uplink.health != UplinkHealth::Up;
            readings.gauge("novacron_link_interface_failed", &labels, f64::from(is_failed));
            readings.gauge("novacron_link_interface_active", &labels, f64::from(uplink.is_active));
            all.push(readings);
        }
        all.push(self.transfers.read_metrics(ByteCount(traffic)));
        all
    }
}

/// Returns the fraction lost between two readings of (sent, lost) packets, if any were sent.
fn loss_ratio(before: (u64, u64), now: (u64, u64)) -> Option<f64> {
    let (sent, lost) = (now.0.checked_sub(before.0)?, now.1.checked_sub(before.1)?);
    // A packet can be declared lost in a later interval than the one in which it was sent.
    (sent > 0).then(|| lost.min(sent) as f64 / sent as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_covers_one_interval_and_is_a_gap_without_packets() {
        assert_eq!(loss_ratio((1000, 500), (1100, 525)), Some(0.25));
        assert_eq!(loss_ratio((1000, 0), (1001, 9)), Some(1.0));
        assert_eq!(loss_ratio((1000, 0), (1000, 0)), None);
    }
}
