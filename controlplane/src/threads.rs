//! The API's threads, which live as long as the process. Raft has a [`Pair`](crate::raft::Pair); hosts and the leader's loops
//! run on those of whoever runs the member. Decision 25 has the figures.

use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Handle};

/// More would only wait for Raft.
const API_THREADS_MAX: usize = 4;

/// As many as there are processors beside Raft's: threads that take each other's processor serve less than one alone.
pub(crate) fn for_api() -> io::Result<Handle> {
    let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
    let threads = (processors - 1).clamp(1, API_THREADS_MAX);
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads).thread_name("api").enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name("api".to_owned()).spawn(run)?;
    Ok(handle)
}

/// Does on another thread what takes as long as the fleet is large: other requests share the caller's.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
