//! Thread that forwards one direction's packets between the TUN devices.
//!
//! Each iteration reads new frames and writes the packets whose delay has elapsed. The thread then
//! sleeps until the next delivery time or the next incoming frame. It does not busy-wait, because
//! that would starve the programs under test on a two-core machine.
//!
//! A sleeping thread wakes late, so each sleep is shortened by the average wakeup latency. Packets
//! may also be written slightly early. This offsets late deliveries on average and lets closely
//! spaced packets share a system call.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;

use crate::direction::{DirectionState, TrafficStats};
use crate::frame::PacketRun;
use crate::priority::{self, ThreadPriority};
use crate::tun::{PACKET_BYTES_MAX, Tun};

/// Handle to a forwarding thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Pump {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
    /// Kernel thread ID, used to read CPU time.
    thread_id: i32,
}

#[derive(Debug)]
struct Shared {
    path: Mutex<DirectionState>,
    /// Eventfd that wakes the thread after a reconfiguration or for shutdown.
    wakeup: OwnedFd,
    is_stopping: AtomicBool,
    start: Instant,
}

impl Shared {
    fn now(&self) -> Duration {
        self.start.elapsed()
    }

    fn path(&self) -> MutexGuard<'_, DirectionState> {
        self.path.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wake(&self) {
        // The eventfd counter never approaches its limit, so the write cannot block or fail.
        let _ = rustix::io::write(&self.wakeup, &1_u64.to_ne_bytes());
    }
}

impl Pump {
    /// Starts the forwarding thread. `start` is time zero on the link's clock.
    pub(crate) fn start(
        name: &str,
        path: DirectionState,
        start: Instant,
        from: Arc<Tun>,
        to: Arc<Tun>,
    ) -> Result<Self> {
        let wakeup = eventfd(0, EventfdFlags::NONBLOCK).context("create an eventfd")?;
        let is_stopping = AtomicBool::new(false);
        let shared = Arc::new(Shared { path: Mutex::new(path), wakeup, is_stopping, start });
        let forwarder = Forwarder::new(Arc::clone(&shared), from, to);
        let (ready_tx, ready_rx) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let _ = ready_tx.send(priority::raise(ThreadPriority::Link));
                forwarder.run();
            })
            .context("start a thread")?;
        let thread_id = ready_rx.recv().context("wait for a thread")?;
        Ok(Self { shared, thread: Some(thread), thread_id })
    }

    pub(crate) fn now(&self) -> Duration {
        self.shared.now()
    }

    /// Returns the packet counters and the thread's CPU time.
    pub(crate) fn traffic(&self) -> TrafficStats {
        TrafficStats { cpu: self.cpu(), ..self.with(|path, _| path.traffic()) }
    }

    fn cpu(&self) -> Duration {
        let path = format!("/proc/self/task/{}/schedstat", self.thread_id);
        let text = fs::read_to_string(path).unwrap_or_default();
        let nanos = text.split_whitespace().next().and_then(|nanos| nanos.parse().ok());
        Duration::from_nanos(nanos.unwrap_or_default())
    }

    /// Runs `change` on this link direction's state under its lock, then wakes the forwarding
    /// thread.
    pub(crate) fn with<R>(&self, change: impl FnOnce(&mut DirectionState, Duration) -> R) -> R {
        let result = {
            let mut path = self.shared.path();
            change(&mut path, self.shared.now())
        };
        self.shared.wake();
        result
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        self.shared.is_stopping.store(true, Ordering::SeqCst);
        self.shared.wake();
        if let Some(thread) = self.thread.take() {
            // The panic hook has already printed any panic of the thread.
            let _ = thread.join();
        }
    }
}

/// State owned by the forwarding thread.
struct Forwarder {
    shared: Arc<Shared>,
    from: Arc<Tun>,
    to: Arc<Tun>,
    buffer: Vec<u8>,
    runs: Vec<PacketRun>,
    /// Moving average of how late the forwarding thread wakes from a timed sleep.
    wake_delay: Duration,
    /// If an incoming packet woke the forwarding thread, the estimated time at which that packet
    /// reached the TUN device.
    arrival_time: Option<Duration>,
}

impl Forwarder {
    fn new(shared: Arc<Shared>, from: Arc<Tun>, to: Arc<Tun>) -> Self {
        let buffer = vec![0; PACKET_BYTES_MAX];
        let (runs, wake_delay) = (Vec::new(), Duration::ZERO);
        Self { shared, from, to, buffer, runs, wake_delay, arrival_time: None }
    }

    fn run(mut self) {
        while !self.shared.is_stopping.load(Ordering::SeqCst) {
            let next_due = match self.forward() {
                Ok(next_due) => next_due,
                // The network namespace was removed, for example by the Ctrl-C handler.
                Err(error) if error.raw_os_error() == Some(Errno::BADFD.raw_os_error()) => return,
                Err(error) => {
                    eprintln!("emulated link: failed to read a device: {error}");
                    return;
                }
            };
            self.sleep(next_due);
        }
    }

    /// Reads packets from the incoming TUN device, delivers those whose delay has elapsed, and
    /// returns the time of the link model's next event.
    fn forward(&mut self) -> io::Result<Option<Duration>> {
        let next_due = {
            let mut path = self.shared.path();
            for _ in 0..READ_BATCH_FRAMES {
                let Some(bytes) = self.from.receive(&mut self.buffer)? else { break };
                let now = self.arrival_time.take().unwrap_or_else(|| self.shared.now());
                path.accept(now, &self.buffer[..bytes]);
            }
            path.drain_due(self.shared.now(), AHEAD, &mut self.runs);
            path.link.poll_timeout()
        };
        let (writes, mut refused) = (self.runs.len() as u64, 0);
        for run in self.runs.drain(..) {
            // The write fails if the receiving TUN device is down. The packets are then dropped and
            // added to the `refused` counter.
            if run.write(|parts| self.to.send(parts)).is_err() {
                refused += u64::from(run.packets());
            }
        }
        if writes > 0 {
            let mut path = self.shared.path();
            path.traffic.writes += writes;
            path.traffic.refused += refused;
        }
        Ok(next_due)
    }

    /// Sleeps until the time `next_due`. Returns early if a packet arrives or another thread wakes
    /// this one.
    fn sleep(&mut self, next_due: Option<Duration>) {
        let now = self.shared.now();
        let pause = next_due.map(|due| due.saturating_sub(now + self.wake_delay));
        let timeout = pause.map(|pause| Timespec {
            tv_sec: i64::try_from(pause.as_secs()).unwrap_or(i64::MAX),
            tv_nsec: i64::from(pause.subsec_nanos()),
        });
        let mut fds = [
            PollFd::new(&*self.from, PollFlags::IN),
            PollFd::new(&self.shared.wakeup, PollFlags::IN),
        ];
        // `SCHED_FIFO` threads have no time slice, so yield to the other direction's thread.
        rustix::thread::sched_yield();
        // Treat EINTR as a timeout; the next loop iteration checks the TUN device and the stop flag
        // anyway.
        let ready = poll(&mut fds, timeout.as_ref()).unwrap_or(0);
        if !fds[1].revents().is_empty() {
            let _ = rustix::io::read(&self.shared.wakeup, &mut [0; 8]);
        }
        let woken = self.shared.now();
        // If a packet woke this thread, it arrived slightly before `woken`, because waking a thread
        // takes time. Subtract the average wakeup latency to estimate the arrival time. Clamp the
        // result to `now`, the time at which the thread went to sleep.
        self.arrival_time = (ready > 0).then(|| woken.saturating_sub(self.wake_delay).max(now));
        if let Some(pause) = pause
            && ready == 0
            && !pause.is_zero()
        {
            let late = woken.saturating_sub(now + pause).min(WAKE_DELAY_MAX);
            self.wake_delay = (self.wake_delay * 7 + late) / 8;
        }
    }
}

/// The link emulator alternates between reading incoming frames and delivering packets. It reads at
/// most this many frames in a row, so that deliveries stay on time.
const READ_BATCH_FRAMES: usize = 64;
/// Maximum time by which a packet may be delivered ahead of schedule.
const AHEAD: Duration = Duration::from_micros(50);
/// Cap on a wakeup latency sample. Larger values indicate an overloaded machine.
const WAKE_DELAY_MAX: Duration = Duration::from_micros(100);
