//! Two threads that take turns at one runtime, so that one of them may wait for the disk (the *leader/followers* pattern
//! of Schmidt and others, 2000; decision 30).
//!
//! To hand a write to another thread, and to hear back from it, takes as long as a quick disk does. So the thread that runs
//! the tasks leaves them for such an *errand*, and goes on afterwards. The other takes over if that is not soon, and at once
//! where the last errand gives no reason to expect it.

use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// After an errand that took longer, tasks do not wait for the next.
const SHORT: Duration = Duration::from_millis(1);
/// How long tasks wait for one that turns out long: a tick of Raft's, and a fifteenth of what begins an election.
const TIMEOUT: Duration = Duration::from_millis(10);

type Errand = Box<dyn FnOnce() + Send>;

/// Clones are handles to the same threads, which end with the last of them.
#[derive(Debug, Clone)]
pub struct Pair {
    runtime: Handle,
    errands_tx: UnboundedSender<Errand>,
}

/// What both threads share.
struct Post {
    runtime: Runtime,
    watch: Mutex<Watch>,
    relief: Condvar,
}

struct Watch {
    /// Whoever has taken it runs the tasks.
    errands_rx: Option<UnboundedReceiver<Errand>>,
    /// From when on it may be taken.
    due: Instant,
    last: Option<Absence>,
}

/// The time of one errand.
#[derive(Debug, Clone, Copy)]
struct Absence {
    began: Instant,
    ended: Instant,
}

impl Pair {
    pub fn start() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().thread_name("raft").enable_all().build()?;
        let (errands_tx, errands_rx) = unbounded_channel();
        let pair = Self { runtime: runtime.handle().clone(), errands_tx };
        let watch = Watch { errands_rx: Some(errands_rx), due: Instant::now(), last: None };
        let post = Arc::new(Post { runtime, watch: Mutex::new(watch), relief: Condvar::new() });
        for post in [Arc::clone(&post), post] {
            std::thread::Builder::new().name("raft".to_owned()).spawn(move || post.serve())?;
        }
        Ok(pair)
    }

    /// Its tasks run one at a time.
    pub fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Has `errand` done, which may block. One at a time: while two block, no task runs.
    pub(super) fn send(&self, errand: impl FnOnce() + Send + 'static) {
        // The threads outlive `self`.
        let _ = self.errands_tx.send(Box::new(errand));
    }
}

impl Post {
    fn serve(&self) {
        let mut watch = self.lock();
        loop {
            let mut errands_rx = self.take_over(watch);
            let errand = self.runtime.block_on(async {
                let errand = errands_rx.recv().await;
                // What tasks are about to send leaves before.
                tokio::task::yield_now().await;
                errand
            });
            let began = Instant::now();
            self.leave(errands_rx, began);
            let Some(errand) = errand else { return };
            errand();
            let ended = Instant::now();
            watch = self.lock();
            (watch.due, watch.last) = (ended, Some(Absence { began, ended }));
        }
    }

    /// Waits until the tasks are this thread's to run.
    fn take_over(&self, mut watch: MutexGuard<'_, Watch>) -> UnboundedReceiver<Errand> {
        loop {
            let left = watch.due.saturating_duration_since(Instant::now());
            if let Some(errands_rx) = watch.errands_rx.take_if(|_| left.is_zero()) {
                return errands_rx;
            }
            // It looks by itself: to be told of each errand would cost what they save.
            let pause = if left.is_zero() { TIMEOUT } else { left };
            (watch, _) =
                self.relief.wait_timeout(watch, pause).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn leave(&self, errands_rx: UnboundedReceiver<Errand>, now: Instant) {
        let mut watch = self.lock();
        let may_wait = watch.last.is_some_and(|last| last.lets_tasks_wait(now));
        watch.errands_rx = Some(errands_rx);
        watch.due = if may_wait { now + TIMEOUT } else { now };
        drop(watch);
        if !may_wait {
            self.relief.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Watch> {
        self.watch.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Absence {
    /// Whether tasks may wait for an errand that begins `now`, after this one. They keep a third of the time at least.
    fn lets_tasks_wait(self, now: Instant) -> bool {
        let took = self.ended - self.began;
        took <= SHORT && now >= self.ended + took / 2
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn tasks_go_on_beside_an_errand_that_hangs_whatever_came_before_it() {
        let pair = Pair::start().unwrap();
        for short_ones in [0, 1, 20, 0] {
            let (told_tx, told) = channel();
            for _ in 0..short_ones {
                let told_tx = told_tx.clone();
                pair.send(move || told_tx.send("short").unwrap());
                told.recv_timeout(LIMIT).unwrap();
                std::thread::sleep(SHORT);
            }
            let (runtime, (ran_tx, ran)) = (pair.runtime().clone(), channel());
            pair.send(move || {
                runtime.spawn(async move { ran_tx.send("a task ran").unwrap() });
                told_tx.send(ran.recv_timeout(LIMIT).unwrap()).unwrap();
            });
            assert_eq!(told.recv().unwrap(), "a task ran");
        }
    }

    #[test]
    fn tasks_wait_neither_for_a_slow_disk_nor_all_the_time() {
        let began = Instant::now();
        let (quick, slow) = (began + SHORT / 2, began + 2 * SHORT);
        assert!(Absence { began, ended: quick }.lets_tasks_wait(quick + SHORT / 4));
        assert!(!Absence { began, ended: quick }.lets_tasks_wait(quick + SHORT / 5));
        assert!(!Absence { began, ended: slow }.lets_tasks_wait(slow + LIMIT));
    }

    #[test]
    fn tasks_end_with_the_last_handle() {
        let (pair, (held, dropped)) = (Pair::start().unwrap(), channel::<()>());
        pair.runtime().spawn(async move {
            let _held = held;
            std::future::pending::<()>().await;
        });
        drop(pair);
        assert_eq!(
            dropped.recv_timeout(LIMIT),
            Err(std::sync::mpsc::RecvTimeoutError::Disconnected)
        );
    }
}
