//! Events that benchmark clients and servers print as JSON lines.

use std::io::{self, Write as _};
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// A measurement or status change that a benchmark client or server reports. Timestamps are in
/// microseconds and come from [`crate::clock`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The server is accepting connections.
    Listening { address: SocketAddr },
    /// The benchmark client has connected and starts sending.
    Connected { at_us: u64 },
    /// Bulk bytes that the server received from the client `flow` since its previous report.
    Bytes { at_us: u64, flow: u8, bytes: u64 },
    /// The client received the response to a command message and measured its latency.
    Command { sent_us: u64, one_way_us: u64, round_trip_us: u64 },
    /// The benchmark client timed out waiting for the response to a latency probe.
    Unanswered { sent_us: u64 },
    /// The benchmark client has finished sending.
    Done { at_us: u64 },
}

impl Event {
    /// Prints the event to stdout. Write errors are ignored, since they mean that the harness has
    /// exited.
    pub fn emit(&self) {
        if let Ok(mut line) = serde_json::to_string(self) {
            line.push('\n');
            let mut out = io::stdout().lock();
            let _ = out.write_all(line.as_bytes()).and_then(|()| out.flush());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_reads_back() {
        let event = Event::Bytes { at_us: 7, flow: 1, bytes: 9 };
        let line = serde_json::to_string(&event).unwrap();
        assert_eq!(line, r#"{"event":"bytes","at_us":7,"flow":1,"bytes":9}"#);
        assert_eq!(serde_json::from_str::<Event>(&line).unwrap(), event);
    }
}
