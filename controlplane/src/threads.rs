//! Dedicated tokio runtimes for the API and for Raft, and a helper for CPU-heavy work.
//!
//! Agent sessions and the leader's control loop stay on the process's main runtime.

use std::io;
use std::num::NonZero;

use tokio::runtime::{Builder, Handle};

/// Maximum number of API threads. More would not raise throughput, because Raft becomes the
/// bottleneck.
const API_THREADS_MAX: usize = 4;

/// Starts the API runtime with one thread per CPU, minus one for Raft. Oversubscribing the CPUs
/// lowers throughput.
pub(crate) fn for_api() -> io::Result<Handle> {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    start_runtime("api", (cpus - 1).clamp(1, API_THREADS_MAX))
}

/// Starts a runtime on dedicated threads, which live as long as the process.
pub(crate) fn start_runtime(name: &str, threads: usize) -> io::Result<Handle> {
    let mut builder =
        if threads == 1 { Builder::new_current_thread() } else { Builder::new_multi_thread() };
    let runtime = builder.worker_threads(threads).thread_name(name).enable_all().build()?;
    let handle = runtime.handle().clone();
    let run = move || runtime.block_on(std::future::pending::<()>());
    std::thread::Builder::new().name(name.to_owned()).spawn(run)?;
    Ok(handle)
}

/// Runs work that scales with cluster size on a blocking thread, so that it does not stall other
/// requests.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
