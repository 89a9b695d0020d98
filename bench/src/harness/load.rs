//! Open-loop load generator: sends requests on schedule, regardless of outstanding responses.
//!
//! Latency is measured from the scheduled time, which avoids coordinated omission.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// Load generator that sends `count` requests at a fixed rate.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenLoop {
    pub(crate) per_second: u32,
    pub(crate) count: usize,
}

/// Timing and result of one request.
#[derive(Debug)]
pub(crate) struct TimedRequest<T> {
    pub(crate) due: Instant,
    pub(crate) answered: Instant,
    pub(crate) response: Result<T>,
}

impl OpenLoop {
    pub(crate) fn lasting(per_second: u32, duration: Duration) -> Self {
        let count = duration.as_secs_f64() * f64::from(per_second);
        Self { per_second, count: count as usize }
    }

    /// Invokes `call` with 0, 1, 2, ... at the configured rate and waits for all responses.
    pub(crate) fn run<T: Send>(
        self,
        call: impl Fn(usize) -> Result<T> + Sync,
    ) -> Vec<TimedRequest<T>> {
        let next = AtomicUsize::new(0);
        let done = Mutex::new(Vec::with_capacity(self.count));
        let began = Instant::now();
        thread::scope(|scope| {
            for _ in 0..WORKERS.min(self.count) {
                scope.spawn(|| {
                    loop {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= self.count {
                            return;
                        }
                        let due = began + self.offset(number);
                        thread::sleep(due.saturating_duration_since(Instant::now()));
                        let response = call(number);
                        let exchange = TimedRequest { due, answered: Instant::now(), response };
                        done.lock().expect("the lock is not poisoned").push(exchange);
                    }
                });
            }
        });
        done.into_inner().expect("the lock is not poisoned")
    }

    fn offset(self, number: usize) -> Duration {
        Duration::from_secs_f64(number as f64 / f64::from(self.per_second))
    }
}

/// Number of load generator threads. Each thread has at most one request in flight.
///
/// At 50 requests per second, all threads are busy once the server has stalled for 0.6 s. Further
/// requests wait for a free thread, and that wait counts towards their latency.
const WORKERS: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_charged_to_every_request_that_was_due_in_it() {
        let stall = Duration::from_millis(200);
        let load = OpenLoop { per_second: 1000, count: 4 * WORKERS };
        let exchanges = load.run(|_| {
            thread::sleep(stall);
            Ok(())
        });
        let latency = |exchange: &TimedRequest<()>| exchange.answered - exchange.due;
        let slowest = exchanges.iter().map(latency).max().unwrap();
        assert_eq!(exchanges.len(), 4 * WORKERS);
        // Each worker thread sends four requests in sequence. The fourth request cannot start until
        // three slow responses have arrived. Its measured latency must include that wait.
        assert!(slowest >= 3 * stall, "{slowest:?}");
    }

    #[test]
    fn requests_are_due_by_the_clock() {
        let load = OpenLoop::lasting(50, Duration::from_secs(2));
        assert_eq!(load.count, 100);
        assert_eq!(load.offset(75), Duration::from_millis(1500));
    }
}
