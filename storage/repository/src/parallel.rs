//! A parallel loop on scoped threads.

use std::sync::{LazyLock, OnceLock};
use std::thread;

use parking_lot::Mutex;

use crate::error::Result;

/// At most four CPUs, to leave the rest to guests, and two more threads to cover waits for I/O.
static THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, usize::from).min(4) + 2);

/// Calls `work` for each item until one call fails. Each thread has its own scratch state `S`.
pub(crate) fn for_each<T: Send, S: Default>(
    items: Vec<T>,
    work: impl Fn(&mut S, T) -> Result<()> + Sync,
) -> Result<()> {
    let threads = items.len().min(*THREADS);
    let items = Mutex::new(items.into_iter());
    let failure = OnceLock::new();
    let run = || {
        let mut state = S::default();
        while failure.get().is_none() {
            let Some(item) = items.lock().next() else { break };
            if let Err(error) = work(&mut state, item) {
                let _ = failure.set(error);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If a thread cannot start, the others do its share.
            let _ = thread::Builder::new().name("repository".into()).spawn_scoped(scope, run);
        }
        run();
    });
    failure.into_inner().map_or(Ok(()), Err)
}
