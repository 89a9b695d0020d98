//! Link configuration.

use std::ops::Range;
use std::time::Duration;

use crate::loss::Loss;
use crate::queue::Queue;
use crate::rate::Rate;

/// Configuration of one direction of a link. The default has unlimited rate, no delay and no loss.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkConfig {
    pub rate: Rate,
    /// One-way propagation delay.
    pub delay: Duration,
    /// Maximum random delay added to each packet. A new value is drawn uniformly every 10 ms and
    /// applies to all packets in that period, as on a radio or cable network. Jitter does not
    /// reorder packets.
    pub jitter: Duration,
    pub loss: Loss,
    pub reorder: Reorder,
    /// Probability that a packet is delivered twice, the second right behind the first.
    pub duplicate: f64,
    pub queue: Queue,
    /// Periods in which all transmitted packets are lost, measured from the link's creation. For an
    /// outage that queues packets instead of losing them, set the rate to 0.
    pub blackouts: Vec<Range<Duration>>,
    /// Path MTU. Larger IP packets are dropped silently, as in an MTU black hole.
    pub mtu_bytes: usize,
}

/// Reordering: each packet is delayed by an extra `by` with the given probability.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Reorder {
    pub probability: f64,
    pub by: Duration,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            rate: Rate::Unlimited,
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: Loss::None,
            reorder: Reorder::default(),
            duplicate: 0.0,
            queue: Queue::default(),
            blackouts: Vec::new(),
            mtu_bytes: MTU_BYTES,
        }
    }
}

impl LinkConfig {
    /// Configures one direction of a symmetric path, with half of `rtt` as delay and a drop-tail
    /// queue of `buffer_bdp` bandwidth-delay products (at least 16 packets).
    pub fn path(rate: Rate, rtt: Duration, loss: Loss, buffer_bdp: f64) -> Self {
        let queue = match rate.mean() {
            Some(mean) => Queue::DropTail { bytes_max: buffer_bytes(mean, rtt, buffer_bdp) },
            None => Queue::default(),
        };
        Self { rate, delay: rtt / 2, loss, queue, ..Self::default() }
    }

    /// Adds a blackout: a period in which the link loses all packets.
    #[must_use]
    pub fn with_blackout(mut self, start: Duration, length: Duration) -> Self {
        self.blackouts.push(start..start.saturating_add(length));
        self
    }

    /// Whether `now` falls in a blackout.
    pub fn is_blackout(&self, now: Duration) -> bool {
        self.blackouts.iter().any(|blackout| blackout.contains(&now))
    }
}

fn buffer_bytes(bits_per_second: u64, rtt: Duration, buffer_bdp: f64) -> usize {
    let bdp = bits_per_second as f64 / 8.0 * rtt.as_secs_f64();
    ((bdp * buffer_bdp) as usize).max(BUFFER_PACKETS_MIN * MTU_BYTES)
}

/// Ethernet MTU.
const MTU_BYTES: usize = 1500;
/// Minimum queue size, enough for one GSO burst. Queues are sized by the bandwidth-delay product,
/// so a low-RTT path could otherwise get a queue smaller than one packet.
const BUFFER_PACKETS_MIN: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_queue_is_sized_in_bdp() {
        let ms = Duration::from_millis;
        let path = LinkConfig::path(Rate::mbps(100.0), ms(40), Loss::None, 2.0);
        assert_eq!(path.delay, ms(20));
        assert_eq!(path.queue, Queue::DropTail { bytes_max: 1_000_000 });
        let short = LinkConfig::path(Rate::mbps(1.0), ms(2), Loss::None, 1.0);
        assert_eq!(short.queue, Queue::DropTail { bytes_max: 24_000 });
    }

    #[test]
    fn blackout_range_excludes_its_end() {
        let ms = Duration::from_millis;
        let config = LinkConfig::default().with_blackout(ms(10), ms(5));
        let dark: Vec<u64> = (0..20).filter(|at| config.is_blackout(ms(*at))).collect();
        assert_eq!(dark, [10, 11, 12, 13, 14]);
    }
}
