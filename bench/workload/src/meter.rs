//! Counts the bulk bytes that the server receives and reports them every 100 ms.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::bulk::HEADER_BYTES;
use crate::clock::now_us;
use crate::event::Event;

/// Counts the bulk bytes received from each benchmark client. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub struct Meter {
    flows: Arc<[Flow; FLOWS_MAX]>,
}

#[derive(Debug, Default)]
struct Flow {
    bytes: AtomicU64,
    was_seen: AtomicBool,
}

/// Counts the bytes that the benchmark server receives on one stream. The bytes are added to the
/// total of the client named in the stream's header.
#[derive(Debug)]
pub struct Counter {
    meter: Meter,
    header: Vec<u8>,
}

/// Number of client flows that the benchmark server counts separately. Flow IDs are taken modulo
/// this value.
const FLOWS_MAX: usize = 16;
/// Interval at which the benchmark server reports the bytes received.
pub const EMIT_EVERY: Duration = Duration::from_millis(100);

impl Meter {
    /// Creates the received-byte counters and starts a thread that prints them every
    /// [`EMIT_EVERY`].
    pub fn start() -> Self {
        let meter = Self::default();
        let reporter = meter.clone();
        thread::spawn(move || reporter.emit_forever());
        meter
    }

    /// Creates a counter for the bytes received on one stream of bulk data.
    pub fn counter(&self) -> Counter {
        Counter { meter: self.clone(), header: Vec::with_capacity(HEADER_BYTES) }
    }

    fn count(&self, flow: u8, bytes: usize) {
        let flow = &self.flows[usize::from(flow) % FLOWS_MAX];
        flow.was_seen.store(true, Ordering::Relaxed);
        flow.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn emit_forever(&self) {
        let mut next = Instant::now();
        loop {
            next += EMIT_EVERY;
            thread::sleep(next.saturating_duration_since(Instant::now()));
            self.events(now_us()).iter().for_each(Event::emit);
        }
    }

    /// Returns the bytes received from each benchmark client since the previous call, and resets
    /// the counters. A client that has stopped sending is reported with zero bytes.
    fn events(&self, at_us: u64) -> Vec<Event> {
        let seen =
            self.flows.iter().zip(0..).filter(|(flow, _)| flow.was_seen.load(Ordering::Relaxed));
        let bytes = |flow: &Flow| flow.bytes.swap(0, Ordering::Relaxed);
        seen.map(|(flow, number)| Event::Bytes { at_us, flow: number, bytes: bytes(flow) })
            .collect()
    }
}

impl Counter {
    /// Adds the length of `bytes` to the total received from this stream's client. The stream's
    /// header is not counted.
    pub fn take(&mut self, bytes: &[u8]) {
        let missing = HEADER_BYTES - self.header.len();
        let (header, payload) = bytes.split_at(missing.min(bytes.len()));
        self.header.extend_from_slice(header);
        if let [_, flow] = self.header[..] {
            self.meter.count(flow, payload.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bulk::BULK;

    #[test]
    fn counts_payload_per_flow_without_headers() {
        let meter = Meter::default();
        let mut counter = meter.counter();
        counter.take(&[BULK]);
        counter.take(&[3, 9, 9]);
        counter.take(&[9; 10]);
        assert_eq!(meter.events(5), [Event::Bytes { at_us: 5, flow: 3, bytes: 12 }]);
        assert_eq!(meter.events(6), [Event::Bytes { at_us: 6, flow: 3, bytes: 0 }]);
    }
}
