//! Congestion controller state for logs and diagnostics.

use std::fmt;
use std::time::Duration;

use novacron_protocol::types::unit::Bitrate;

/// Congestion controller state after its last decision. `rate` is the bandwidth estimate, and
/// `queue` is the queueing delay caused by all flows on the path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AcpState {
    /// Growing the window exponentially until the path is saturated.
    Starting { rate: Bitrate },
    /// Draining the queue built during startup.
    Draining { rate: Bitrate, queue: Duration },
    /// The path is saturated and queueing delay is near its target.
    Steady { rate: Bitrate, queue: Duration },
    /// The path has spare capacity, so the controller raises the send rate until queueing delay
    /// appears.
    Rising { rate: Bitrate },
    /// Reducing the rate for about one RTT to measure the base RTT.
    ProbingRtt { rate: Bitrate, queue: Duration },
    /// Reducing the rate because queueing delay exceeds its target.
    Yielding { rate: Bitrate, queue: Duration },
    /// Using a CUBIC window because cross traffic keeps the queue full.
    Competing { rate: Bitrate, queue: Duration },
}

impl AcpState {
    /// Returns the state's name as one lowercase word.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Starting { .. } => "starting",
            Self::Draining { .. } => "draining",
            Self::Steady { .. } => "steady",
            Self::Rising { .. } => "rising",
            Self::ProbingRtt { .. } => "probing",
            Self::Yielding { .. } => "yielding",
            Self::Competing { .. } => "competing",
        }
    }
}

impl fmt::Display for AcpState {
    /// Formats as, for example, `steady: 94 Mbit/s, queue 1.2 ms`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |span: Duration| span.as_secs_f64() * 1e3;
        match *self {
            Self::Starting { rate } => write!(f, "starting: {rate}, no queue yet"),
            Self::Rising { rate } => write!(f, "rising: {rate}, spare capacity"),
            Self::Draining { rate, queue }
            | Self::Steady { rate, queue }
            | Self::ProbingRtt { rate, queue }
            | Self::Yielding { rate, queue }
            | Self::Competing { rate, queue } => {
                write!(f, "{}: {rate}, queue {:.1} ms", self.name(), ms(queue))
            }
        }
    }
}
