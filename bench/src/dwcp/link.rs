//! Emulated network paths and their theoretical capacity.

use std::time::Duration;

use anyhow::Result;
use novacron_emulator::{Emulator, LinkEnd, Setup};
use novacron_link::{LinkConfig, Loss, Rate};
use serde_json::{Value, json};

use super::node::{self, Node, NodePair};

/// Parameters of a symmetric network path.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct NetworkPath {
    pub(super) rate_mbps: f64,
    pub(super) rtt_ms: u64,
    pub(super) loss_percent: f64,
    /// Size of the drop-tail queue as a multiple of the bandwidth-delay product. The queue is never
    /// smaller than 64 KiB.
    pub(super) buffer_bdp: f64,
}

impl NetworkPath {
    pub(super) fn config(self) -> LinkConfig {
        let loss = match self.loss_percent {
            percent if percent > 0.0 => Loss::percent(percent),
            _ => Loss::None,
        };
        let mut config =
            LinkConfig::path(Rate::mbps(self.rate_mbps), self.rtt(), loss, self.buffer_bdp);
        if let novacron_link::Queue::DropTail { bytes_max } = &mut config.queue {
            *bytes_max = (*bytes_max).max(BUFFER_BYTES_MIN);
        }
        config
    }

    pub(super) fn rtt(self) -> Duration {
        Duration::from_millis(self.rtt_ms)
    }

    /// Returns the experiment's `name` and this network path's parameters as JSON. The benchmark
    /// results file stores this object in its `case` field.
    pub(super) fn case(self, name: &str) -> Value {
        json!({
            "name": name,
            "rate_mbps": self.rate_mbps,
            "rtt_ms": self.rtt_ms,
            "loss_percent": self.loss_percent,
            "buffer_bdp": self.buffer_bdp,
        })
    }

    /// Warm-up excluded from all measurements: two seconds plus twenty RTTs for congestion control
    /// to converge.
    pub(super) fn warm_up(self) -> Duration {
        Duration::from_secs(2) + self.rtt() * 20
    }

    /// Returns a flow control window that never limits throughput: three times the sum of the
    /// bandwidth-delay product and the queue size.
    pub(super) fn window_bytes(self) -> u32 {
        window_bytes(self.rate_mbps, self.rtt(), self.buffer_bdp)
    }

    /// Converts goodput to a fraction of the lossless TCP maximum (1448 bytes per 1500-byte
    /// packet). QUIC has more overhead and stays below 0.99.
    pub(super) fn share(self, mbps: f64) -> f64 {
        mbps / payload_mbps(self.rate_mbps)
    }

    /// Returns the highest goodput that this network path can sustain. Measured goodput is capped
    /// at this value.
    ///
    /// A measurement can be too high after packet loss. Data received before the measurement may be
    /// waiting for a retransmitted packet, and is counted only when that packet arrives.
    pub(super) fn goodput_max_mbps(self) -> f64 {
        payload_mbps(self.rate_mbps) * (1.0 - self.loss_percent / 100.0)
    }
}

/// Link rate minus TCP/IP header overhead.
pub(super) fn payload_mbps(rate_mbps: f64) -> f64 {
    rate_mbps * 1448.0 / 1500.0
}

pub(super) fn window_bytes(rate_mbps: f64, rtt: Duration, buffer_bdp: f64) -> u32 {
    let held = rate_mbps * 1e6 / 8.0 * rtt.as_secs_f64() * (1.0 + buffer_bdp);
    ((3.0 * held) as u32).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
}

/// An emulated link and its ends.
#[derive(Debug)]
pub(crate) struct Network {
    pub(super) emulator: Emulator,
    nodes: NodePair,
}

impl Network {
    /// Creates the emulated link. Transports under comparison get the same `seed`, so that they see
    /// comparable packet loss.
    pub(super) fn create(config: LinkConfig, seed: u64) -> Result<Self> {
        node::require_tun()?;
        let emulator = Setup::symmetric(config, seed).create()?;
        let nodes = NodePair { sender: node_at(emulator.a()), server: node_at(emulator.b()) };
        nodes.sender.tune_tcp()?;
        nodes.server.tune_tcp()?;
        Ok(Self { emulator, nodes })
    }

    pub(super) fn nodes(&self) -> &NodePair {
        &self.nodes
    }
}

fn node_at(end: &LinkEnd) -> Node {
    let command = end.command("true");
    let mut entry = vec![command.get_program().to_string_lossy().into_owned()];
    entry.extend(command.get_args().map(|argument| argument.to_string_lossy().into_owned()));
    entry.pop();
    Node { entry, address: end.address().into() }
}

/// Minimum queue size, so that a single GSO burst does not overflow the queue.
const BUFFER_BYTES_MIN: usize = 64 << 10;
const WINDOW_BYTES_MIN: u32 = 8 << 20;
const WINDOW_BYTES_MAX: u32 = 512 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_is_sized_in_bdp_with_a_minimum() {
        let path = NetworkPath { rate_mbps: 20.0, rtt_ms: 2, loss_percent: 0.0, buffer_bdp: 1.0 };
        let bytes = |path: NetworkPath| match path.config().queue {
            novacron_link::Queue::DropTail { bytes_max } => bytes_max,
            other => panic!("{other:?}"),
        };
        assert_eq!(bytes(path), BUFFER_BYTES_MIN);
        let long = NetworkPath { rtt_ms: 300, buffer_bdp: 2.0, ..path };
        assert_eq!(bytes(long), 1_500_000);
        assert_eq!(long.window_bytes(), WINDOW_BYTES_MIN);
        assert_eq!(NetworkPath { rate_mbps: 500.0, ..long }.window_bytes(), 168_750_000);
    }
}
