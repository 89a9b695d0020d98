//! Runs blocking work for the agent's async code, which shares one thread and must never block.
//!
//! Short disk and CPU work shares a few threads ([`run`], [`detach`]). Work that can hang or take
//! hours gets a thread of its own ([`run_long`]), so that it cannot starve the rest. Once started,
//! work always runs to completion, even if its future is dropped.

use std::thread;

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

/// Maximum size of the thread pool behind [`run`] and [`detach`]. An idle agent keeps no pool
/// threads.
pub const SHARED_THREADS: usize = 4;
/// Stack size of a dedicated thread; ample for libvirt's client and XML parsing.
const STACK_BYTES: usize = 512 << 10;

/// Error returned when a dedicated worker thread cannot start or panics.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    #[error("cannot start a worker thread: {0}")]
    Spawn(#[from] std::io::Error),
    #[error("a worker thread panicked")]
    Panicked,
}

/// Starts `work` on a shared thread immediately, and returns a future for its result.
pub(crate) fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> {
    let (job, result_rx) = job(work);
    drop(spawn_blocking(job));
    async { result_rx.await.expect("blocking work does not panic") }
}

/// Starts `work` on a shared thread without waiting for it.
pub(crate) fn detach(work: impl FnOnce() + Send + 'static) {
    drop(run(work));
}

/// Runs `work` on a dedicated thread, which the agent does not wait for at shutdown.
pub(crate) async fn run_long<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, WorkerError> {
    let (job, result_rx) = job(work);
    thread::Builder::new().name("worker".to_owned()).stack_size(STACK_BYTES).spawn(job)?;
    result_rx.await.map_err(|_| WorkerError::Panicked)
}

/// Erases the type of `work`. Otherwise each caller would compile its own copy of the thread and
/// task machinery.
fn job<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (Box<dyn FnOnce() + Send>, oneshot::Receiver<T>) {
    let (result_tx, result_rx) = oneshot::channel();
    (Box::new(move || drop(result_tx.send(work()))), result_rx)
}

/// Runs `future` on a new single-threaded runtime. Blocking work uses separate threads.
///
/// # Errors
/// If the runtime cannot be started.
pub fn in_runtime<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().max_blocking_threads(SHARED_THREADS).build()?;
    let result = runtime.block_on(Box::pin(future));
    // Do not wait for worker threads: a hung hypervisor call would keep the agent from exiting.
    runtime.shutdown_background();
    Ok(result)
}
